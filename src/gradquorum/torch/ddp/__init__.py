"""Averaging of embedding gradients under `DistributedDataParallel` (DDP). The ranks send only the touched rows.

The modules are listed from the lowest layer up.

tables.py      finds the embedding tables, and converts their gradients to ids and rows
costs.py       chooses between sending rows and an all-reduce
messages.py    packs the rows of all tables, and stacks those of the same width
exchange.py    runs the collectives of one backward pass, and computes the mean
keyed.py       broadcasts keyed tables, which DDP cannot broadcast
agreement.py   finds out whether all ranks run gradquorum and have the same tables
stand_ins.py   represents the tables in DDP's reducer, which decides when gradients are averaged
reducer.py     wraps DDP's reducer, which still averages the gradients of all other parameters
wrapping.py    extends DDP's constructor; used by our DDP subclass, and by `gradquorum run` to patch PyTorch's class
"""
