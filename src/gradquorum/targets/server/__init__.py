"""Accumulators that live in a server and are shared by the processes of one machine.

The packages `client` and `service` do not import each other. Both use the package `protocol`, whose `messages.py`
describes the wire format.

Terms used in this package:

* A session's first connection is its *anchor*. The session ends when the anchor closes.
* A *buffer* is a numbered piece of shared memory that the server allocates for one connection. When the server is done
  with a buffer, a reply reports it as either *freed* or *reclaimed*. The client may write to a freed buffer again. A
  reclaimed buffer's memory has been returned to the system.
* A client acknowledges the result of a take. For a short time, it can still *retract* the take, for example on Ctrl-C.
  The server then *rolls the take back*: the round goes to the next take. Otherwise the take becomes *final*, and the
  round is freed.
"""
