"""The server that shares accumulators between the processes of one machine.

A *snapshot* is a file with an accumulator's whole state. Its *journal* is an append-only file of the changes since.

In this package, `peer` is the state of a client's connection, and `hosted` is the accumulator that a request refers to.
"""
