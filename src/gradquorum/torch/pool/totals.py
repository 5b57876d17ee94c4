"""Rejects a running total that `loss_of` keeps in a buffer or attribute.

A pool keeps only the changes of each step's first batch, so a running total would miss the other batches. But a value
that grows may also be a moving average, a maximum, an assigned step number, or the position in a memory bank. Its
values alone cannot tell, so the chief *rehearses* one step: it adds an offset to the growing value, computes the step,
and discards the gradients. The value is a total if it keeps the whole offset, grows, and no array, such as a
memory bank, depends on it.

A value that grows by 1 counts steps, as under `DistributedDataParallel`. A list that collects numbers is rehearsed
empty. It is a memory bank if the loss then differs, and otherwise a total.
"""

from __future__ import annotations

import collections
import copy
import math
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch.pool.anatomy import is_record
from gradquorum.torch.pool.state import Change, Key, ModelState

_RISES = 2
"""Rehearse a value once it has grown in this many steps in a row."""
_LIST_RISES = 3
"""Rehearse a list once it has gained numbers in this many steps in a row."""
_FLOAT_OFFSET = 1 << 16
"""The least offset for a float. The tolerance then covers the noise in a sum of measured times."""
_TOLERANCE = 2e-6
"""The share of the offset that rounding may change. A moving average with a decay of 0.99999 loses five times that."""
CURE = "Write `return loss, extra` in loss_of, and update it in the loop's body: `for extra in step.outputs: ...`"
_FOR_A_LIST = ". For a memory bank or a window of recent values, use collections.deque(maxlen=...)"


class Totals:
    """Tracks how the batches of one pool change the model's buffers and attributes. It decides once for each name."""

    def __init__(self) -> None:
        self._rises = collections.Counter[str]()
        self._decided: set[str] = set()
        self._suspects: dict[str, tuple[Key, int]] = {}
        """The key and the size of each value that awaits its rehearsal, by name. A list's size is 0."""
        self._shifted: Key | None = None
        self._offset = 0
        """What the rehearsal has added, or 0 if it has emptied a list."""
        self.rehearsed: tuple[Mapping[Key, Change], float] | None = None
        """The changes and the loss of the first batch in the current step's rehearsal, unless that has failed."""

    @property
    def has_suspects(self) -> bool:
        """Whether the next step must be rehearsed."""
        return bool(self._suspects)

    def next_rehearsal(self, state: ModelState) -> tuple[Key, object] | None:
        """Return the entry to rehearse and its value for that, or None if the suspect has become something else."""
        name = min(self._suspects, key=lambda one: self._suspects[one][1])  # A count is the likeliest total.
        key, size = self._suspects.pop(name)
        if key not in state.values() or state.name_of(key) != name:
            self._decided.discard(name)  # The model's structure has changed, so start again.
            self._rises[name] = 0
            return None
        value = state.get(key)
        if not size:
            emptied = _without_numbers(value)
            if not _has_gained_a_number(emptied, value):  # The loop's body has emptied the list, so start again.
                self._decided.discard(name)
                return None
            self._shifted, self._offset = key, 0
            return key, emptied
        if _amount(value) is None:
            return None
        largest = max((float(np.abs(one).max(initial=0)) for one in _arrays_in(value)), default=0)
        self._shifted = key
        self._offset = math.ceil(largest) + 1  # The size of a ring buffer may divide the count itself.
        if type(value) is float:
            self._offset += _FLOAT_OFFSET
        return key, _plus(value, self._offset)

    def check(self, state: ModelState, changes: Mapping[Key, Change], loss: float) -> None:
        """Raise if `changes`, which a step's first batch made and `state` does not have yet, add to a running total."""
        shifted, self._shifted = self._shifted, None
        for key, change in changes.items():
            name = state.name_of(key)
            module = state.module_of(key)
            if _is_metric(module):
                raise _total_error(name.rpartition(".")[0])
            if key == shifted and self._is_total(key, state, changes, loss):
                self._suspects[name] = key, min(self._offset, 1)  # A loop that tries again must get the same error.
                raise _total_error(name, "" if self._offset else _FOR_A_LIST)
            if name not in self._decided and not _keeps_averages(module):
                self._record(key, name, state.get(key), change.value)

    def _record(self, key: Key, name: str, old: object, new: object) -> None:
        """Count a rise. Stop watching a number that falls."""
        if _has_gained_a_number(old, new):
            self._rises[name] += 1
            if self._rises[name] >= _LIST_RISES:
                self._decided.add(name)
                self._suspects[name] = key, 0
            return
        before = _amount(old)
        after = _amount(new)
        if before is None or after is None or math.isclose(after - before, 1):
            self._rises[name] = 0
        elif after <= before:
            self._decided.add(name)
        else:
            self._rises[name] += 1
            if self._rises[name] == _RISES:
                self._decided.add(name)
                self._suspects[name] = key, _size(new)

    def _is_total(self, key: Key, state: ModelState, changes: Mapping[Key, Change], loss: float) -> bool:
        """Return whether the entry `key` has grown and kept the rehearsal's offset, and no array depends on it."""
        if self.rehearsed is None:
            return False
        rehearsed, rehearsed_loss = self.rehearsed
        if not self._offset:
            return loss == rehearsed_loss
        if _differs_by(changes[key].value, state.get(key), 0):
            return False
        offsets = {
            other: 0
            for other, change in changes.items()
            if _size(change.value) > 1 and not _keeps_averages(state.module_of(other))
        }
        offsets[key] = self._offset
        return all(
            one in rehearsed and _differs_by(rehearsed[one].value, changes[one].value, offset)
            for one, offset in offsets.items()
        )


def _total_error(name: str, advice: str = "") -> InvalidArgumentError:
    return InvalidArgumentError(
        f"loss_of adds to {name}, a running total, but the pool keeps only the change made by the first batch of each "
        f"step. {CURE}{advice}"
    )


def _is_metric(module: nn.Module) -> bool:
    """Return whether a module is a torchmetrics `Metric`, whose state always accumulates."""
    return isinstance(module, getattr(sys.modules.get("torchmetrics"), "Metric", ()))


def _keeps_averages(module: nn.Module) -> bool:
    """Return whether a module has a momentum, like `BatchNorm`. Its moving averages do not need every batch."""
    return "momentum" in vars(module)


def _is_numeric(value: object) -> bool:
    """Return whether a value is a real number, or an array of them that is precise enough for a total."""
    if type(value) is Tensor:
        is_plain = value.layout is torch.strided and value.is_cpu and not value.is_nested
        return is_plain and value.dtype in (torch.int32, torch.int64, torch.float32, torch.float64)
    if isinstance(value, np.ndarray | np.number):
        return value.dtype.kind in "iuf" and value.itemsize >= 4
    return type(value) is float or (type(value) is int and abs(value) < 2**63)


def _has_gained_a_number(old: object, new: object) -> bool:
    """Return whether a list has grown by single numbers, such as losses or ids."""
    old, new = _fields_or_self(old), _fields_or_self(new)
    if isinstance(old, dict) and isinstance(new, dict):
        return any(_has_gained_a_number(old.get(name), items) for name, items in new.items())
    if not isinstance(old, list | collections.deque) or not isinstance(new, list | collections.deque):
        return False
    if len(new) <= len(old) or getattr(new, "maxlen", None):  # A bounded window is a moving average.
        return False
    return {array.size for array in _arrays_in(new[-1])} == {1}


def _without_numbers(value: object) -> object:
    """Return a copy of a value in which the lists of single numbers are empty."""
    return _mapped(value, lambda one: type(one)() if _has_gained_a_number([], one) else one)


def _fields_or_self(value: object) -> object:
    return vars(value) if is_record(value) else value


def _arrays_in(value: object) -> Iterator[NDArray[np.number]]:
    """Yield the numbers in a value, or in the items of a container."""
    value = _fields_or_self(value)
    items: Iterable[object] = [value]
    if isinstance(value, dict):
        items = value.values()
    elif isinstance(value, list | tuple | collections.deque):
        items = value
    for item in items:
        if isinstance(item, Tensor) and item.dtype in (torch.float16, torch.bfloat16):
            item = item.float()
        if _is_numeric(item):
            yield item.numpy(force=True) if isinstance(item, Tensor) else np.asarray(item)


def _size(value: object) -> int:
    return sum(array.size for array in _arrays_in(value))


def _amount(value: object) -> float | None:
    """Return a finite number that grows when something is added to `value`, or None if there is no such number."""
    value = _fields_or_self(value)
    if not all(map(_is_numeric, value.values() if isinstance(value, dict) else [value])):
        return None
    with np.errstate(all="ignore"):
        amount = sum(float(np.abs(array).sum(dtype=np.float64)) for array in _arrays_in(value))
    return amount if amount < 2**53 else None


def _plus(value: object, offset: int) -> object:
    """Return a copy of a value that has an `_amount`, with `offset` added to each number."""
    return _mapped(value, lambda one: (one.detach() if isinstance(one, Tensor) else one) + offset)  # type: ignore[operator]


def _mapped(value: object, function: Callable[[object], object]) -> object:
    """Apply a function to a value, or to the items in a copy of a record or a dict."""
    if not isinstance(items := _fields_or_self(value), dict):
        return function(value)
    result = copy.copy(value)
    for name, item in items.items():
        cast(dict[object, object], _fields_or_self(result))[name] = _mapped(item, function)
    return result


def _differs_by(shifted: object, value: object, offset: int) -> bool:
    """Return whether each number in `shifted` exceeds that in `value` by `offset`."""
    firsts = list(_arrays_in(shifted))
    seconds = list(_arrays_in(value))
    if [one.shape for one in firsts] != [one.shape for one in seconds]:
        return False
    with np.errstate(all="ignore"):
        return all(
            np.allclose(first.astype(np.float64) - offset, second, rtol=0, atol=_TOLERANCE * offset, equal_nan=True)
            for first, second in zip(firsts, seconds, strict=True)
        )
