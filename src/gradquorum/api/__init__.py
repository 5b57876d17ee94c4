"""The public classes and functions.

They validate their input and pass it to a *target*, the backend that holds an accumulator's state. A target keeps that
state in this process, on a server or on Ray.
"""
