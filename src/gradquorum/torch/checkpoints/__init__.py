"""Checkpoint folders for a model and its optimizers, written and read in chunks.

In this package, the *members* are the tables that have their own files. The files hold a table's columns (see
`gradquorum.tables`).
"""
