"""The accumulator's state machine and arithmetic, which are the same for threads, server processes and Ray."""
