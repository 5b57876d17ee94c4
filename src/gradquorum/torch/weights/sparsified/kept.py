"""Lets a table defer updates while the program keeps a `state_dict`, whose tensor shares the weight's memory.

A new `state_dict` has plain tensors. One that is still alive when deferring resumes becomes an `Alias` in place, as
Adam's moments do.
"""

from __future__ import annotations

import functools
import gc
import sys
import threading
import traceback
import weakref

import torch
from torch import Tensor

from gradquorum.torch import _compat
from gradquorum.torch.weights.addresses import is_storage_kept
from gradquorum.torch.weights.base import memory_of
from gradquorum.torch.weights.sparsified.compiling import needs_plain_tables
from gradquorum.torch.weights.sparsified.deferred import DeferredUpdates, flush_if_private
from gradquorum.torch.weights.sparsified.watched import Alias, Watched, as_plain, stop_watching
from gradquorum.torch.weights.state_dicts import Record, tracked
from gradquorum.torch.weights.swapping import become

_COPIERS = Tensor.__deepcopy__.__code__, Tensor.__reduce_ex__.__code__
"""These methods check a tensor's class more than once, so the class must not change while they run."""


class KeptTensors:
    """The watched tensors from one table's `state_dict`s."""

    def __init__(self) -> None:
        self._records: weakref.WeakSet[Record] = weakref.WeakSet()

    @property
    def num_users(self) -> int:
        """How many users of the weight's storage are harmless. Each tensor counts twice, because of its predecessor."""
        return 2 * len(self._records)

    def watch(self, weight: Watched) -> None:
        """Watch the tensors that still show the whole weight. All rows must be up to date."""
        deferred, memory = weight.deferred, weight.memory()
        earlier, self._records = self._records, weakref.WeakSet()
        kept = tracked(id(memory.untyped_storage()))
        if kept and deferred.is_private and _may_watch(memory):
            for tensor, record in kept:
                if _try_watch(tensor, record, memory) and type(tensor) is Alias:
                    tensor.deferred = deferred
                    # Without this flush, a tensor that outlives its model would keep the moments' memory alive.
                    record.finalizer = weakref.ref(self, functools.partial(flush_if_private, deferred))
                    self._records.add(record)
        for record in earlier:
            # A tensor that no longer shares the weight's memory must not flush the table when it is read.
            dropped = record.reference()
            if record not in self._records and type(dropped) is Alias and dropped.deferred is deferred:
                dropped.deferred = DeferredUpdates()


def _may_watch(memory: Tensor) -> bool:
    # A kept tensor may be the input of a precompiled graph, which does not support an `Alias`.
    return not (_compat.is_shared(memory) or is_storage_kept(memory) or needs_plain_tables())


def _try_watch(tensor: Tensor, record: Record, memory: Tensor) -> bool:
    """Make a tensor an `Alias` if it shows exactly `memory`. Return whether all access through it is intercepted."""
    if not _compat.is_alias_of(memory_of(tensor), memory):
        record.predecessor = None
        return False
    if tensor.requires_grad or not memory_of(tensor).is_set_to(memory):
        return False
    if type(tensor) is Tensor:
        record.predecessor = _make_alias(tensor)
    # Another thread may have handed the predecessor to C++ code just before the swap.
    return record.predecessor is not None and _compat.num_holders(record.predecessor) == 1


@torch.inference_mode(False)
def _make_alias(tensor: Tensor) -> Tensor | None:
    """Make a plain tensor an `Alias`, and return its predecessor. Return None if the tensor is in use."""
    content = Alias(tensor)
    vars(content).update(vars(tensor))
    if _compat.num_holders(tensor) > 1 or is_any_thread_copying() or not become(tensor, content, tensor.grad):
        return None
    return content


@torch.inference_mode(False)
def unwatch_kept_tensors() -> None:
    """Make the tensors from all `state_dict`s plain again. A later step may watch them anew."""
    for tensor, record in tracked():
        if type(tensor) is Alias and tensor.is_leaf:
            with tensor.deferred.lock:
                if stop_watching(tensor, as_plain(tensor, "a kept state_dict"), tensor.grad):
                    record.predecessor = None


def is_any_thread_copying(tensor: Tensor | None = None) -> bool:
    """Return whether another thread is copying or pickling `tensor`, or any tensor, for example for a checkpoint."""
    if threading.active_count() == 1:
        return False
    collects = gc.isenabled()
    try:
        gc.disable()  # Python 3.11 can deadlock if it collects garbage while it lists the frames.
        stacks = sys._current_frames()  # noqa: SLF001, TID251
        del stacks[threading.get_ident()]  # This frame would form a cycle, which keeps the callers' tensors alive.
        copiers = [one for top in stacks.values() for one, _ in traceback.walk_stack(top) if one.f_code in _COPIERS]
        return any(tensor is None or frame.f_locals.get("self") is tensor for frame in copiers)
    finally:
        if collects:
            gc.enable()
