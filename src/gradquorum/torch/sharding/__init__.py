"""Tables that are sharded by row over the ranks of `DistributedDataParallel`.

The rank that stores a row is its *owner*. A shard is an ordinary sparsified or keyed table that our optimizers update
as in one process. The model keeps only a placeholder.

The modules are listed from the lowest layer up.

channel.py     the collectives, and the check that all ranks run the same one
shard.py       this rank's rows of one table
routing.py     sorts ids by owner
reading.py     lookups, for all tables of a wrapper
gradient.py    the placeholder's `.grad`
group.py       averaging and norms, for all tables of a wrapper
writes.py      assignments and initializers
weight.py      the placeholder
optimizers.py  lets an optimizer update shards
choosing.py    decides which tables are sharded
moving.py      turns whole tables into shards, and back
"""
