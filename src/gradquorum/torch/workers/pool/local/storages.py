"""Moves a model's tensor storages into and out of shared memory, so that the workers of a pool can read them.

Where possible, a move frees the old memory as it copies, so that the model is not in memory twice.

Shared memory is not copy-on-write. So if the user's program forks, the child normally gets a copy of each segment, the
*snapshot*. If copying would cost too much, the child instead *follows* the segment: its memory shows the chief's later
writes. Using the model's tensors in such a child raises an error, except in a `DataLoader` worker.
"""

from __future__ import annotations

import sys
import weakref
from collections.abc import Callable, Hashable, Iterable, Mapping
from typing import Any

import torch
from torch import Tensor, UntypedStorage

from gradquorum.core.errors import ClosedError
from gradquorum.core.system import forks, pages
from gradquorum.core.system.segments import Segment
from gradquorum.core.system.signals import HeldSignals
from gradquorum.torch import _compat
from gradquorum.torch.weights.base import memory_of
from gradquorum.torch.workers.pool.local.memory import Address, geometry_of, view_of
from gradquorum.torch.workers.pool.local.views import find_views

_SEGMENT_BYTES = 1 << 24
"""The minimum size of a shared-memory file. Small storages share one, because a process has a limit on mappings."""


class Region:
    """The shared memory for one storage. It is freed when neither this object nor any tensor refers to it."""

    def __init__(self, segment: Segment, num_bytes: int) -> None:
        self.segment = segment
        self.address = Address(segment.handle, len(segment.memory), segment.allocate(num_bytes), num_bytes)
        self._array: Callable[[], object] = lambda: None
        """A weak reference to the array behind the last `new_storage()`. The array lives as long as that storage."""
        weakref.finalize(self, segment.free, self.address.offset).atexit = False

    @property
    def is_in_use(self) -> bool:
        """Whether any tensor uses the region's memory."""
        return self._array() is not None

    def new_storage(self) -> UntypedStorage:
        """Return a new storage that uses the region's memory."""
        array = self.segment.memory[self.address.offset :][: self.address.num_bytes]
        self._array = weakref.ref(array)
        weakref.finalize(array, id, self).atexit = False  # The finalizer keeps `self` alive until the array dies.
        return torch.from_numpy(array).untyped_storage()


class SharedStorages:
    """Keeps tensors in shared memory. Each tensor remains the same object, and only its storage moves."""

    def __init__(self, find_views: Callable[[], Iterable[Tensor]]) -> None:
        """`find_views` returns candidate tensors. Those that are views of a shared tensor are moved with it."""
        self._find_views = find_views
        self._tensors: dict[Hashable, Tensor] = {}
        self._regions: dict[int, Region] = {}
        """The regions of the tensors passed to `share`, by the address of their storage in this process."""
        self._regions_by_name: dict[Hashable, Region] = {}
        """The same regions, by the name of their tensor."""
        self._adopted = weakref.WeakValueDictionary[int, Region]()
        """The regions of the tensors passed to `adopt`, by the address of their storage."""
        self._segments = weakref.WeakSet[Segment]()
        """All live segments, including those that stay alive only because the user kept a formerly shared tensor."""
        self._is_moving = False
        """Whether the last `share` had to move a storage."""
        _instances.add(self)

    def share(self, tensors: Mapping[Any, Tensor]) -> None:
        """Replace the set of shared tensors. This is cheap for tensors whose storage is already shared."""
        for segment in self._segments:
            segment.drop_snapshot()
        self._tensors = {name: one for name, one in tensors.items() if one.numel()}
        must_move = any(_address(one) not in self._regions for one in self._tensors.values())
        if must_move:
            # A program that assigns `weight.data` in every step must not pay for a search each time.
            self._move_in(searches=not self._is_moving)
        self._is_moving = must_move
        self._regions_by_name = {name: self._regions[_address(one)] for name, one in self._tensors.items()}
        if len(self._regions) > len(kept := set(self._regions_by_name.values())):
            self._regions = {address: region for address, region in self._regions.items() if region in kept}
            for segment in set(self._segments) - {region.segment for region in (*kept, *self._adopted.values())}:
                segment.close_file()

    def adopt(self, tensor: Tensor) -> Address:
        """Move one more tensor into shared memory. It stays shared until it is freed, even if `share` omits it.

        The tensor must not have any views yet, because they would not move with it.
        """
        region = self._adopted.get(_address(tensor))
        if region is None:
            num_bytes = tensor.untyped_storage().nbytes()
            region = Region(self._segment_for(pages.whole_pages(num_bytes)), num_bytes)
            _move(
                [tensor],
                region.new_storage(),
                frees=_owns_memory(tensor) and _are_only_users([tensor]),
                is_shared=False,
            )
            self._adopted[_address(tensor)] = region
        return region.address

    def addresses(self) -> dict[Any, Address]:
        """Return the shared address of each non-empty tensor's storage, by name."""
        return {name: region.address for name, region in self._regions_by_name.items()}

    def find(self, tensor: Tensor) -> Address | None:
        """Return the shared address of a tensor's storage, or None if the storage is not shared."""
        if region := self._regions.get(_address(tensor)):
            return region.address
        return None

    def is_following(self, tensor: Tensor) -> bool:
        """Return whether this process is a forked child in which the tensor shows the chief's live values."""
        region = self._regions.get(_address(tensor))
        return region is not None and region.segment.is_following

    def close(self) -> None:
        """Move all tensors back to private memory. Call this only when no worker needs them any more."""
        by_storage = self._tensors_by_storage()
        self._regions_by_name = {}
        for segment in self._segments:
            segment.drop_snapshot()
        with HeldSignals() as signals:
            signals.hold()
            while self._regions:
                address, region = self._regions.popitem()
                tensors = by_storage.get(address)
                if tensors and _are_only_users(tensors):
                    target = UntypedStorage(tensors[0].untyped_storage().nbytes(), device="cpu")
                    _move(tensors, target, frees=not region.segment.has_followers, is_shared=True)
                del region  # Free the region's memory now, so that the next loop does not copy it.
            # Tensors that we cannot find, for example in a `state_dict`, may still use a storage. Such a storage cannot
            # move, so replace its shared pages with private pages at the same address.
            for segment in list(self._segments):
                segment.make_private()
        self._tensors = {}

    def _move_in(self, *, searches: bool) -> None:
        """Move the storages that are not shared yet into shared memory.

        If a tensor has a new storage, as after ``weight.data = ...``, reuse its old region if the region is unused.
        With `searches`, views outside the model move too, so that an earlier `state_dict` keeps following the model.
        """
        names = {_address(one): name for name, one in self._tensors.items() if _address(one) not in self._regions}
        by_storage = self._tensors_by_storage()
        sizes = {address: by_storage[address][0].untyped_storage().nbytes() for address in names}
        regions: dict[int, Region] = {}
        for address, name in names.items():
            old = self._regions_by_name.get(name)
            if old and not old.is_in_use and old.address.num_bytes == sizes[address] and old not in regions.values():
                regions[address] = old
        if new := [address for address in names if address not in regions]:
            segment = self._segment_for(sum(pages.whole_pages(sizes[address]) for address in new))
            regions.update({address: Region(segment, sizes[address]) for address in new})
        outside = _outside_views([by_storage[address] for address in names]) if searches else {}
        for address, region in regions.items():
            tensors = by_storage[address]
            target = region.new_storage()
            self._regions[target.data_ptr()] = region
            # If the region is reused, the program probably assigns `weight.data` in every step. It will then allocate
            # the same private memory again, so do not release those pages to the OS.
            is_new = region is not self._regions_by_name.get(names[address])
            frees = is_new and _owns_memory(tensors[0]) and _are_only_users(tensors)
            views = outside.get(address, [])
            for view in views:  # The view may be the base of a NumPy array, which still points into the old memory.
                weakref.finalize(view, id, memory_of(view).untyped_storage()).atexit = False
            _move([*tensors, *views], target, frees=frees, is_shared=False)

    def _segment_for(self, num_bytes: int) -> Segment:
        """Return a segment with `num_bytes` free, and create one if necessary."""
        for segment in self._segments:
            if segment.num_free >= num_bytes:
                return segment
        segment = Segment(max(num_bytes, _SEGMENT_BYTES))
        self._segments.add(segment)
        return segment

    def _tensors_by_storage(self) -> dict[int, list[Tensor]]:
        """Group `_tensors` and their views by storage address, without duplicates."""
        by_storage: dict[int, list[Tensor]] = {}
        for tensor in {id(one): one for one in (*self._tensors.values(), *self._find_views())}.values():
            by_storage.setdefault(_address(tensor), []).append(tensor)
        return by_storage

    def after_fork(self) -> None:
        """In a forked child that has no snapshot, make any use of the shared tensors raise an error.

        Otherwise, their values would silently change as the chief trains. `DataLoader` workers are exempt, and see the
        changes.
        """
        for tensor in self._tensors.values():
            if self.is_following(tensor) and not forks.is_loader_worker():
                tensor.__class__ = LostWeight
        self._tensors = {}


def _address(tensor: Tensor) -> int:
    # Bypass `__torch_function__`, or our tables would treat this as a read and apply all deferred updates.
    with _compat.unguarded():
        return tensor.untyped_storage().data_ptr()


def _outside_views(groups: list[list[Tensor]]) -> dict[int, list[Tensor]]:
    """Given the known tensors of each storage, return the program's other views of them, by the storage's address."""
    known = {id(one): one for tensors in groups if not _are_only_users(tensors) for one in tensors}
    views: dict[int, list[Tensor]] = {}
    for view in find_views(list(known.values())) if known else ():
        if id(view) not in known:
            views.setdefault(_address(view), []).append(view)
    return views


def _owns_memory(tensor: Tensor) -> bool:
    """Return whether PyTorch allocated a tensor's memory, as opposed to a NumPy array, a file or a device."""
    try:
        return not tensor.is_shared() and not tensor.is_pinned() and _compat.is_allocated_by_pytorch(tensor.detach())
    except ImportError:
        return False


def _are_only_users(tensors: list[Tensor]) -> bool:
    """Return whether only these tensors can read their storage. Return False if PyTorch cannot tell."""

    def count_references(tensor: Tensor) -> int:
        with _compat.unguarded():
            return _compat.num_users(tensor) + sys.getrefcount(tensor.untyped_storage())

    try:
        return count_references(tensors[0]) == count_references(torch.empty(1, device="cpu")) + len(tensors) - 1
    except ImportError:
        return False


def _move(tensors: list[Tensor], target: UntypedStorage, *, frees: bool, is_shared: bool) -> None:
    """Move tensors to the storage `target`. With `frees`, release each chunk of the old storage once it is copied.

    `is_shared` says whether the old storage is in shared memory.
    """
    old, new = (
        view_of(one, torch.uint8, 0, (target.nbytes(),), (1,)) for one in (tensors[0].untyped_storage(), target)
    )
    with HeldSignals() as signals:
        if frees:
            signals.hold()
            for source, destination in zip(old.split(pages.PIECE_BYTES), new.split(pages.PIECE_BYTES), strict=True):
                destination.copy_(source)
                pages.discard(source.data_ptr(), len(source), is_shared=is_shared)
        else:
            new.copy_(old)
        for tensor in tensors:
            tensor.data = view_of(target, *geometry_of(tensor))


class LostWeight(torch.nn.Parameter):
    """A shared tensor in a forked child that could not get its own copy. Only metadata such as its shape works."""

    _HARMLESS = "shape", "dtype", "device", "ndim", "requires_grad", "size", "dim", "numel", "__len__", "__hash__"

    @classmethod
    def __torch_function__(cls, func: Any, types: object, args: Any = (), kwargs: Any = None) -> Any:
        name = func.__name__
        if name == "__get__":
            name = func.__self__.__name__
        if name not in cls._HARMLESS:
            raise ClosedError(
                f"{name}: this forked child has no copy of the pool's parameter, because there was not enough "
                "memory; fork after the pool has closed, or read the parameter in the parent"
            )
        with _compat.unguarded():
            return func(*args, **(kwargs or {}))


_instances = weakref.WeakSet[SharedStorages]()


def _after_fork() -> None:
    for storages in _instances:
        with _compat.unguarded():
            storages.after_fork()


forks.at_fork(after_in_child=_after_fork)  # This runs after the hook of `segments.py`, which sets `is_following`.
