"""The reducers of members on a GPU. `core/engine/interface.py` documents their methods.

They stand in for an engine's, with types of their own. They take and return tensors, although `block` also accepts
arrays. Where the host needs a number from the device, they return a `Pending`. The accumulator starts all members
before it calls `resolve` on any, so they share one wait.
"""

from __future__ import annotations

import functools
import math
from collections.abc import Sequence
from typing import NoReturn

import numpy as np
import torch
from numpy.typing import NDArray

from gradquorum.core.engine.interface import AbstractSparseReducer, T
from gradquorum.core.engine.records import DenseParts, ReducerSpec, SparseParts, total_weight
from gradquorum.core.gpu import UncheckedIds
from gradquorum.core.gpu import block_kernels as kernels
from gradquorum.core.gpu.blocks import GpuBlock, after_reading, before_reading
from gradquorum.core.gpu.launch import Argument, num_tiles
from gradquorum.core.gpu.merge import BY_COUNT, Merge, Rows, aligned, id_range
from gradquorum.core.gpu.sketches import NUM_CELLS, Sketch, min_level_for
from gradquorum.core.gpu.streams import Pending, acquire_mailbox, current_stream
from gradquorum.core.gpu.tensors import as_array, raising_memory_error, to_device, torch_dtype

_IDS_TILE, _VALUES_TILE = kernels.IDS_TILE.value, kernels.VALUES_TILE.value
_CELLS = slice(kernels.CELLS.value, kernels.CELLS.value + NUM_CELLS)
_REPORT_SIZE = _CELLS.stop // 8

Sums = tuple[torch.Tensor, torch.Tensor, torch.Tensor]
"""Ascending ids, their rows and their counts."""


class _Member:
    """The base class of the sparse and dense reducers. It makes blocks, and knows the denominators."""

    def __init__(self, spec: ReducerSpec, device: torch.device) -> None:
        self._device, self._spec = device, spec
        self._dtype, self._accumulate = torch_dtype(spec.dtype), torch_dtype(spec.accumulate_dtype)
        self._is_weighted = spec.reduction_type == "MEAN_BY_WEIGHT"
        self._element_bytes = max(spec.dtype.itemsize, spec.accumulate_dtype.itemsize // 2)
        self._largest = torch.finfo(self._accumulate).max

    @raising_memory_error
    def resolve(self, result: T | Pending[T]) -> T:
        return result.result() if isinstance(result, Pending) else result

    def _copy(
        self,
        block: GpuBlock,
        ids: UncheckedIds | None,
        values: torch.Tensor | NDArray[np.generic],
        zero_copy: bool,
        check_finite: bool,
        dtype: torch.dtype | None = None,
    ) -> Pending[GpuBlock]:
        """Fill a new block with one launch. If `dtype` is given, convert the values to it."""
        device = self._device
        given = aligned(to_device(values, device))
        if zero_copy and dtype in (None, given.dtype) and not isinstance(values, np.ndarray):
            # The alias keeps its shape, whatever the lender does to its own tensor.
            copy, kept, block.is_zero_copy = None, given.detach(), given is values
        else:
            copy = kept = torch.empty_like(given, dtype=dtype)
        num_ids, size = 0 if ids is None else ids.tensor.numel(), given.numel()
        min_level = min_level_for(num_ids)
        named: dict[str, Argument] = {"values": given, "new_values": copy, **kernels.in_units(size)}
        if ids is not None:
            old_ids = to_device(ids.tensor, device).contiguous()
            block.ids = torch.empty_like(old_ids, dtype=torch.int64)
            lowest, highest = id_range(ids.num_rows)
            named.update(ids=old_ids, new_ids=block.ids, num_ids=num_ids, lowest=lowest, highest=highest)
        if check_finite:  # Below this size, the rows of a repeated id cannot add up to infinity.
            named["large"] = self._largest / (2 * num_ids or 1)
        block.values, block.num_bytes = kept, 8 * num_ids + kept.nbytes

        mailbox = acquire_mailbox(device, _REPORT_SIZE)
        mailbox.bytes.fill(0)
        grid = max(num_tiles(num_ids, _IDS_TILE), num_tiles(size, _VALUES_TILE)), 1
        kernels.copy_gradient(device, grid, mailbox=mailbox.tensor, min_level=min_level, **named)

        def finish() -> GpuBlock:
            has_bad_id, has_nonfinite, has_large = mailbox.bytes[:3].tobytes()
            if ids is not None:
                block.sketch = Sketch.of_cells(mailbox.bytes[_CELLS], min_level)
            mailbox.release()
            if has_bad_id and ids is not None:
                ids.check()
            block.finite = not has_nonfinite and (not has_large or self._has_finite_sums(block))
            return block

        return Pending(block.stream, finish)

    def _has_finite_sums(self, block: GpuBlock) -> bool:
        """Return whether a gradient of finite values stays finite when its repeats are summed."""
        return True

    def _divisor(self, blocks: Sequence[GpuBlock], count: float, num_gradients: int) -> float:
        """Return the denominator of a take. `count` is that of ``"MEAN"``."""
        if self._is_weighted:
            return total_weight(blocks)
        return {"SUM": 1.0, "MEAN": count, "MEAN_BY_COUNT": float(num_gradients)}[self._spec.reduction_type]

    def _summed(self, blocks: Sequence[GpuBlock], *tensors: torch.Tensor) -> GpuBlock:
        """Return the block that replaces `blocks`. The current stream is writing its values, ids and counts."""
        stream = current_stream(self._device)
        block = GpuBlock(stream, total_weight(blocks), is_sum=True, num_bytes=sum(one.nbytes for one in tensors))
        block.values, block.ids, block.counts = (*tensors, None, None, None)[:3]
        if tensors and stream.cuda is not None:
            block.written = stream.cuda.record_event()
        return block


@AbstractSparseReducer.register
class SparseReducer(_Member):
    """The arithmetic of a sparse member whose table has `num_rows` rows."""

    def __init__(self, spec: ReducerSpec, device: torch.device, num_rows: int) -> None:
        super().__init__(spec, device)
        self._num_rows = num_rows

    @raising_memory_error
    def block(
        self,
        indices: UncheckedIds | NDArray[np.int64],
        values: torch.Tensor | NDArray[np.generic],
        *,
        weight: float = 1.0,
        zero_copy: bool = False,
        check_finite: bool = False,
    ) -> GpuBlock | Pending[GpuBlock]:
        block = GpuBlock(current_stream(self._device), weight)
        if not values.shape[0]:
            return block
        if not isinstance(indices, UncheckedIds):
            indices = UncheckedIds(to_device(indices, self._device))
        return self._copy(block, indices, values, zero_copy, check_finite)

    @raising_memory_error
    def plain_block(
        self,
        indices: object,
        values: object,
        row_shape: tuple[int, ...],
        num_table_rows: int,
        weight: float,
        zero_copy: bool,
        check_finite: bool,
    ) -> GpuBlock | None:
        """Take only what `on_gpu.ids_and_rows` has returned. This waits, so it is not for groups."""
        if type(indices) is not torch.Tensor or type(values) is not torch.Tensor:
            return None
        shape = values.shape
        if indices.shape != shape[:1] or shape[1:] != row_shape or not shape or 0 in shape:
            return None
        block, ids = GpuBlock(current_stream(self._device), weight), UncheckedIds(indices, self._num_rows, _decline)
        try:
            return self._copy(block, ids, values, zero_copy, check_finite).result()
        except IndexError:
            return None

    @raising_memory_error
    def merge(self, log: Sequence[GpuBlock], row_shape: tuple[int, ...], num_gradients: int) -> Sums | Pending[Sums]:
        if not _values(log):
            ids = torch.empty(0, dtype=torch.int64, device=self._device)
            return ids, ids.new_empty((0, *row_shape), dtype=self._dtype), ids.clone()
        return self._sum(log, row_shape, self._dtype, self._divisor(log, BY_COUNT, num_gradients), self._is_weighted)

    def consume(self, log: Sequence[GpuBlock], row_shape: tuple[int, ...], count: int, kept: object) -> object:
        return self.merge(log, row_shape, count)

    @raising_memory_error
    def compact(self, log: Sequence[GpuBlock]) -> GpuBlock | Pending[GpuBlock]:
        if not _values(log):
            return self._summed(log)
        pending = self._sum(log, (_width(log),), self._accumulate, 1.0, self._is_weighted)

        def finish() -> GpuBlock:
            ids, rows, counts = pending.result()
            block = self._summed(log, rows, ids, counts)
            block.sketch = Sketch.union(block.sketch for block in log)
            return block

        return Pending(current_stream(self._device), finish)

    def distinct_bytes(self, log: Sequence[GpuBlock]) -> int:
        if not (values := _values(log)):
            return 0
        least = max((block.counts.numel() for block in log if block.counts is not None), default=1)
        estimate = Sketch.union(block.sketch for block in log).estimate()
        return min(max(estimate, least), sum(map(len, values))) * (8 + _width(log) * self._element_bytes)

    @raising_memory_error
    def export_block(self, block: GpuBlock) -> SparseParts:
        if block.values is None:
            arrays = np.empty(0, np.int64), np.empty((0, 0), self._spec.dtype), np.empty(0, np.int64)
        else:
            ids, rows, counts = self._coalesced(block)
            if len(rows) == len(block.values):  # Nothing was summed, so this is exact.
                rows = rows.to(block.values.dtype)
            arrays = as_array(ids), as_array(rows), as_array(counts)
        return SparseParts(arrays[0], arrays[1], arrays[2] if block.is_sum else None, block.weight)

    @raising_memory_error
    def import_block(self, parts: SparseParts, num_gradients: int) -> GpuBlock:
        block: GpuBlock = self.resolve(self.block(parts.indices, parts.rows, weight=parts.weight))
        block.is_sum = parts.counts is not None
        if parts.counts is not None and block.ids is not None:
            block.counts = torch.tensor(parts.counts, device=self._device)
            block.num_bytes += parts.counts.nbytes
        return block

    def _has_finite_sums(self, block: GpuBlock) -> bool:
        return bool(self._coalesced(block)[1].isfinite().all())

    def _coalesced(self, block: GpuBlock) -> Sums:
        """Sort one block, and sum its repeats. Its weight is not applied."""
        return self._sum([block], (_width([block]),), self._accumulate, 1.0, is_weighted=False).result()

    def _sum(
        self, log: Sequence[GpuBlock], row_shape: tuple[int, ...], dtype: torch.dtype, divisor: float, is_weighted: bool
    ) -> Pending[Sums]:
        """Sum a log that has rows, and round the quotients to `dtype`."""
        stream = current_stream(self._device)
        before_reading(log, stream)
        blocks = [
            Rows(block.ids, block.values, block.counts, block.factor)
            for block in log
            if block.ids is not None and block.values is not None
        ]
        merge = Merge(blocks, row_shape, self._num_rows)

        def finish() -> Sums:
            sums = merge.sums(self._dtype, self._accumulate, dtype, divisor, is_weighted)
            after_reading(log, stream)
            return sums

        return Pending(stream, finish)


class DenseReducer(_Member):
    """The arithmetic of a dense member."""

    @raising_memory_error
    def block(
        self,
        value: torch.Tensor | NDArray[np.generic] | None,
        *,
        weight: float = 1.0,
        zero_copy: bool = False,
        check_finite: bool = False,
    ) -> GpuBlock | Pending[GpuBlock]:
        block = GpuBlock(current_stream(self._device), weight)
        if value is None:
            return block
        block.num_carriers = 1
        return self._copy(block, None, value, zero_copy, check_finite, self._dtype)

    @raising_memory_error
    def merge(self, log: Sequence[GpuBlock], shape: tuple[int, ...], num_gradients: int) -> torch.Tensor:
        num_carriers = sum(block.num_carriers for block in log)
        if not num_carriers:
            return torch.zeros(shape, dtype=self._dtype, device=self._device)
        return self._sum(log, shape, self._dtype, self._divisor(log, float(num_carriers), num_gradients))

    @raising_memory_error
    def compact(self, log: Sequence[GpuBlock]) -> GpuBlock:
        if not (values := _values(log)):
            return self._summed(log)
        block = self._summed(log, self._sum(log, (values[0].numel(),), self._accumulate, 1.0))
        block.num_carriers = sum(one.num_carriers for one in log)
        return block

    def distinct_bytes(self, log: Sequence[GpuBlock]) -> int:
        return max(map(torch.numel, _values(log)), default=0) * self._element_bytes

    @raising_memory_error
    def export_block(self, block: GpuBlock) -> DenseParts:
        before_reading([block], current_stream(self._device))
        total = None if block.values is None else as_array(block.values).reshape(-1)
        return DenseParts(total, block.num_carriers, block.weight, block.is_sum)

    @raising_memory_error
    def import_block(self, parts: DenseParts, num_gradients: int) -> GpuBlock:
        block = GpuBlock(current_stream(self._device), parts.weight, is_sum=parts.weighted)
        if parts.total is None:
            return block
        block.num_carriers = parts.num_carriers
        return self._copy(block, None, parts.total, zero_copy=False, check_finite=False).result()

    def _sum(self, log: Sequence[GpuBlock], shape: tuple[int, ...], dtype: torch.dtype, divisor: float) -> torch.Tensor:
        """Sum a log that has values, and round the quotient to `dtype`."""
        device, stream = self._device, current_stream(self._device)
        before_reading(log, stream)
        terms = [(one.values, one.factor if self._is_weighted else 1.0) for one in log if one.values is not None]
        result = torch.empty(shape, dtype=dtype, device=device)
        grid, units = (num_tiles(result.numel(), _VALUES_TILE), 1), kernels.in_units(result.numel())
        add = functools.partial(kernels.add_dense, device, grid, WIDE=self._accumulate, **units)

        (total, factor), *others = terms
        last, last_weight = others.pop() if others else (None, None)
        if others:
            running = result if dtype is self._accumulate else torch.empty_like(result, dtype=self._accumulate)
            for term, weight in others:
                add(first=total, first_weight=factor, second=term, second_weight=weight, out=running, divisor=1.0)
                total, factor = running, 1.0
        add(first=total, first_weight=factor, second=last, second_weight=last_weight, out=result, divisor=divisor)
        after_reading(log, stream)
        return result


def _decline() -> NoReturn:
    raise IndexError("an id is out of range")


def _width(log: Sequence[GpuBlock]) -> int:
    return math.prod(_values(log)[0].shape[1:])


def _values(log: Sequence[GpuBlock]) -> list[torch.Tensor]:
    """Return the values of the blocks that have any. This is no generator, because closing one can swallow Ctrl-C."""
    return [block.values for block in log if block.values is not None]
