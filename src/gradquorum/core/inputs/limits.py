"""The limits on user input. Each is far above real use, and `docs/guarantees.md` states them all in one table."""

MAX_DIMENSIONS = 32
"""The most dimensions that an array can have in every supported NumPy version."""
MAX_MEMBERS = 2**20
"""The most members of one group."""
MAX_NAME_LENGTH = 2**16 - 1
"""The most characters in the name of an accumulator, a member or a worker. Such a name fits in a server's request."""
MAX_WORKERS = 2**20
"""The largest `num_workers`."""
MAX_METRICS = 64
"""The most metrics of one gradient."""
MAX_METRIC_NAME_LENGTH = 256
MAX_SHARDS = 2**12
"""The largest `num_shards`."""
