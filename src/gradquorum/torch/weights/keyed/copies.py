"""The rule for a kept `state_dict`: it follows the model, or using it raises.

In PyTorch, the tensors of a `state_dict` share the weights' memory. That is impossible for a keyed table, whose size
changes, and for a table that has moved to other processes. The program then holds a *copy*. A copy works until its
table changes, and then *expires*: the tensors that `state_dict` handed out, and the results of their `detach`, turn
into guards that raise when they are used. A write to a copy cannot reach the table, so the table raises instead.

A thread that was running at the change can still read an expired copy once, because it may be in the middle of a save.

In all other cases, `torch.save` writes the current values of a keyed table, as in PyTorch, if it gets all the table's
entries. For any other expired copy, it raises before it opens its file.
"""

from __future__ import annotations

import contextlib
import functools
import gc
import os
import threading
import time
import weakref
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from types import FrameType, FunctionType, ModuleType
from typing import TypeGuard, cast

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gradquorum.core.engine.checksums import checksum
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.patches import Function, ImportedFunction, Patches
from gradquorum.torch.weights.base import NEED_NO_VALUES, memory_of, name_of, replaced
from gradquorum.torch.weights.partial import RUNNING_SAVE, Outdated, PartialTensor, Reader, Save, this_thread
from gradquorum.torch.weights.sparsified.kept import is_any_thread_copying
from gradquorum.torch.weights.sparsified.watched import Alias
from gradquorum.torch.weights.state_dicts import entries_showing, track_with_detached, watch_detach
from gradquorum.torch.weights.swapping import become

_COPYING_SECONDS = 60
"""How long an expiry waits for a thread that is copying the tensor."""
_OPAQUE = Tensor, type, ModuleType, FunctionType, FrameType
"""A search for copies does not look inside these. Most are saved by name, and lead to the whole heap."""


class Copies:
    """The copies of one table that the program may still hold. This object does not keep their memory alive."""

    def __init__(self) -> None:
        self.read_state: Callable[[], Callable[[], Mapping[str, NDArray[np.generic]]] | None] = _gone
        """While a keyed table is in this process, a weak reference to the method that reads its entries."""
        self._copies: list[_Copy] = []
        self._returned: Callable[[], torch.UntypedStorage | None] = _gone
        """Returns the storage that the table got when it last came back."""

    def __bool__(self) -> bool:
        return bool(self._copies)

    def add(self, tensor: Tensor) -> None:
        """Let a tensor expire with the table."""
        copy = _Copy(tensor)
        copy.follow(tensor)
        self._copies.append(copy)

    def add_optimizer_state(self, entries: Mapping[str, Tensor], read: Reader = dict) -> None:
        """Let the entries of an optimizer's `state_dict` expire with the table. `read` returns the current ones."""

        def read_current() -> Mapping[str, Tensor]:
            return read() if self.read_state() else {}

        for key, tensor in entries.items():
            copy = _Copy(tensor, key)
            copy.read_current = read_current
            copy.is_optimizer_state = True
            copy.follow(tensor)
            self._copies.append(copy)

    @torch.inference_mode(False)  # Inference tensors have no version counter.
    def hand_out(self, key: str, array: NDArray[np.generic]) -> Tensor:
        """Return a new array as the entry `key` of a `state_dict`."""
        view = array.view()
        tensor = torch.from_numpy(view)
        copy = _Copy(tensor, key)
        copy.read_current = self._read_entries
        copy.follow(tensor)
        copy.accept(array)
        copy.array = weakref.ref(view)
        # A write through `.data` or NumPy leaves no other trace once the tensor is freed.
        weakref.finalize(view, copy.compare, array).atexit = False
        self._copies.append(copy)
        return tensor

    @contextlib.contextmanager
    def leaving(self, weight: Tensor) -> Iterator[None]:
        """Return a context manager in which a placeholder replaces `weight`.

        Memory that is not from `returned` may be the program's own, as after `from_pretrained`. It is then a copy only
        for the entries of a `state_dict`.
        """
        copy = _Copy(memory_of(weight)) if weight.is_cpu and weight.numel() else None
        yield
        self.read_state = _gone
        if copy is None or (memory := copy.memory()) is None:
            return
        is_ours = copy.storage() is self._returned()
        entries = entries_showing(memory, may_be_untracked=not is_ours)
        if not is_ours:
            if not entries:
                return
            if _compat.num_users(memory) > 1 + len(entries):
                copy = _Copy(memory := _separate(memory, entries))
        for entry in entries:
            copy.follow(entry)
        copy.accept(memory.numpy())
        self._copies.append(copy)

    def returned(self, rows: Tensor) -> Tensor:
        """Return the memory for a table that comes back with `rows`.

        A copy's memory is reused, so the copy follows the model again. If it was edited, the table gets the edit.
        """
        for copy in self._copies:
            if not copy.is_optimizer_state and (memory := copy.memory()) is not None:
                copy.check(thoroughly=True)
                # An unchanged table is not written, because its memory may be a read-only file.
                if not copy.is_edited and not _are_equal(memory.numpy(), rows.numpy()):
                    memory.data.copy_(rows)
                for tensor in copy.tensors_on(memory):
                    track_with_detached(tensor)
                self._copies.remove(copy)
                rows = memory
                break
        self._returned = weakref.ref(rows.untyped_storage())
        return rows

    def check_unwritten(self, name: str, *, thoroughly: bool = False) -> None:
        """Raise once if the program has written to a copy.

        With `thoroughly`, read the copies, to find writes through ``.data`` and NumPy too.
        """
        if not self._copies:
            return
        for copy in self._copies:
            copy.check(thoroughly=thoroughly)
        written = [copy for copy in self._copies if copy.is_written]
        self._copies = [copy for copy in self._copies if copy.storage() is not None]
        for copy in written:
            copy.is_written = False
        if written:
            raise InvalidArgumentError(
                f"a tensor in the state_dict of {name} was modified, but it is a copy, so the table has not "
                "changed. To change the table, pass that state_dict to load_state_dict, or use assign on a keyed "
                "table. To change only the state_dict, clone its tensors first"
            )

    def expire(
        self, name: str, loaded: Mapping[str, NDArray[np.generic]] | None = None, *, is_edit: bool = False
    ) -> None:
        """Make the copies raise when they are used, because the table has changed.

        If the table has just `loaded` a state, the copies that equal this state stay valid.
        An optimizer's copies outlast a load, and an edit of some rows, because its step count has not changed.
        """
        Outdated.num_changes += 1
        if not self._copies:
            return
        remaining, expiring = [], []
        for copy in self._copies:
            if copy.is_optimizer_state and (is_edit or loaded is not None):
                remaining.append(copy)
                continue
            memory = copy.memory()
            if loaded is None:
                copy.check(thoroughly=True)
                if copy.is_written:  # The next use of the table reports the write.
                    remaining.append(copy)
            elif memory is not None and copy.key in loaded and _are_equal(memory.numpy(), loaded[copy.key]):
                copy.accept(memory.numpy())
                remaining.append(copy)
                continue
            if memory is not None:
                expiring.append((copy, memory))
            copy.storage = _gone
        self._copies = remaining
        for copy, memory in expiring:
            copy.expire(memory, outdated(name))

    def _read_entries(self) -> dict[str, Tensor]:
        read = self.read_state()
        return {key: torch.from_numpy(array) for key, array in read().items()} if read else {}


def outdated(name: str) -> str:
    """Describe an expired copy of a table, and the remedy."""
    return (
        f"an outdated copy of {name}, which has changed since the copy was taken, for example by state_dict(); call "
        "state_dict() again for the current values. To keep the earlier values, pass the state_dict to copy.deepcopy "
        "as soon as you take it"
    )


class _Copy:
    """What we know of one copy's memory.

    Attributes:
        key: the copy's key in a keyed table's `state_dict`.
        tensors: weak references to the tensors that were handed out, or detached from those.
        read_current: returns the current values of this entry and of those that belong with it, if that is possible.
        is_optimizer_state: whether the copy is from an optimizer's `state_dict`.
        storage: returns the storage, while any tensor uses it and it has not expired.
        array: returns the NumPy array that owns the memory, if there is one.
        is_edited: whether the program has changed the values.
        is_written: whether it has done so since the last error that told it.
    """

    @torch.inference_mode(False)
    def __init__(self, tensor: Tensor, key: str = "") -> None:
        self.key = key
        self.tensors: list[weakref.ref[Tensor]] = []
        self.read_current: Reader | None = None
        self.is_optimizer_state = False
        self.storage: Callable[[], torch.UntypedStorage | None] = weakref.ref(tensor.untyped_storage())
        self.array: Callable[[], object] = _gone
        self.is_edited = self.is_written = False
        self._geometry = tensor.storage_offset(), tensor.shape, tensor.stride()
        self._counter = torch.empty(0, dtype=tensor.dtype, device="cpu")
        """An empty tensor that shares the copy's version counter, which every in-place operation increments."""
        if not tensor.is_inference():
            self._counter, empty = tensor.detach(), self._counter
            self._counter.data = empty
        self._version = 0
        self._checksum: int | None = None
        """The checksum of the known values, or None if writes do not matter."""

    @torch.inference_mode(False)
    def memory(self) -> Tensor | None:
        """Return a new tensor with the copy's memory and version counter, or None if the memory is gone."""
        if (storage := self.storage()) is None:
            return None
        memory = self._counter.detach()
        memory.data = torch.empty(0, dtype=memory.dtype, device="cpu").set_(storage, *self._geometry)
        return memory

    def follow(self, tensor: Tensor) -> None:
        """Let a tensor expire with this copy, and also the results of its `detach`."""
        _check_saves()
        _followed[id(tensor)] = tensor
        self.tensors = [*(one for one in self.tensors if one() is not None), weakref.ref(tensor)]
        watch_detach(tensor, self.follow)

    def tensors_on(self, memory: Tensor) -> Iterator[Tensor]:
        """Yield the tensors that were handed out, and still use the copy's memory."""
        for reference in self.tensors:
            tensor = reference()
            if tensor is None or type(tensor) not in (Tensor, Alias) or tensor.requires_grad:
                continue
            if _compat.is_alias_of(memory_of(tensor), memory):
                yield tensor

    def expire(self, memory: Tensor, what: str) -> None:
        """Make the tensors that were handed out raise. `what` describes them and the remedy."""
        trainer = threading.current_thread()
        others = weakref.WeakSet(set(threading.enumerate()) - {trainer})
        for tensor in list(self.tensors_on(memory)):
            make_guard(tensor, what, Outdated(memory_of(tensor), trainer, others, self.key, self.read_current))

    def accept(self, values: NDArray[np.generic]) -> None:
        """Record the copy's current values."""
        self._version, self._checksum = self._read_version(), checksum(values)
        self.is_edited = self.is_written = False

    def check(self, *, thoroughly: bool) -> None:
        """Update `is_written`."""
        if self._checksum is None:
            return
        version = self._read_version()
        if thoroughly or version != self._version:
            _owner = self.array()  # A queue's thread may move the tensor to shared memory, and free this meanwhile.
            if (memory := self.memory()) is not None:
                self.compare(memory.numpy())
            elif version != self._version and not self.key:  # `hand_out` has a finalizer for this case.
                self.is_written = True
            self._version = version

    def compare(self, values: NDArray[np.generic]) -> None:
        """Update `is_written`, given the copy's current values."""
        known, self._checksum = self._checksum, checksum(values)
        if known != self._checksum:
            self.is_edited = self.is_written = True

    def _read_version(self) -> int:
        return _compat.version_of(self._counter)


def _gone() -> None:
    return None


def _are_equal(array: NDArray[np.generic], other: NDArray[np.generic]) -> bool:
    """Return whether two arrays have the same bytes, without a temporary array of their size."""
    if array.shape != other.shape:
        return False
    return checksum(np.ascontiguousarray(array)) == checksum(np.ascontiguousarray(other, array.dtype))


@torch.inference_mode(False)
def _separate(memory: Tensor, entries: Sequence[Tensor]) -> Tensor:
    """Move `entries` to a clone of `memory` with its own version counter, and return that clone."""
    storage = memory.untyped_storage().clone()
    clone = memory.new_empty(0).set_(storage, memory.storage_offset(), memory.shape, memory.stride())
    for entry in entries:
        old, new = memory_of(entry), clone.detach()
        new.data = old.new_empty(0).set_(storage, old.storage_offset(), old.shape, old.stride())
        _wait_for_copiers(entry)
        if become(entry, new, None):
            old = new
        else:
            entry.data = new
        weakref.finalize(entry, id, old).atexit = False  # Another thread may still be reading the old memory.
    return clone


def _wait_for_copiers(tensor: Tensor) -> None:
    """Wait until no thread is in the middle of copying or pickling a tensor, because a swap would make that fail."""
    deadline = time.monotonic() + _COPYING_SECONDS
    while is_any_thread_copying(tensor) and time.monotonic() < deadline:
        time.sleep(0.001)


@torch.inference_mode(False)
def make_guard(tensor: Tensor, what: str, outdated: Outdated | None = None) -> None:
    """Make any use of a tensor's values raise, except as `outdated` allows. `what` describes it and the remedy."""
    if is_expired(tensor):
        return
    guard = PartialTensor(memory_of(tensor), None, what)
    guard.outdated = outdated
    _wait_for_copiers(tensor)
    if become(tensor, guard, None):
        # The swap has given `guard` the old memory. A NumPy array or another thread may still be reading it.
        vars(tensor)["_predecessor"] = guard
    else:
        vars(tensor).update(what=what, outdated=guard.outdated)
        tensor.__class__ = _HeldCopy


class _HeldCopy(Tensor):
    """An expired copy that could not become a `PartialTensor`, because a profiler holds it."""

    what: str
    outdated: Outdated | None

    @classmethod
    def __torch_function__(
        cls,
        function: Callable[..., object],
        types: object,
        args: Sequence[object] = (),
        kwargs: dict[str, object] | None = None,
    ) -> object:
        name, kwargs = name_of(function), kwargs or {}
        if name in NEED_NO_VALUES:
            with _compat.unguarded():
                return function(*args, **kwargs)

        def read(copy: _HeldCopy) -> Tensor:
            if copy.outdated and (values := copy.outdated.read()) is not None:
                return values
            raise InvalidArgumentError(f"{name}: expected an ordinary tensor, got {copy.what}")

        return function(*replaced(cls, read, args), **replaced(cls, read, kwargs))


_followed = weakref.WeakValueDictionary[int, Tensor]()
"""The copies that are alive, by `id`. Without any, a save need not search for them."""


@functools.cache
def _check_saves() -> None:
    """Patch `torch.save` for good, because an expired copy can outlive its table."""
    Patches().intercept(ImportedFunction(torch.save), _save)


def _save(original: Function, /, obj: object, f: object, *args: object, **kwargs: object) -> object:
    """Save the right values for expired copies, or raise before `torch.save` empties an earlier checkpoint."""
    if not _followed:
        return original(obj, f, *args, **kwargs)
    save, containers = Save(Outdated.num_changes, {}), _containers_in(obj)
    token = RUNNING_SAVE.set(save)
    try:
        tensors = [one for items in containers for one in items]
        for one in tensors:
            if type(one) is Tensor and "detach" in vars(one):  # This may be a copy that has yet to expire.
                this_thread.read_at[one.untyped_storage()] = save.num_changes
        expired = [one for one in tensors if is_expired(one)]
        if not all(map(_can_read, expired)):
            for items in containers:
                copies = [one.outdated for one in items if is_expired(one) and one.outdated]
                save.current.update(_current_values(copies, items))
        if not all(map(_can_read, expired)):
            # Only pickling shows whether an object really saves the copy that it holds. If it does, this raises.
            with open(os.devnull, "wb") as nowhere:
                original(obj, nowhere, *args, **kwargs)
        return original(obj, f, *args, **kwargs)
    finally:
        RUNNING_SAVE.reset(token)


def _can_read(copy: PartialTensor | _HeldCopy) -> bool:
    return copy.outdated is not None and copy.outdated.read() is not None


def _containers_in(saved: object) -> list[list[Tensor]]:
    """Return the tensors that an object refers to, grouped by the dict, list or other object that holds them."""
    containers, holders, seen = [], [[saved]], set[int]()
    for items in holders:  # The list grows as we iterate.
        if tensors := [one for one in items if issubclass(type(one), Tensor)]:
            containers.append(cast(list[Tensor], tensors))
        for item in items:
            if id(item) not in seen and not issubclass(type(item), _OPAQUE):
                seen.add(id(item))
                holders.append(list(filter(gc.is_tracked, gc.get_referents(item))))
    return containers


def _current_values(copies: Sequence[Outdated], neighbors: Sequence[Tensor]) -> dict[Outdated, Tensor]:
    """Return current values for the copies of each table whose other entries are among their current `neighbors`.

    Otherwise a missing entry may be in the file with its old values, and the ids would not match the rows.
    """
    plain = [one for one in neighbors if type(one) is Tensor and one.is_cpu and one.layout is torch.strided]
    current: dict[Outdated, Tensor] = {}
    for read in {copy.read_current for copy in copies if copy.read_current}:
        own, values = [copy for copy in copies if copy.read_current == read], read()
        counts = Counter(copy.key for copy in own)
        most = max(counts.values())  # Tied tables repeat each key.
        lacking = [value for key, value in values.items() if counts[key] < most]
        if counts.keys() <= values.keys() and all(any(map(value.equal, plain)) for value in lacking):
            current |= {copy: values[copy.key] for copy in own}
    return current


def is_expired(thing: object) -> TypeGuard[PartialTensor | _HeldCopy]:
    """Return whether an object is a copy that has expired."""
    return type(thing) is _HeldCopy or (type(thing) is PartialTensor and thing.source is None)
