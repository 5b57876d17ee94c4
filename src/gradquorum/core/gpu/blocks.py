"""The blocks of a log on a GPU, and their order across streams.

A gradient's block is complete when its apply returns, so any stream may read it. Unlike on the CPU, its ids are neither
sorted nor unique: one sort of the whole log costs less than one for each gradient.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import torch

from gradquorum.core.gpu.sketches import NO_IDS, Sketch
from gradquorum.core.gpu.streams import Stream


@dataclass(slots=True, eq=False)
class GpuBlock:
    """One gradient of a sparse or dense member, or the sum of several. It does not change once it is in a log."""

    stream: Stream
    """The stream that wrote the tensors. PyTorch gives their memory back to it."""
    weight: float
    """The gradient's weight, or the total weight of a sum."""
    values: torch.Tensor | None = None
    """Contiguous and aligned, in the gradients' dtype or the accumulate dtype. None if the block is empty."""
    ids: torch.Tensor | None = None
    counts: torch.Tensor | None = None
    """For a sum of sparse gradients, how many of them had each id."""
    num_carriers: int = 0
    """The number of dense gradients in `values`."""
    is_sum: bool = False
    """Whether the weights have been applied."""
    sketch: Sketch = NO_IDS
    written: torch.cuda.Event | None = None
    """The end of the kernels that write the tensors, if the host has not waited for them."""
    num_bytes: int = 0
    is_zero_copy: bool = False
    finite: bool = True

    @property
    def factor(self) -> float:
        """What a weighted mean multiplies the values by."""
        return 1.0 if self.is_sum else self.weight


def before_reading(blocks: Iterable[GpuBlock], stream: Stream) -> None:
    """Let a stream wait until the blocks are written. Their memory is not reused until it has read them."""
    for block in blocks:
        if stream.cuda is None or (block.stream is stream and not block.is_zero_copy):
            continue
        if block.written is not None:
            stream.cuda.wait_event(block.written)
        for tensor in block.values, block.ids, block.counts:
            if tensor is not None:
                tensor.record_stream(stream.cuda)


def after_reading(blocks: Iterable[GpuBlock], stream: Stream) -> None:
    """Let the lenders' streams wait for the reads, because a lender may write as soon as its receipt is released."""
    for lender in {block.stream for block in blocks if block.is_zero_copy and block.stream is not stream}:
        assert lender.cuda is not None and stream.cuda is not None
        lender.cuda.wait_stream(stream.cuda)
