"""The accumulator's state machine, which is the same for threads, server processes and Ray.

Start with `state.py`, which also has the rules for the statements after a ``# Commit.`` comment. This package does no
arithmetic, and never reads a gradient's values.

The *state lock* is the lock of `AccumulatorState`. A worker is *live* from when it joins until it leaves.
"""
