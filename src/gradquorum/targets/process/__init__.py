"""Accumulators that live in a server and are shared by the processes of one machine.

The packages `client` and `server` do not import each other. Both use the package `protocol`, whose `messages.py`
describes the wire format.
"""
