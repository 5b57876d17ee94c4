"""Gradient accumulation over micro-batches."""

from gradquorum.torch.workers.micro_batches.accumulator import MicroBatchAccumulator

__all__ = ["MicroBatchAccumulator"]
