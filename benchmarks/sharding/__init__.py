"""Replicated tables, sharded tables, TorchRec and `ColwiseParallel`, on the ranks that `benchmarks.ddp` starts."""
