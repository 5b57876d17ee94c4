"""Replicated tables, sharded tables and TorchRec, on the ranks that `benchmarks.ddp` starts."""
