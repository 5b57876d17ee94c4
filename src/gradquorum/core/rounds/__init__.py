"""The state machine of a round, the same for every target: steps, quorums, workers and waiting calls, no arithmetic.

Begin with `round` and `waiters`. A round keeps a `log` of contributions, whose blocks it never looks into, and detaches
it for the oldest waiting take. Nothing here knows of engines, specs or targets.
"""
