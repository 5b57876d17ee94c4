"""The chief's side of shared memory: it moves the storages of any tensors in and out, without a second copy."""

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
from gradquorum.torch.pool.local.memory import Address, geometry_of, view_of

_SEGMENT_BYTES = 1 << 24
"""The least size of a segment. Small storages that come one by one share it, as a process has only so many mappings."""


class Region:
    """The chief's memory for one storage. It is given back to the system when neither this nor any tensor needs it."""

    def __init__(self, segment: Segment, num_bytes: int) -> None:
        self.segment = segment
        self.address = Address(segment.handle, len(segment.memory), segment.allocate(num_bytes), num_bytes)
        self._lease: Callable[[], object] = lambda: None
        weakref.finalize(self, segment.free, self.address.offset).atexit = False

    @property
    def is_in_use(self) -> bool:
        """Whether any tensor has its memory."""
        return self._lease() is not None

    def lend(self) -> UntypedStorage:
        """Return a storage on its memory."""
        lease = self.segment.memory[self.address.offset :][: self.address.num_bytes]
        self._lease = weakref.ref(lease)
        weakref.finalize(lease, id, self).atexit = False  # This keeps the region as long as the storage lives.
        return torch.from_numpy(lease).untyped_storage()


class SharedStorages:
    """Keeps the storages of some named tensors in shared memory. The tensors stay the same objects."""

    def __init__(self, find_views: Callable[[], Iterable[Tensor]]) -> None:
        """`find_views` returns further tensors. Those that share a storage with a named one move with it."""
        self._find_views = find_views
        self._tensors: dict[Hashable, Tensor] = {}
        self._regions: dict[int, Region] = {}
        """Those of the tensors, by the address of their storage in this process."""
        self._homes: dict[Hashable, Region] = {}
        """The same, by name."""
        self._adopted = weakref.WeakValueDictionary[int, Region]()
        """The regions that `adopt` has filled, by the address of their storage."""
        self._segments = weakref.WeakSet[Segment]()
        """All that are alive, also those that only the user's old tensors keep."""
        _instances.add(self)

    def share(self, tensors: Mapping[Any, Tensor]) -> None:
        """Make these the shared tensors. That costs little for those whose storage is shared already."""
        for segment in self._segments:
            segment.drop_snapshot()
        self._tensors = {name: one for name, one in tensors.items() if one.numel()}
        if any(_address(one) not in self._regions for one in self._tensors.values()):
            self._move_in()
        self._homes = {name: self._regions[_address(one)] for name, one in self._tensors.items()}
        if len(self._regions) > len(kept := set(self._homes.values())):
            self._regions = {address: region for address, region in self._regions.items() if region in kept}
            for segment in set(self._segments) - {region.segment for region in (*kept, *self._adopted.values())}:
                segment.close_file()

    def adopt(self, tensor: Tensor) -> Address:
        """Share a storage for as long as it lives, without holding it. No other tensor may have it yet."""
        region = self._adopted.get(_address(tensor))
        if region is None:
            num_bytes = tensor.untyped_storage().nbytes()
            region = Region(self._segment_for(pages.whole_pages(num_bytes)), num_bytes)
            _move([tensor], region.lend(), frees=_owns_memory(tensor) and _are_only_users([tensor]), is_shared=False)
            self._adopted[_address(tensor)] = region
        return region.address

    def addresses(self) -> dict[Any, Address]:
        """Return where workers find the storage of each tensor that has elements, by name."""
        return {name: region.address for name, region in self._homes.items()}

    def find(self, tensor: Tensor) -> Address | None:
        """Return where workers find the storage of any tensor; None if it is not shared."""
        if region := self._regions.get(_address(tensor)):
            return region.address
        return None

    def is_following(self, tensor: Tensor) -> bool:
        """Tell whether this is a forked child in which a tensor has the chief's live values."""
        region = self._regions.get(_address(tensor))
        return region is not None and region.segment.is_following

    def close(self) -> None:
        """Give all tensors ordinary memory again. No worker may need them any more."""
        sharers = self._sharers()
        self._homes = {}
        for segment in self._segments:
            segment.drop_snapshot()
        with HeldSignals() as signals:
            signals.hold()
            while self._regions:
                address, region = self._regions.popitem()
                tensors = sharers.get(address)
                if tensors and _are_only_users(tensors):
                    target = UntypedStorage(tensors[0].untyped_storage().nbytes(), device="cpu")
                    _move(tensors, target, frees=not region.segment.has_followers, is_shared=True)
                del region  # This frees its extent, which would else be copied below.
            # The other storages have users that we do not know, such as a `state_dict`, so they keep their addresses.
            for segment in list(self._segments):
                segment.make_private()
        self._tensors = {}

    def _move_in(self) -> None:
        """Move the storages that are new, as after ``weight.data = ...``: each to its old region, if that is free."""
        names = {_address(one): name for name, one in self._tensors.items() if _address(one) not in self._regions}
        sharers = self._sharers()
        sizes = {address: sharers[address][0].untyped_storage().nbytes() for address in names}
        regions: dict[int, Region] = {}
        for address, name in names.items():
            old = self._homes.get(name)
            if old and not old.is_in_use and old.address.num_bytes == sizes[address] and old not in regions.values():
                regions[address] = old
        if new := [address for address in names if address not in regions]:
            segment = self._segment_for(sum(pages.whole_pages(sizes[address]) for address in new))
            regions.update({address: Region(segment, sizes[address]) for address in new})
        for address, region in regions.items():
            tensors = sharers[address]
            target = region.lend()
            self._regions[target.data_ptr()] = region
            # Values that replace others in each step are left to the allocator, which uses their pages again.
            is_new = region is not self._homes.get(names[address])
            frees = is_new and _owns_memory(tensors[0]) and _are_only_users(tensors)
            _move(tensors, target, frees=frees, is_shared=False)

    def _segment_for(self, num_bytes: int) -> Segment:
        for segment in self._segments:
            if segment.num_free >= num_bytes:
                return segment
        segment = Segment(max(num_bytes, _SEGMENT_BYTES))
        self._segments.add(segment)
        return segment

    def _sharers(self) -> dict[int, list[Tensor]]:
        """Return the named tensors and the views by storage, each once."""
        sharers: dict[int, list[Tensor]] = {}
        for tensor in {id(one): one for one in (*self._tensors.values(), *self._find_views())}.values():
            sharers.setdefault(_address(tensor), []).append(tensor)
        return sharers

    def after_fork(self) -> None:
        """In a forked child, have the tensors that got no copy raise a clear error. A loader's worker reads them."""
        for tensor in self._tensors.values():
            if self.is_following(tensor) and not forks.is_loaders_worker():
                tensor.__class__ = LostWeight
        self._tensors = {}


def _address(tensor: Tensor) -> int:
    with _compat.unguarded():  # Asking for the address is no use of a sparsified table.
        return tensor.untyped_storage().data_ptr()


def _owns_memory(tensor: Tensor) -> bool:
    """Tell whether PyTorch has allocated a tensor's memory, and it is not that of an array, a file or a device."""
    try:
        return not tensor.is_shared() and not tensor.is_pinned() and _compat.is_allocated_by_pytorch(tensor.detach())
    except ImportError:
        return False


def _are_only_users(tensors: list[Tensor]) -> bool:
    """Tell whether nothing else can read the storage of these tensors. If PyTorch does not tell, something may."""

    def count_references(tensor: Tensor) -> int:
        return _compat.num_users(tensor) + sys.getrefcount(tensor.untyped_storage())

    try:
        return count_references(tensors[0]) == count_references(torch.empty(1, device="cpu")) + len(tensors) - 1
    except ImportError:
        return False


def _move(tensors: list[Tensor], target: UntypedStorage, *, frees: bool, is_shared: bool) -> None:
    """Move tensors from their storage to another. If it `frees`, each piece of the old one goes once it is copied."""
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
    """A shared tensor in a child that expects the numbers of its fork, but got no copy. It tells only its shape."""

    _HARMLESS = "shape", "dtype", "device", "ndim", "requires_grad", "size", "dim", "numel", "__len__", "__hash__"

    @classmethod
    def __torch_function__(cls, func: Any, types: object, args: Any = (), kwargs: Any = None) -> Any:
        name = func.__name__
        if name == "__get__":
            name = func.__self__.__name__
        if name not in cls._HARMLESS:
            raise ClosedError(
                f"{name}: expected a parameter of this process, got one of a pool in a forked child that has no copy "
                "of it, because memory was short; fork after the pool has closed, or read it in the parent"
            )
        with _compat.unguarded():
            return func(*args, **(kwargs or {}))


_instances = weakref.WeakSet[SharedStorages]()


def _after_fork() -> None:
    for storages in _instances:
        with _compat.unguarded():
            storages.after_fork()


forks.at_fork(after_in_child=_after_fork)  # It runs after the hook of `segments`, which was registered first.
