"""Validates the ids and bags of stacked tables, and translates them to those of the one weight.

A traced graph cannot raise our errors, because they depend on values. There, bad input becomes an id past the end of
the whole weight, which PyTorch's lookup rejects. A negative id would not do, because some runtimes wrap it around.
"""

from __future__ import annotations

import functools
import itertools
from collections.abc import Iterable, Sequence
from numbers import Integral
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from gradquorum.core.errors import InvalidArgumentError, InvalidDTypeError
from gradquorum.core.inputs.arguments import check_count
from gradquorum.torch import _compat

_ID_DTYPES = torch.int64, torch.int32


class Columns(NamedTuple):
    """For each column of some ids: its table, and that table's first row, last id and padding row (or -1)."""

    tables: Tensor
    starts: Tensor
    last_ids: Tensor
    padding: Tensor | None


class Layout:
    """Where each table is in the stacked weight. It is immutable. Pickled models store its constructor's arguments.

    Its tensors are not buffers, which DDP would broadcast in each forward pass, and `to_empty` would erase.
    """

    def __init__(self, num_embeddings: object, padding_idx: object) -> None:
        given = _to_python(num_embeddings)
        if not isinstance(given, list) or not given:
            raise InvalidArgumentError(f"num_embeddings: expected a list with the size of each table, got {given!r}")
        self.sizes = tuple(check_count(f"num_embeddings[{index}]", size) for index, size in enumerate(given))
        self.padding_idx = _check_padding(_to_python(padding_idx), self.sizes)
        *starts, self.num_rows = itertools.accumulate(self.sizes, initial=0)
        self._tables = torch.arange(len(starts), device="cpu")
        self._starts = torch.tensor(starts, device="cpu")
        self._last_ids = torch.tensor(self.sizes, device="cpu") - 1
        rows = [-1 if one is None else start + one for start, one in zip(starts, self.padding_idx, strict=True)]
        self.padding_rows = tuple(row for row in rows if row >= 0)
        self._padding = torch.tensor(rows, device="cpu")

    def __reduce__(self) -> tuple[object, ...]:
        return Layout, (self.sizes, self.padding_idx)

    def repeat(self, counts: Tensor, total: int) -> Columns:
        """Return the columns for `counts[i]` consecutive ids of each table `i`, which are `total` ids in all."""
        return self._select(torch.repeat_interleave(counts, output_size=total))

    def _select(self, tables: Tensor) -> Columns:
        starts = self._starts.to(tables.device).index_select(0, tables)
        last_ids = self._last_ids.to(tables.device).index_select(0, tables)
        if not self.padding_rows:
            return Columns(tables, starts, last_ids, None)
        return Columns(tables, starts, last_ids, self._padding.to(tables.device).index_select(0, tables))

    def locate_columns(self, ids: Tensor) -> tuple[Tensor, Tensor | None]:
        """Like `locate`, for unchecked ids `[..., tables]`."""
        _check_ids("input", ids)
        if ids.shape[-1:] != (len(self.sizes),):
            raise InvalidArgumentError(
                f"input: expected one id for each table, [..., {len(self.sizes)}], got the shape {list(ids.shape)}"
            )
        if ids.is_cpu:
            columns = Columns(self._tables, self._starts, self._last_ids, self._padding if self.padding_rows else None)
        else:
            columns = self._select(self._tables.to(ids.device))
        return self.locate(ids, columns, _is_traced(ids))

    def locate(self, ids: Tensor, columns: Columns, is_traced: bool) -> tuple[Tensor, Tensor | None]:
        """Return the weight's row for each id, and whether it is a padding row, or None if no table has one."""
        rows = ids + columns.starts
        if is_traced:
            rows = rows.masked_fill(_is_outside(ids, columns), self.num_rows)
        elif _is_any_outside(ids, columns):
            place = tuple(_is_outside(ids, columns).nonzero()[0].tolist())
            table = int(columns.tables[place[-1]])
            raise IndexError(
                f"table {table} of the stack: expected ids from 0 to {self.sizes[table] - 1}, got {int(ids[place])}; "
                "pass the ids in the order of the tables, and count each table's ids from 0"
            )
        if columns.padding is None:
            return rows, None
        return rows, rows == columns.padding


class JoinedBags(NamedTuple):
    """The arguments of one `nn.EmbeddingBag` call. The bags are ordered as `[batch, tables]` or `[tables, batch]`."""

    ids: Tensor
    offsets: Tensor
    weights: Tensor | None
    is_batch_first: bool


def join_bags(
    layout: Layout,
    inputs: Sequence[Tensor],
    offsets: Sequence[Tensor | None] | None,
    weights: Sequence[Tensor | None] | None,
    include_last_offset: bool,
) -> JoinedBags:
    """Validate the arguments of `StackedEmbeddingBag.forward`, and join the tables' bags."""
    _check_length("inputs", inputs, layout)
    inputs = tuple(inputs)
    for index, one in enumerate(inputs):
        if type(one) is not Tensor or one.dtype not in _ID_DTYPES:
            _check_ids(f"inputs[{index}]", one)
    is_traced = _is_traced(inputs[0])
    factors = None if weights is None else _check_weights(weights, inputs, layout)
    if offsets is None:
        plan = _plan_matrices if is_traced else _cached_plan
        columns, starts = plan(layout, tuple([one.shape for one in inputs]), inputs[0].device, is_traced)
        ids = torch.cat(inputs, 1)
        joined = torch.cat(factors, 1).reshape(-1) if factors else None
    else:
        _check_length("offsets", offsets, layout)
        ids, columns, starts = _join_ragged(layout, inputs, offsets, include_last_offset, is_traced)
        joined = torch.cat([one.flatten() for one in factors]) if factors else None
    rows, is_padding = layout.locate(ids, columns, is_traced)
    if is_padding is not None:
        rows = rows.masked_fill(is_padding, layout.padding_rows[0])
    return JoinedBags(rows.flatten(), starts, joined, is_batch_first=offsets is None)


def _plan_matrices(
    layout: Layout, shapes: tuple[torch.Size, ...], device: torch.device, is_traced: bool
) -> tuple[Columns, Tensor]:
    """Return the columns and the bags' offsets for matrices of ids that are joined side by side."""
    for index, shape in enumerate(shapes):
        if len(shape) != 2 or shape[0] != shapes[0][0]:
            raise InvalidArgumentError(
                f"inputs[{index}]: expected ids [batch, size] with the same batch for all tables, got {list(shape)}, "
                f"where inputs[0] is {list(shapes[0])}; ids [n] need offsets"
            )
    widths = [shape[1] for shape in shapes]
    counts, total = _as_tensor(widths, device, is_traced), sum(widths)
    starts = torch.arange(shapes[0][0], device=device).unsqueeze(1) * total + (counts.cumsum(0) - counts)
    return layout.repeat(counts, total), starts.flatten()


# Autograd saves the offsets, so an evaluation must not leave inference tensors in the cache.
_cached_plan = functools.lru_cache(maxsize=8)(torch.inference_mode(False)(_plan_matrices))


def _join_ragged(
    layout: Layout, inputs: Sequence[Tensor], offsets: Sequence[Tensor | None], has_last: bool, is_traced: bool
) -> tuple[Tensor, Columns, Tensor]:
    """Return the ids of one table after another, their columns, and the bags' offsets."""
    vectors, given = _flatten(inputs, offsets, has_last)
    ids, bounds = torch.cat(vectors), torch.stack(given)
    counts = _as_tensor([one.numel() for one in vectors], ids.device, is_traced)
    if not has_last:
        bounds = torch.cat([bounds, counts.unsqueeze(1)], 1)
    # A bad offset would put the ids of one table into a bag of another.
    is_bad = (bounds[:, 0] != 0) | (bounds[:, -1] != counts) | (bounds[:, 1:] < bounds[:, :-1]).any(1)
    starts = bounds[:, :-1] + (counts.cumsum(0) - counts).unsqueeze(1)
    if is_traced:
        ids = ids.masked_fill(is_bad.any(), -1)
        starts = starts.masked_fill(is_bad.any(), 0)
    elif is_bad.any():
        index = int(is_bad.nonzero()[0])
        raise InvalidArgumentError(
            f"offsets[{index}]: expected ascending values from 0 to {'exactly' if has_last else 'at most'} "
            f"{int(counts[index])}, the number of ids in inputs[{index}], got {given[index]}"
        )
    return ids, layout.repeat(counts, ids.shape[0]), starts.flatten()


def _flatten(
    inputs: Sequence[Tensor], offsets: Sequence[Tensor | None], has_last: bool
) -> tuple[list[Tensor], list[Tensor]]:
    """Return each table's ids and offsets as vectors."""
    vectors, bounds = [], []
    for index, (ids, starts) in enumerate(zip(inputs, offsets, strict=True)):
        if starts is not None and (type(starts) is not Tensor or starts.dtype not in _ID_DTYPES):
            _check_ids(f"offsets[{index}]", starts)
        if starts is None and ids.ndim == 2:
            vectors.append(ids.flatten())
            bounds.append(torch.arange(ids.shape[0] + int(has_last), device=ids.device) * ids.shape[1])
        elif starts is not None and ids.ndim == starts.ndim == 1 and (not has_last or starts.numel() > 0):
            vectors.append(ids)
            bounds.append(starts)
        else:
            raise InvalidArgumentError(
                f"inputs[{index}]: expected ids [batch, size] without offsets, or ids [n] with offsets "
                f"[batch{' + 1' * has_last}], got ids {list(ids.shape)} and offsets {_describe(starts)}"
            )
        if bounds[index].numel() != bounds[0].numel():
            raise InvalidArgumentError(
                f"inputs[{index}]: expected {len(bounds[0]) - has_last} bags like inputs[0], got "
                f"{len(bounds[index]) - has_last}; give an example without ids an empty bag"
            )
    return vectors, bounds


def _check_weights(weights: Sequence[Tensor | None], inputs: Sequence[Tensor], layout: Layout) -> list[Tensor] | None:
    """Return each table's `per_sample_weights`, or None if no table has any."""
    _check_length("per_sample_weights", weights, layout)
    like = None
    for index, (one, ids) in enumerate(zip(weights, inputs, strict=True)):
        if isinstance(one, Tensor) and one.shape == ids.shape:
            like = one
        elif one is not None:
            raise InvalidArgumentError(
                f"per_sample_weights[{index}]: expected None or a tensor with the ids' shape {list(ids.shape)}, got "
                f"{_describe(one)}"
            )
    if like is None:
        return None
    return [like.new_ones(ids.shape) if one is None else one for one, ids in zip(weights, inputs, strict=True)]


def _is_outside(ids: Tensor, columns: Columns) -> Tensor:
    return (ids < 0) | (ids > columns.last_ids)


def _is_any_outside(ids: Tensor, columns: Columns) -> bool:
    if not ids.is_cpu:
        return bool(_is_outside(ids, columns).any())
    # As uint64, a negative id is too large as well, so one comparison is enough.
    return bool((ids.long().numpy().view(np.uint64) > columns.last_ids.numpy().view(np.uint64)).any())


def _is_traced(ids: Tensor) -> bool:
    """Return whether Python must not depend on the values of the ids."""
    return torch.compiler.is_compiling() or _compat.is_transformed() or type(ids) is not Tensor or ids.is_meta


def _as_tensor(sizes: list[int], device: torch.device, is_traced: bool) -> Tensor:
    if is_traced:  # With `torch.tensor`, a trace would record dynamic sizes as constants.
        return torch.stack([torch.full((), size, dtype=torch.int64, device=device) for size in sizes])
    return torch.tensor(sizes, device=device)


def _check_ids(name: str, ids: object) -> None:
    if not isinstance(ids, Tensor):
        raise InvalidArgumentError(f"{name}: expected a tensor, got {type(ids).__name__}")
    if ids.is_nested:
        raise InvalidArgumentError(f"{name}: expected a plain tensor, got a nested one; pass its values and offsets")
    if ids.dtype not in _ID_DTYPES:
        raise InvalidDTypeError(f"{name}: expected int64 or int32, got {ids.dtype}; convert it with .long()")


def _check_length(name: str, entries: object, layout: Layout) -> None:
    if isinstance(entries, (list, tuple, Sequence)) or (isinstance(entries, Tensor) and entries.ndim):
        if len(entries) == len(layout.sizes):
            return
        got = str(len(entries))
    else:
        got = type(entries).__name__
    raise InvalidArgumentError(f"{name}: expected a list of {len(layout.sizes)} entries, one for each table, got {got}")


def _check_padding(given: object, sizes: Sequence[int]) -> tuple[int | None, ...]:
    """Return each table's padding id, counted from the table's start."""
    entries = given if isinstance(given, list) else [given] * len(sizes)
    if len(entries) != len(sizes):
        raise InvalidArgumentError(f"padding_idx: expected one id, or one for each of {len(sizes)} tables, got {given}")
    checked: list[int | None] = []
    for index, (one, size) in enumerate(zip(entries, sizes, strict=True)):
        if one is None:
            checked.append(None)
        elif isinstance(one, Integral) and not isinstance(one, bool) and -size <= int(one) < size:
            checked.append(int(one) % size)
        else:
            raise InvalidArgumentError(
                f"padding_idx: expected None or an id from {-size} to {size - 1} for table {index}, got {one!r}"
            )
    return tuple(checked)


def _to_python(given: object) -> object:
    """Convert an array or another iterable to a list."""
    if isinstance(given, (Tensor, np.ndarray)):
        return given.tolist()
    if isinstance(given, Iterable):
        return list(given)
    return given


def _describe(thing: object) -> str:
    if isinstance(thing, Tensor):
        return str(list(thing.shape))
    return "None" if thing is None else type(thing).__name__
