"""The tensor subclasses that intercept every access, so that user code never sees an out-of-date row.

While a table's updates are deferred, its weight and Adam's two moments are `Watched` tensors.
"""

from __future__ import annotations

import copy
import operator
import traceback
from collections import OrderedDict
from collections.abc import Callable, Sequence
from typing import Any, Self, SupportsIndex, cast

import torch
from torch import Tensor
from torch.multiprocessing.reductions import reduce_tensor
from torch.nn.functional import embedding, embedding_bag

from gradquorum.core.system.reducers import register_reducer
from gradquorum.torch import _compat
from gradquorum.torch.kernels.choice import kernels_for, kernels_on
from gradquorum.torch.kernels.interface import AbstractKernels
from gradquorum.torch.weights.addresses import ADDRESSES, STORAGES, give_out
from gradquorum.torch.weights.base import (
    NEED_NO_VALUES,
    READ_MEMORY,
    TransparentTensorMeta,
    find,
    memory_of,
    name_of,
    replaced,
    written_by,
)
from gradquorum.torch.weights.sparsified.deferred import DeferredUpdates, is_weight_of
from gradquorum.torch.weights.sparsified.reads import LOOKUP_COST, OPERATION_COST
from gradquorum.torch.weights.sparsified.row_lookups import LOOKUPS, written_ids
from gradquorum.torch.weights.state_dicts import track, tracked
from gradquorum.torch.weights.swapping import become

_NEED_NO_FLUSH = NEED_NO_VALUES | {"stride", "storage_offset", "is_pinned", "is_neg", "is_conj", "new_empty_strided"}
"""The functions that use only a tensor's metadata."""
_MAY_DO_NOTHING = frozenset({"to", "cpu", "cuda", "float", "double", "type", "type_as", "contiguous"})
"""Conversions that are often no-ops. They flush only if they reach `__torch_dispatch__`."""


class Attributes(dict[str, object]):
    """The `__dict__` of a `Watched` tensor.

    The dict's items are the user's attributes, which libraries copy to other tensors. Our own attributes must not
    be copied, so they are stored in `__slots__` of the dict object instead.

    Attributes:
        deferred: the table's deferred updates.
        policy: for a weight, the `DeferralPolicy` that decides whether each step defers updates.
        _predecessor: for one of Adam's moments, the plain tensor that it was before it became an `Alias`.
        _pin: a list that each running call on the tensor holds. Whatever is added to it outlives those calls.
    """

    __slots__ = "_pin", "_predecessor", "deferred", "policy"

    _pin: list[Tensor]
    _predecessor: Tensor | None
    policy: object
    deferred: DeferredUpdates

    def __reduce__(self) -> tuple[object, ...]:
        return OrderedDict, (list(self.items()),)


def own_attribute(name: str) -> Any:
    """Return a property that is stored in a slot of `Attributes`."""
    return property(operator.attrgetter(f"__dict__.{name}"), lambda self, value: setattr(vars(self), name, value))


class Watched(Tensor):
    """Base class of the tensors whose memory may have out-of-date rows.

    An embedding lookup computes the current values of its rows, but does not store them. An assignment to rows first
    applies the deferred updates to those rows. Any other operation flushes.

    `__torch_function__` intercepts lookups before autograd sees them. It also intercepts methods such as `numpy`, which
    read memory directly. `__torch_dispatch__` intercepts code that bypasses `__torch_function__`, such as
    `torch.tensor` and TorchScript.

    Another thread may make the tensor plain at any time, which takes away this class's attributes. `__torch_function__`
    then starts the call over. The other methods that override `Tensor`'s use only functions that accept a plain tensor.

    Attributes:
        deferred: the deferred updates of the tensor's table.
    """

    deferred: DeferredUpdates = own_attribute("deferred")
    _pin: list[Tensor] = own_attribute("_pin")

    @classmethod
    def _watching(cls, memory: Tensor, requires_grad: bool, deferred: DeferredUpdates) -> Self:
        self = _compat.make_subclass(cls, memory, requires_grad)
        self.__dict__ = Attributes()
        self.deferred = deferred
        self._pin = []
        return self

    def memory(self) -> Tensor:
        """Return a plain tensor that shares this tensor's memory, without bringing any row up to date."""
        return memory_of(self)

    def readable(self) -> Tensor | None:
        """Return a plain tensor that shares this tensor's memory if all rows are up to date, otherwise None."""
        return self.memory() if self.deferred.table is None else None

    def find_kernels(self) -> AbstractKernels | None:
        """Return the kernels for this tensor, or None unless it is a matrix that they support."""
        with _compat.unguarded():
            kernels = kernels_for(self) if self.ndim == 2 and self.numel() and self.is_contiguous() else None
            return None if kernels is None or Tensor.data_ptr(self) % self.itemsize else kernels

    def read_rows(self, ids: Tensor) -> Tensor:
        """Return up-to-date copies of the given rows, `[*ids.shape, dim]`."""
        rows = self.deferred.read(ids)
        if rows is None:
            return kernels_on(ids).gather_rows(self.memory(), ids)
        return rows

    def count_read(self, cost: int, num_elements: int = 0) -> None:
        """Count a read. This is a no-op, except in the subclass for weights, `SparsifiedWeight`.

        Many reads without an optimizer step suggest that the model is being evaluated. The subclass then flushes, and
        may turn this tensor into a plain parameter.

        Args:
            cost: the read's Python overhead, `LOOKUP_COST` or `OPERATION_COST`. Costly reads cause a flush sooner.
            num_elements: the number of elements that a lookup has read.
        """

    @property
    def __cuda_array_interface__(self) -> object:
        """Describe the memory to CuPy or Numba, which may then read it at any time."""
        if not self.is_cuda or self.requires_grad:
            return memory_of(self).requires_grad_(self.requires_grad).__cuda_array_interface__  # This raises.
        memory = flushed_memory(self, "__cuda_array_interface__")
        give_out(memory, "data_ptr")
        return memory.__cuda_array_interface__

    def detach(self) -> Tensor:
        """Like `Tensor.detach`. If the caller is `Module.state_dict`, flush and return a plain tensor."""
        if torch.compiler.is_dynamo_compiling():
            return torch.detach(self)
        if _compat.is_called_for_state_dict():
            return track(flushed_memory(self, "state_dict"))
        return Tensor.detach(self)

    @classmethod
    def __torch_function__(
        cls, function: Callable[..., Any], types: Sequence[type], args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        try:
            if function is embedding and cls is not Alias and not torch.is_grad_enabled():
                # This is the fast path for evaluating a model. `current` is a cached plain tensor with up-to-date rows.
                # `is_transformed` detects tracing and `torch.func`, which must see the real weight.
                ids, weight = args
                is_usual = type(ids) is Tensor and kwargs["max_norm"] is kwargs["padding_idx"] is None
                if is_usual and (current := weight.deferred.current) is not None and not _compat.is_transformed():
                    return torch.embedding(current, ids)
            return _intercept(function, types, args, kwargs)
        except AttributeError as error:
            if not _has_become_plain(error, (*args, *kwargs.values())):
                raise
        return function(*args, **kwargs)

    @classmethod
    def __torch_dispatch__(
        cls, operator: Any, types: Sequence[type], args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        name, kwargs = name_of(operator), kwargs or {}
        if name not in _NEED_NO_FLUSH:
            for one in find(Watched, (*args, *kwargs.values())):
                flush_for_full_access(one, name)
        # Turning dispatch off would hide the operator from a tracer.
        if all(issubclass(kind, Watched) for kind in types) and not _compat.is_simulated():
            with _compat.unguarded(), _compat.undispatched():
                return operator(*args, **kwargs)
        args, kwargs = replaced(Watched, memory_of, (args, kwargs))
        return operator(*args, **kwargs)

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        """Pickle as a plain tensor, which loads with ``weights_only=True`` and without this package."""
        return as_plain(self, "pickling").__reduce_ex__(protocol)

    def __deepcopy__(self, memo: dict[int, object]) -> Tensor:
        return copy.deepcopy(as_plain(self, "deepcopy"), memo)

    def __repr__(self) -> str:
        return repr(as_plain(self, "repr"))


class Alias(Watched, metaclass=TransparentTensorMeta):
    """A weight's ``.data``, its tensor in a kept `state_dict`, or one of Adam's moments. It has no autograd history."""

    predecessor: Tensor | None = own_attribute("_predecessor")

    def __new__(cls, memory: Tensor, deferred: DeferredUpdates | None = None) -> Self:
        """Watch a plain tensor's memory."""
        self = cls._watching(memory, False, deferred or DeferredUpdates())
        self.predecessor = None
        return self

    def read_rows(self, ids: Tensor) -> Tensor:
        """Return up-to-date copies of the given rows. If this tensor is one of Adam's moments, flush first."""
        table = self.deferred.table
        if table and not is_weight_of(table, self):
            self.deferred.prepare_full_access(self, "a lookup in the optimizer's state")
        return super().read_rows(ids)


# `multiprocessing` finds its way to send a tensor by the exact class. Its default fails for a tensor on a GPU.
register_reducer(Alias, lambda alias: reduce_tensor(as_plain(alias, "pickling")))


def flushed_memory(tensor: Tensor, what: str) -> Tensor:
    """Flush, and return a plain tensor that shares a tensor's memory. `what` names the cause in the report."""
    deferred = _deferred_of(tensor)
    if deferred is None:
        return memory_of(tensor)
    # Optimizer steps defer no updates while a plain tensor shares the memory. The lock keeps another thread from
    # running a step after the flush but before the plain tensor exists.
    with deferred.lock:
        deferred.prepare_full_access(tensor, what)
        return memory_of(tensor)


def as_plain(tensor: Tensor, what: str) -> Tensor:
    """Return the equivalent plain tensor or parameter, with the user's attributes."""
    plain = flushed_memory(tensor, what).requires_grad_(tensor.requires_grad)
    if isinstance(tensor, torch.nn.Parameter):
        plain = torch.nn.Parameter(plain, tensor.requires_grad)
    vars(plain).update(vars(tensor))
    return plain


def stop_watching(tensor: Tensor, plain: Tensor, grad: Tensor | None) -> bool:
    """Swap a `Watched` tensor with its plain equivalent, and return whether that was possible."""
    if not become(tensor, plain, grad):
        return False
    # `plain` now has the old C++ tensor. Only running calls keep the pin, so the last of them to end frees that tensor.
    predecessor = cast(Watched, plain)
    pin, predecessor._pin = predecessor._pin, []  # noqa: SLF001
    pin.append(predecessor)
    return True


def flush_for_full_access(tensor: Tensor, what: str) -> None:
    """Bring all rows of a tensor up to date for the operation `what`."""
    if (deferred := _deferred_of(tensor)) is not None:
        deferred.prepare_full_access(tensor, what)


def _deferred_of(tensor: Tensor) -> DeferredUpdates | None:
    """Return the deferred updates of a `Watched` tensor, or None if another thread has just made it plain."""
    return getattr(tensor, "deferred", None)


def _has_become_plain(error: AttributeError, arguments: Sequence[object]) -> bool:
    """Return whether an argument lacked one of our attributes, because another thread had just made it plain."""
    *_, (frame, _) = traceback.walk_tb(error.__traceback__)
    if not frame.f_globals.get("__name__", "").startswith("gradquorum."):  # The program raised it, as in a hook.
        return False
    is_ours = error.name in Attributes.__slots__ or error.name in vars(Watched)
    return is_ours and any(one is error.obj for one in find(Tensor, arguments))


def _intercept(
    function: Callable[..., Tensor], types: Sequence[type], args: Sequence[Any], kwargs: dict[str, object]
) -> object:
    """Run a PyTorch function that has `Watched` arguments.

    The call may start over at any use of an attribute of `Watched`. So whatever comes before must be safe to repeat.
    """
    with _compat.unguarded():
        if function in LOOKUPS and (rows := _look_up(function, args, kwargs)) is not None:
            return rows
        name = name_of(function)
        if name in _NEED_NO_FLUSH:
            return function(*args, **kwargs)
        watched = find(Watched, (*args, *kwargs.values()))
        # Until this call ends, its pins keep the C++ tensors alive, even if another thread swaps them out.
        _pins = [one._pin for one in watched]  # noqa: SLF001
        if name == "__setitem__" and (ids := written_ids(*args)) is not None:
            args[0].deferred.use_rows(args[0], ids)
            with _compat.undispatched():
                return function(*args)
        if name in ("data", "detach") and args:
            return _alias(function, args[0])
        if name == "data=" and args[0] is args[1]:  # A no-op `Module.to` runs `weight.data = weight`.
            return None
        if name == "data=" and type(args[0]) is Alias:
            args[0].predecessor = None  # It would keep the old memory alive.
        if name in ADDRESSES or name in STORAGES:
            # Savers such as safetensors read a `state_dict` through its addresses. The compiler reads no values.
            is_for_saving = _compat.is_in_compiler() or any(one is args[0] for one, _ in tracked())
            return give_out(flushed_memory(args[0], name), name, is_for_saving=is_for_saving)
        if name not in _MAY_DO_NOTHING:
            _prepare_full_access(name, watched)
            # Autocast would miss the parts of an operation such as `einsum`. In this mode, PyTorch takes it apart
            # only after `__torch_dispatch__`.
            if torch.is_inference_mode_enabled() and written_by(name, args, kwargs) is None:
                args, kwargs = replaced(Watched, memory_of, (args, kwargs))
        if name in READ_MEMORY and isinstance(args[0], Watched):
            return function(args[0].memory().requires_grad_(args[0].requires_grad), *args[1:], **kwargs)
        if all(kind is Tensor or issubclass(kind, Watched) for kind in types):
            return function(*args, **kwargs)
        # Let the other tensor subclass handle the call, as it would with a plain parameter.
        args, kwargs = replaced(Watched, lambda one: one.view_as(one), (args, kwargs))
    return function(*args, **kwargs)


def _look_up(function: Callable[..., Tensor], args: Sequence[Any], kwargs: dict[str, object]) -> Tensor | None:
    """Run a lookup. Return None to fall back to PyTorch, which also raises its own errors for an invalid call."""
    position, look_up = LOOKUPS[function]
    if len(args) <= position or not isinstance(weight := args[position], Watched):
        return None
    weight.deferred.record_reading_thread()
    if _compat.is_transformed():  # Tracing and `torch.func` transforms would not see our kernels.
        return None
    try:
        rows = look_up(*args, **kwargs)
    except IndexError:
        return None
    except TypeError as error:
        if error.__traceback__ and error.__traceback__.tb_next:  # Otherwise the call has an argument that ours lacks.
            raise
        return None
    if rows is not None:
        num_elements = args[0].numel() * rows.shape[-1] if function is embedding_bag else rows.numel()
        weight.count_read(LOOKUP_COST, num_elements)
    return rows


def _prepare_full_access(name: str, watched: Sequence[Watched]) -> None:
    """Flush the `Watched` arguments of the function `name`."""
    for one in watched:
        flush_for_full_access(one, name)
    if watched and isinstance(watched[0], Watched):
        watched[0].count_read(OPERATION_COST)  # Call this last, because it may make the tensor a plain parameter.


def _alias(function: Callable[[Tensor], Tensor], source: Watched) -> Tensor:
    """Implement ``.data`` or ``detach()``.

    If all rows are up to date, the result is a plain tensor. That tensor raises the memory's reference count, which
    keeps optimizer steps from deferring updates. Otherwise the result is an `Alias`.

    A pool's workers and forked children always get an `Alias`. The optimizer runs in another process, so it would not
    notice their plain tensors, and would keep deferring updates.
    """
    deferred = source.deferred
    source.count_read(LOOKUP_COST)
    with _compat.undispatched():
        memory = function(source)
    if deferred.table is None and deferred.owns_table:
        return memory
    return Alias(memory, deferred)
