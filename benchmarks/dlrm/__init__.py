"""DLRM with Criteo's 26 tables, on the ranks that `benchmarks.ddp` starts."""
