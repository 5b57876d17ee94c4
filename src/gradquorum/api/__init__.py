"""The public classes and functions.

They validate their input and pass it to a target. An accumulator object is a *handle*: several handles, in one process
or in many, can share one accumulator's state. A *group* is an `AccumulatorGroup`.
"""
