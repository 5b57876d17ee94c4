"""Reducers with which `Packer` pickles tensors and modules. They follow the protocol of `Pickler.reducer_override`."""

from __future__ import annotations

import copyreg
import weakref
from pickle import PickleBuffer
from typing import Any

import torch
from torch.nn.utils.parametrize import is_parametrized

from gradquorum.core.inputs.frameworks import with_memory
from gradquorum.pool.mirror.anatomy import SCALARS
from gradquorum.pool.pickling import Reducer, copy_by_pickle, set_attributes
from gradquorum.pool.unsent import Unsent
from gradquorum.torch import _compat
from gradquorum.torch.weights.keyed.copies import is_expired
from gradquorum.torch.weights.partial import PartialTensor
from gradquorum.torch.weights.sparsified.watched import as_plain
from gradquorum.torch.weights.sparsified.weight import SparsifiedWeight
from gradquorum.torch.workers.pool.compiled import load_script, reduce_compiled

_NUMPY_DTYPES = frozenset({torch.float32, torch.float64, torch.int64, torch.int32, torch.uint8, torch.bool})
"""The common batch dtypes, which convert to NumPy in a single call."""


def by_value(thing: Any) -> Any:
    """Pickle a tensor's elements, without the rest of its storage, its autograd graph or its `.grad`."""
    if not isinstance(thing, torch.Tensor):
        return NotImplemented
    if (
        type(thing) in (torch.Tensor, torch.nn.Parameter)
        and thing.is_cpu
        and not (thing.is_quantized or thing.is_nested)
    ):
        if thing.is_sparse:
            return _sparse, (thing._indices(), thing._values(), tuple(thing.shape), thing.is_coalesced())
        if thing.layout is torch.strided:
            return _dense, (PickleBuffer(bytes_of(thing)), thing.dtype, tuple(thing.shape))
    if thing.requires_grad:
        return thing.detach().__reduce_ex__(5)
    if is_expired(thing):  # The worker gets a guard too, so a `state_dict` that is only kept does not stop the pool.
        return _new_guard, (tuple(thing.shape), thing.dtype, thing.what)
    return NotImplemented


def _new_guard(shape: tuple[int, ...], dtype: torch.dtype, what: str) -> PartialTensor:
    return PartialTensor(torch.empty((), dtype=dtype, device="cpu").expand(shape), None, what)


def cloned(thing: object, what: str, reduce: Reducer) -> object:
    """Like `copy_by_pickle`, but faster for plain containers of scalars and plain tensors."""
    if type(thing) in SCALARS:
        return thing
    if type(thing) is torch.Tensor and thing.layout is torch.strided and not thing.requires_grad:
        return with_memory(thing).clone(memory_format=torch.contiguous_format)
    if type(thing) is tuple or type(thing) is list:
        return type(thing)([cloned(item, what, reduce) for item in thing])
    if type(thing) is dict:
        return {key: cloned(item, what, reduce) for key, item in thing.items()}
    return copy_by_pickle(thing, what, reduce)


def bytes_of(tensor: Any) -> Any:
    """Return a dense tensor's elements as a NumPy vector of bytes, without a copy if it is contiguous."""
    if type(tensor) is torch.Tensor and tensor.dtype in _NUMPY_DTYPES and tensor.is_contiguous():
        return with_memory(tensor).numpy(force=True).ravel().view("B")
    flat = tensor.detach().resolve_conj().resolve_neg().contiguous()
    return flat.as_strided((flat.numel(),), (1,)).view(torch.uint8).numpy()


def _dense(content: Any, dtype: Any, shape: tuple[int, ...]) -> Any:
    # Copy into aligned memory, because the rounding of a matrix product can depend on alignment.
    tensor = torch.empty(shape, dtype=dtype, device="cpu")
    if len(content):
        bytes_of(tensor).data[:] = content
    return tensor


def _sparse(indices: Any, values: Any, shape: tuple[int, ...], is_coalesced: bool) -> Any:
    return torch.sparse_coo_tensor(indices, values, shape, is_coalesced=is_coalesced, check_invariants=False)


def as_state(thing: Any) -> Any:
    """Pickle a model's state, or what the loss function captures. Autograd graphs cannot span processes."""
    if isinstance(thing, torch.Tensor) and thing.requires_grad:
        return Unsent, (f"a tensor of shape {list(thing.shape)} requires grad. Detach it, or compute it in loss_of",)
    if type(thing) is weakref.ref:  # Recurrent layers hold weak references to their weights.
        return _reference, (thing(),)
    return as_input(thing)


def _reference(target: Any) -> Any:
    """Return a weak reference to `target`, or a dead reference if `target` is None."""
    return weakref.ref(set() if target is None else target)


def as_input(thing: Any) -> Any:
    """Pickle a batch. Reject tensors that require a gradient."""
    if isinstance(thing, torch.Tensor) and thing.requires_grad:
        raise ValueError("a tensor requires grad, but a pool trains only the model's parameters, so detach it")
    if type(thing) is torch.Tensor:
        return by_value(thing)
    # Bypass a parametrized module's `__getstate__`, which raises. PyTorch generates the module's class at run time, so
    # `Packer` pickles that class by value.
    if isinstance(thing, torch.nn.Module) and is_parametrized(thing):
        return copyreg.__newobj__, (type(thing),), vars(thing), None, None, set_attributes  # type: ignore[attr-defined]
    # Default unpickling would trace a `GraphModule` again, which may change its code. Send its `forward` instead.
    if type(thing).__base__ is torch.fx.GraphModule:
        attributes = {name: value for name, value in vars(thing).items() if name != _compat.GRAPH_ATTRIBUTE}
        return _module_with, (type(thing).forward,), attributes, None, None, set_attributes
    if (reduced := reduce_compiled(thing)) is not NotImplemented:
        return reduced
    return by_value(thing)


def _module_with(forward: Any) -> Any:
    return type("GraphModule", (torch.nn.Module,), {"forward": forward})()


def as_variable(thing: object) -> Any:
    """Pickle a global variable of the user's code.

    This reducer never sees the model's layers and parameters. Both processes have them, so they are sent by reference.
    """
    # Omit the optimizer's state. It is as large as the model, and on Ray it may not even be in this process.
    if isinstance(thing, torch.optim.Optimizer):
        settings = {"defaults": thing.defaults, "param_groups": thing.param_groups}
        return object.__new__, (type(thing),), settings, None, None, set_attributes
    # Allow parameters outside the pool's model, as in a teacher model. The worker rejects a loss that trains them.
    if type(thing) is torch.nn.Parameter:
        return reduce_parameter(thing)
    if isinstance(thing, _compat.SCRIPTED_MODULE):
        return load_script, (thing.save_to_buffer(),)
    return as_state(thing)


def reduce_parameter(parameter: torch.Tensor) -> tuple[Any, ...]:
    """Pickle a parameter with its class and attributes, but without its hooks or its `.grad`."""
    # A `SparsifiedWeight` defers the updates of unused rows. A pool on Ray cannot defer updates, so send a plain,
    # up-to-date parameter instead. A pool on one machine pickles its sparsified weights with a different reducer.
    if type(parameter) is SparsifiedWeight:
        parameter = as_plain(parameter, "a pool on Ray")
    arguments = type(parameter), parameter.detach().as_subclass(torch.Tensor), parameter.requires_grad
    return _parameter, arguments, vars(parameter) or None, None, None, set_attributes


def _parameter(kind: type[torch.Tensor], data: torch.Tensor, requires_grad: bool) -> torch.Tensor:
    return _compat.make_subclass(kind, data, requires_grad)
