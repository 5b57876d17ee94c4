"""The messages between the processes of an accumulator on Ray.

*Clients* call `apply_grad` and `take_grad`. One actor, the *coordinator*, manages the accumulator. Other actors, the
*shards*, hold and average the gradients' rows.
"""
