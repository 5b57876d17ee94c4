"""Keeps the workers' copies of the user's objects equal to the originals, while the loop's body changes those.

A job gives each worker a copy of the user's function, and of all that it refers to. Before each step, the chief finds
what has changed, and sends only that. The workers change their copies in place, so references to them stay valid.

* `anatomy.py` says what an object consists of.
* `reach.py` finds the code that the function may run.
* `snapshots.py` detects that a value has changed.
* `graph.py` numbers the mutable objects, and finds their changes.
* `chief.py` pickles the changes. `worker.py` finds the copies, and changes them.
* `writes.py` finds what the function itself changes in a worker. `hashes.py` stops it from hashing a string there.
"""
