"""Tracks the tensors that `Module.state_dict` has returned for tables, so that `kept.py` and `copies.py` find them.

`SaveGuard` stops a `state_dict` that would lack a table's values.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar

import torch
from torch import Tensor, nn

from gradquorum.core.system.heap import live_instances
from gradquorum.torch import _compat
from gradquorum.torch.kernels.sizes import is_large_matrix
from gradquorum.torch.patches import SWAP_TENSORS, Function, Patches
from gradquorum.torch.weights.base import memory_of


class Record:
    """What we know of one tensor from a `state_dict`. The record is dropped when the tensor is freed.

    Attributes:
        reference: a weak reference to the tensor.
        storage_id: the `id` of the storage that the tensor had at first.
        predecessor: the C++ tensor that it had before it became an `Alias`, or None. An operator that another thread
            started before the swap may still be reading that tensor, without owning a reference.
        finalizer: a weak reference whose callback flushes the table when its weight is freed, or None.
    """

    def __init__(self, tensor: Tensor) -> None:
        key, drop = id(tensor), _records.pop
        self.reference = weakref.ref(tensor, lambda _: drop(key, None))
        self.storage_id = id(tensor.untyped_storage())
        self.predecessor: Tensor | None = None
        self.finalizer: weakref.ref[object] | None = None


_records: dict[int, Record] = {}
"""Maps a tensor's `id` to its record."""


def track(tensor: Tensor) -> Tensor:
    """Record a tensor that is going into a `state_dict`, and return it."""
    is_plain = type(tensor) is Tensor and (tensor.is_cpu or tensor.is_cuda) and tensor.layout is torch.strided
    if is_plain and not _compat.is_transformed():
        _records[id(tensor)] = Record(tensor)
    return tensor


def watch_detach(tensor: Tensor, notify: Callable[[Tensor], object]) -> None:
    """Pass each result of a plain tensor's `detach` to `notify`. Programs often detach a `state_dict` to keep it."""
    # A strong reference would form a cycle. `spare` serves if Python frees a temporary tensor before the call.
    reference, spare = weakref.ref(tensor), memory_of(tensor)

    def detach() -> Tensor:
        if torch.compiler.is_compiling():
            return spare.detach()
        source = reference()
        view = Tensor.detach(spare if source is None else source)
        notify(view)
        return view

    if type(tensor) is Tensor and vars(tensor).keys() <= {"detach"}:
        tensor.__dict__ = _Unsaved(detach=detach)


class _Unsaved(dict[str, object]):
    """The attributes of a watched tensor. They hide its `detach` from PyTorch's pickling and copying."""

    def __bool__(self) -> bool:
        return bool(self.keys() - {"detach"})

    def __reduce__(self) -> tuple[object, ...]:
        return OrderedDict, ([(name, value) for name, value in self.items() if name != "detach"],)


def track_with_detached(tensor: Tensor) -> None:
    """Like `track`, and also for each result of the tensor's `detach`."""
    watch_detach(track(tensor), track_with_detached)


def tracked(storage_id: int | None = None) -> list[tuple[Tensor, Record]]:
    """Return the recorded tensors of one storage, or of all storages."""
    found = []
    for record in _records.copy().values():
        if storage_id in (None, record.storage_id) and (tensor := record.reference()) is not None:
            found.append((tensor, record))
    return found


def save_and_track(
    notify: Callable[[Tensor], object],
    min_size: int,
    original: Function,
    module: nn.Module,
    destination: dict[str, object],
    prefix: str,
    keep_vars: bool,
) -> None:
    """Add a module's own entries to a `state_dict`, and pass those of large matrices to `notify`."""
    original(module, destination, prefix, keep_vars)
    if torch.compiler.is_compiling():
        return
    for name, member in _compat.own_members(module):
        if type(member) is nn.Parameter and is_large_matrix(member, min_size):
            entry = destination.get(prefix + name)
            if type(entry) is Tensor:
                notify(entry)


@contextlib.contextmanager
def tracking() -> Iterator[None]:
    """Return a context manager in which `state_dict` tracks all matrices, and the results of their `detach`."""
    with Patches() as patches:
        if _compat.SAVE_METHOD in vars(nn.Module):
            patches.wrap(nn.Module, _compat.SAVE_METHOD, functools.partial(save_and_track, track_with_detached, 0))
        yield


def entries_showing(memory: Tensor, *, may_be_untracked: bool) -> list[Tensor]:
    """Return the tensors that `state_dict` has handed out for a weight that had this memory."""

    def showing(tensors: Iterable[object]) -> dict[int, Tensor]:
        plain = [one for one in tensors if isinstance(one, Tensor) and not isinstance(one, nn.Parameter)]
        with _compat.unguarded():
            sharing = [one for one in plain if _compat.has_storage(one) and _compat.is_alias_of(one, memory)]
        return {id(one): one for one in sharing if memory_of(one).is_set_to(memory)}

    entries = showing(tensor for tensor, _ in tracked(id(memory.untyped_storage())))
    if may_be_untracked and _compat.num_users(memory) > 1 + len(entries):
        # Nothing tracks a `state_dict` from before the model was wrapped. But PyTorch marks the dict and its keys.
        for state in live_instances(dict):
            is_marked = type(state) is OrderedDict and _compat.METADATA in vars(state)
            items = [(key, value) for key, value in list(dict.items(state)) if issubclass(type(value), Tensor)]
            if found := [value for key, value in items if is_marked or (type(key) is str and key.endswith(".weight"))]:
                entries |= showing(found)
    return list(entries.values())


def swap_untracked(original: Function, /, *args: object, **kwargs: object) -> object:
    """Call `swap_tensors`, which rejects a tensor that has a weak reference."""
    for one in (*args, *kwargs.values()):
        _records.pop(id(one), None)
    return original(*args, **kwargs)


SWAP_TENSORS.around = swap_untracked

_is_metadata_only = ContextVar("is_metadata_only", default=False)


@contextlib.contextmanager
def metadata_only() -> Iterator[None]:
    """Temporarily switch off each `SaveGuard`, for callers that need only the keys and shapes of a `state_dict`."""
    token = _is_metadata_only.set(True)
    try:
        yield
    finally:
        _is_metadata_only.reset(token)


class SaveGuard:
    """A `state_dict` pre-hook that raises while `is_unusable`. It also stops pickling and copying of the module."""

    def __init__(self, is_unusable: Callable[[], bool], error: Callable[[], Exception]) -> None:
        self._is_unusable = is_unusable
        self._error = error

    def __call__(self, *_: object) -> None:
        """Raise if the values cannot be saved now."""
        if not _is_metadata_only.get() and self._is_unusable():
            raise self._error()

    def __reduce__(self) -> tuple[object, ...]:
        self()
        # In the copy, this hook becomes `partial(slice)`: a harmless callable that unpickles without gradquorum.
        return functools.partial, (slice,)
