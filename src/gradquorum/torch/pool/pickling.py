"""How tensors and modules are pickled for a pool. Each function is a reducer of a `Packer`."""

from __future__ import annotations

import copyreg
import weakref
from pickle import PickleBuffer
from typing import Any

import torch
from torch.nn.utils.parametrize import is_parametrized

from gradquorum.torch import _compat
from gradquorum.torch.pool.captures import ForeignTensorError
from gradquorum.torch.pool.compiled import load_script, reduce_compiled
from gradquorum.torch.weights.sparsified import SparsifiedWeight

_NUMPY_DTYPES = frozenset({torch.float32, torch.float64, torch.int64, torch.int32, torch.uint8, torch.bool})
"""The usual dtypes of a batch, for which one call gives an array."""


def by_value(thing: Any) -> Any:
    """Send only a tensor's own elements, and neither its graph nor its `.grad`."""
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
    return thing.detach().__reduce_ex__(5) if thing.requires_grad else NotImplemented


def bytes_of(tensor: Any) -> Any:
    """Return a dense tensor's elements as a NumPy vector of bytes, without a copy if it is contiguous."""
    if type(tensor) is torch.Tensor and tensor.dtype in _NUMPY_DTYPES and tensor.is_contiguous():
        return tensor.numpy(force=True).ravel().view("B")
    flat = tensor.detach().resolve_conj().resolve_neg().contiguous()
    return flat.as_strided((flat.numel(),), (1,)).view(torch.uint8).numpy()


def _dense(content: Any, dtype: Any, shape: tuple[int, ...]) -> Any:
    tensor = torch.empty(shape, dtype=dtype, device="cpu")  # aligned: the bits of a product may depend on that
    if len(content):
        bytes_of(tensor).data[:] = content
    return tensor


def _sparse(indices: Any, values: Any, shape: tuple[int, ...], is_coalesced: bool) -> Any:
    return torch.sparse_coo_tensor(indices, values, shape, is_coalesced=is_coalesced, check_invariants=False)


def has_graph(thing: Any) -> bool:
    """Tell whether this is a tensor that autograd has computed."""
    return isinstance(thing, torch.Tensor) and thing.grad_fn is not None


def as_state(thing: Any) -> Any:
    """Send what a module holds. A tensor with a graph arrives as None: its gradient could not find its way back."""
    if has_graph(thing):
        return _nothing, ()
    if type(thing) is weakref.ref:  # a recurrent layer has them to its weights
        return _reference, (thing(),)
    return as_input(thing)


def set_attributes(thing: Any, attributes: dict[str, Any]) -> None:
    """Give an unpickled object its attributes, without its own `__setstate__`."""
    vars(thing).update(attributes)


def _nothing() -> None:
    return None


def _reference(target: Any) -> Any:
    """Return a weak reference; for None a dead one."""
    return weakref.ref(set() if target is None else target)


def as_input(thing: Any) -> Any:
    """Send a batch, or what `loss_of` captures. The model's own parameters have been dealt with before."""
    if isinstance(thing, torch.Tensor) and thing.requires_grad:
        raise ForeignTensorError(thing)
    if type(thing) is torch.Tensor:
        return by_value(thing)
    if isinstance(thing, torch.nn.Module) and is_parametrized(thing):  # it refuses pickle, which cannot name its class
        return copyreg.__newobj__, (type(thing),), vars(thing), None, None, set_attributes  # type: ignore[attr-defined]
    if type(thing).__base__ is torch.fx.GraphModule:  # pickle would trace its code again, which may change it
        attributes = {name: value for name, value in vars(thing).items() if name != _compat.GRAPH_ATTRIBUTE}
        return _module_with, (type(thing).forward,), attributes, None, None, set_attributes
    if (reduced := reduce_compiled(thing)) is not NotImplemented:
        return reduced
    return by_value(thing)


def _module_with(forward: Any) -> Any:
    return type("GraphModule", (torch.nn.Module,), {"forward": forward})()


def as_variable(thing: object) -> Any:
    """Send what a module of the user's holds. The model's own layers and parameters have been dealt with before."""
    if isinstance(thing, torch.optim.Optimizer):  # Its state is as large as the model, and may be on the shards.
        settings = {"defaults": thing.defaults, "param_groups": thing.param_groups}
        return object.__new__, (type(thing),), settings, None, None, set_attributes
    if type(thing) is torch.nn.Parameter:  # A teacher may have some. A worker refuses a loss that trains one.
        return reduce_parameter(thing)
    if isinstance(thing, _compat.SCRIPTED_MODULE):
        return load_script, (thing.save_to_buffer(),)
    if isinstance(thing, torch.Tensor):
        return as_input(thing)
    return as_state(thing)


def reduce_parameter(parameter: torch.Tensor) -> tuple[Any, ...]:
    """Send a parameter with its class and attributes, but without its hooks and its `.grad`."""
    if type(parameter) is SparsifiedWeight:  # A placement that lets rows wait has reduced it itself.
        parameter = parameter.as_plain("a pool on Ray")
    arguments = type(parameter), parameter.detach().as_subclass(torch.Tensor), parameter.requires_grad
    return _parameter, arguments, vars(parameter) or None, None, None, set_attributes


def _parameter(kind: type[torch.Tensor], data: torch.Tensor, requires_grad: bool) -> torch.Tensor:
    return _compat.make_subclass(kind, data, requires_grad)
