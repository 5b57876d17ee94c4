"""DLRM with Criteo's 26 tables, measured as in `benchmarks.sharding`."""
