"""Sums the sparse gradients and the large dense gradients that a worker pool computes on one machine."""

from __future__ import annotations

import functools
import struct
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple, cast

import numpy as np
import torch
from torch import Tensor

from gradquorum.core.engine import get_engine
from gradquorum.core.engine.interface import Block
from gradquorum.core.engine.partition import aligned
from gradquorum.core.engine.records import ReducerSpec
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.specs import DenseSpec, SparseSpec
from gradquorum.core.inputs.validation import check_dense, check_sparse
from gradquorum.core.system.pages import Bytes
from gradquorum.pool.worker import Task
from gradquorum.targets.coalescing import coalesce
from gradquorum.targets.server.protocol import layout
from gradquorum.torch.tensors import SUPPORTED_DTYPES, as_sparse, as_tensor
from gradquorum.torch.weights.gradients import KeyedGradient, RowGradient
from gradquorum.torch.workers.pool.local.slots import Slots


class _Piece(NamedTuple):
    """One parameter's gradient, ready to be written."""

    num_rows: int
    num_bytes: int
    write: Callable[[Bytes], None]

    @classmethod
    def of(cls, *arrays: Any) -> _Piece:
        return cls(len(arrays[0]), layout.num_bytes_of(arrays), functools.partial(layout.write, arrays=arrays))


class _SparseMember:
    """Handles the gradients of one table. Each is stored as sorted, unique ids followed by their rows."""

    def __init__(self, name: str, spec: SparseSpec, num_threads: int) -> None:
        self._name = name
        self._spec = spec
        self._shape = tuple(-1 if size is None else size for size in spec.shape or ())
        """The table's shape. A keyed table's first dimension is -1, which tells the kernels that any id is valid."""
        self._row = self._shape[1:]
        self._reducer = get_engine().sparse_reducer(ReducerSpec(spec.dtype, spec.dtype, "SUM", num_threads))

    def piece(self, gradient: Tensor) -> _Piece | None:
        """Prepare a gradient for writing. Return None if it is dense or has several sparse dimensions."""
        if isinstance(gradient, RowGradient):
            ids, rows = gradient.stored.ids.numpy(), gradient.rows
        elif gradient.is_sparse and gradient.sparse_dim() == 1:
            ids, rows = gradient._indices().numpy()[0], gradient._values()
        else:
            return None
        if rows.dtype in SUPPORTED_DTYPES:
            block = self._reducer.plain_block(ids, rows.numpy(force=True), self._row, self._shape[0], 1.0, True, False)
            if block is not None:
                return _Piece(len(block), block.packed_bytes, functools.partial(self._reducer.pack, block))
        checked = check_sparse(self._spec, f"{self._name}: ", ids, rows)[0]
        if checked.shape_error is not None:
            raise InvalidArgumentError(checked.shape_error)
        return _Piece.of(*coalesce(self._reducer, checked))

    def block(self, content: Bytes, start: int, num_rows: int) -> Block:
        """Return a zero-copy view of the gradient at offset `start` of a slot's content."""
        ids = np.ndarray(num_rows, np.int64, content, start)
        rows = np.ndarray((num_rows, *self._row), self._spec.dtype, content, aligned(start + ids.nbytes))
        return self._reducer.block(ids, rows, zero_copy=True)

    def merge(self, blocks: Sequence[Block]) -> Tensor:
        ids, rows, _ = self._reducer.merge(blocks, self._row, len(blocks))
        if self._spec.keyed:
            return KeyedGradient(ids, as_tensor(rows))
        return as_sparse(ids, as_tensor(rows), self._shape)


class _DenseMember:
    """Handles the dense gradients of one large parameter."""

    def __init__(self, name: str, spec: DenseSpec, num_threads: int) -> None:
        self._name = name
        self._spec = spec
        self._shape = cast("tuple[int, ...]", spec.shape)
        self._reducer = get_engine().dense_reducer(ReducerSpec(spec.dtype, spec.dtype, "SUM", num_threads))

    def piece(self, gradient: Tensor) -> _Piece | None:
        """Prepare a gradient for writing. Return None if it is not dense."""
        if gradient.layout is not torch.strided:
            return None
        return _Piece.of(check_dense(self._spec, f"{self._name}: ", gradient).value)

    def block(self, content: Bytes, start: int, num_rows: int) -> Block:
        """Return a zero-copy view of the gradient at offset `start` of a slot's content."""
        return self._reducer.block(np.ndarray(self._shape, self._spec.dtype, content, start), zero_copy=True)

    def merge(self, blocks: Sequence[Block]) -> Tensor:
        return as_tensor(self._reducer.merge(blocks, self._shape, len(blocks)))


class SharedSums:
    """Sums the gradients of a set of parameters in slot order, with the same kernels as an accumulator.

    Attributes:
        specs: the dtype and shape of each member's gradients, by name.
    """

    def __init__(self, slots: Slots, specs: Mapping[str, SparseSpec | DenseSpec], num_threads: int) -> None:
        self.specs = specs
        self._slots = slots
        self._members: dict[str, _SparseMember | _DenseMember] = {}
        for name, spec in specs.items():
            if isinstance(spec, SparseSpec):
                self._members[name] = _SparseMember(name, spec, num_threads)
            else:
                self._members[name] = _DenseMember(name, spec, num_threads)
        self._index = struct.Struct("qq" * len(specs))
        """The index at the start of a slot: for each member, its gradient's offset (0 if none) and number of rows."""

    def offer(self, gradients: dict[str, Tensor], task: Task) -> Bytes | None:
        """Write the members' gradients to the batch's slot, and remove them from `gradients`.

        A gradient stays in `gradients` if it is dense and its member expects a sparse one, or vice versa.

        Returns:
            Normally None. If the slot is too small or is locked, the serialized gradients are returned instead. A slot
            can be locked because a slow worker's batch is also given to a second worker. Pass the result to
            `SharedSums.take`, even if it is None.
        """
        index: list[int] = []
        pieces: list[tuple[int, _Piece]] = []
        end = aligned(self._index.size)
        for name, member in self._members.items():
            if name in gradients and (piece := member.piece(gradients[name])):
                del gradients[name]
                index += end, piece.num_rows
                pieces.append((end, piece))
                end = aligned(end + piece.num_bytes)
            else:
                index += 0, 0

        def write(content: Bytes) -> None:
            self._index.pack_into(content.data, 0, *index)
            for start, piece in pieces:
                piece.write(content[start:])

        return self._slots.put(task.slot, task.local_step, end, write)

    def take(self, step: int, contents: Sequence[Bytes | None]) -> dict[str, Tensor]:
        """Return a newly allocated sum for each member that got a gradient from any batch of the step.

        `contents` holds what `offer` returned for each batch.
        """
        blocks_by_name: dict[str, list[Block]] = {}
        for slot, content in enumerate(contents):
            if content is None:
                content = self._slots.get(slot, step)
            index = self._index.unpack_from(content.data)
            for (name, member), start, num_rows in zip(self._members.items(), index[::2], index[1::2], strict=True):
                if start:
                    blocks_by_name.setdefault(name, []).append(member.block(content, start, num_rows))
        return {name: self._members[name].merge(blocks) for name, blocks in blocks_by_name.items()}
