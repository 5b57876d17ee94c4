"""Serialization of an accumulator's state to named arrays, and of those arrays to a file.

A *state* is the result of `state_dict()`. A checkpoint is a *snapshot* file with the accumulator's whole state. A
server may append each later change as a *record* to a second file, the *journal*.
"""
