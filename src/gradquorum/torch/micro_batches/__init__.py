"""Gradient accumulation over micro-batches."""

from gradquorum.torch.micro_batches.accumulator import MicroBatchAccumulator

__all__ = ["MicroBatchAccumulator"]
