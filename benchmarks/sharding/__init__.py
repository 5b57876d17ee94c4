"""Replicated tables, sharded tables, TorchRec and `ColwiseParallel`, on up to eight ranks."""
