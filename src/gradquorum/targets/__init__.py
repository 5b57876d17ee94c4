"""Targets: where an accumulator's state lives. A target is this process, a server on this machine, or a Ray cluster.

The three are implemented in `local.py`, `process` and `ray`, respectively. The public accumulator classes call them
through the `AbstractTarget` interface.
"""
