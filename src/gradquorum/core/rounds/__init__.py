"""The accumulator's state machine, which is the same for threads, server processes and Ray.

A *round* is the gradients of one step. Start with `state.py`, whose class `AccumulatorState` appends arriving gradients
to a list, the *log*. Once a quorum has arrived, `AccumulatorState` hands the log to the oldest waiting `take_grad`
call. This package does no arithmetic, and never reads a gradient's values.
"""
