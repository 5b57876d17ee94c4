"""Targets: where an accumulator's state lives. A target is this process, a server on this machine, or a Ray cluster.

The three are implemented in `local.py`, `server` and `ray`, respectively. The public accumulator classes call them
through the `AbstractClient` interface.

Terms used in this package, beyond those of the glossary in docs/api.md:

* A *client* is an open handle on an accumulator. On a server or on Ray, the clients of one process share a *session*.
* Each session that runs a worker holds a *lease* on it.
* A take waits in the accumulator's queue as a `QueuedTake`, until `take.round` is set to a round.
* A round is *delivered* once the caller has the take's result. If the take is interrupted before that, the next take
  gets the round.
"""
