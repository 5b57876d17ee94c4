"""Helpers for plain tensors, as opposed to our subclasses: dtypes, NumPy conversion, and argument validation."""

from __future__ import annotations

import functools
import warnings
from collections.abc import Callable, Iterable, Mapping
from types import SimpleNamespace
from typing import Any, TypeVar

import numpy as np
import torch
from numpy.typing import NDArray

from gradquorum.core.dtypes import is_bfloat16
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.system import pages
from gradquorum.torch import _compat

F = TypeVar("F", bound=Callable[..., Any])

DTYPES = {np.dtype("float32"): torch.float32, np.dtype("float64"): torch.float64}
"""Maps each NumPy dtype that a table can have to its PyTorch dtype."""
_TYPESTRS = {dtype: f"=f{dtype.itemsize}" for dtype in DTYPES.values()}


SUPPORTED_DTYPES = (torch.float32, torch.float64)
"""The dtypes that our kernels support."""


Form = tuple[tuple[int, ...], torch.dtype]
"""Shape and dtype of a parameter's gradients."""


def as_tensor(array: NDArray[Any] | torch.Tensor) -> torch.Tensor:
    """Return a tensor that shares an array's memory. The result of a take on a GPU already is one."""
    if not isinstance(array, np.ndarray):
        return array
    if is_bfloat16(array.dtype):
        return torch.from_numpy(array.view(np.int16)).view(torch.bfloat16)
    return torch.from_numpy(array)


def address_of(tensor: torch.Tensor) -> int:
    """Return a tensor's address for our own use. `data_ptr` would flush a table, and end its deferred updates."""
    with _compat.unguarded_if_possible():
        return torch.Tensor.data_ptr(tensor)


def as_array(tensor: torch.Tensor) -> NDArray[Any]:
    """Return an array that shares the memory of a plain, contiguous float32 or float64 tensor.

    The tensor must not be resized while the array is in use. `Tensor.numpy` is avoided, because it makes the tensor
    permanently non-resizable.
    """
    typestr = _TYPESTRS[tensor.dtype]
    address = torch.Tensor.data_ptr(tensor)  # Under `enable`, a parameter's own method would end deferred updates.
    interface = {"version": 3, "data": (address, False), "shape": tensor.shape, "typestr": typestr}
    return np.asarray(SimpleNamespace(__array_interface__=interface, owner=tensor))


def with_huge_pages(tensor: torch.Tensor) -> torch.Tensor:
    """Request huge pages for a new tensor that is not yet written, if it is large and on the CPU. Return the tensor."""
    if tensor.is_cpu:
        pages.prefer_huge(tensor.data_ptr(), tensor.nbytes)
    return tensor


def as_sparse(
    ids: NDArray[np.int64] | torch.Tensor, rows: torch.Tensor, shape: tuple[int, ...], *, is_coalesced: bool = True
) -> torch.Tensor:
    """Wrap ids and rows as a sparse tensor, without a copy. With `is_coalesced`, ids must be ascending and unique."""
    indices = ids[None] if isinstance(ids, torch.Tensor) else torch.from_numpy(ids[None])
    if not indices.numel():  # See `for_numpy`.
        indices, rows = indices.clone(), rows.clone()
    return torch.sparse_coo_tensor(
        indices, rows, shape, device=indices.device, is_coalesced=is_coalesced, check_invariants=False
    )


# PyTorch 2.11 warns once that it does not check sparse tensors, even if the call asks for that.
with warnings.catch_warnings(action="ignore"):
    as_sparse(np.zeros(1, np.int64), torch.from_numpy(np.zeros(1)), (1,))


def for_numpy(grad: torch.Tensor) -> torch.Tensor:
    """Return a sparse gradient whose indices and values may be shared with NumPy.

    Autograd accumulates into an empty sparse gradient by resizing it, and memory that NumPy shares cannot be resized.
    """
    return grad if grad._nnz() else grad.clone()


def like_parameter(grad: torch.Tensor, parameter: torch.Tensor) -> torch.Tensor:
    """Return `grad` on the parameter's device. A dense `grad` also gets the parameter's strides.

    Fused optimizers need the device and the strides to match.
    """
    if grad.layout is not torch.strided or grad.stride() == parameter.stride():
        return grad.to(parameter.device)
    return torch.empty_like(parameter, dtype=grad.dtype, requires_grad=False).copy_(grad)


def gradient_dtype(parameter: torch.Tensor) -> torch.dtype:
    """Return the dtype of a parameter's `.grad`: `parameter.grad_dtype` if set, and otherwise `parameter.dtype`."""
    return getattr(parameter, "grad_dtype", None) or parameter.dtype


def form_of(parameter: torch.Tensor) -> Form:
    """Return the shape and dtype of a parameter's gradients."""
    return tuple(parameter.shape), gradient_dtype(parameter)


def check_parameters(params: object) -> list[torch.Tensor]:
    """Return the parameters as a list, after checking that each can have a gradient."""
    if isinstance(params, (torch.Tensor, Mapping)) or not isinstance(params, Iterable):
        raise InvalidArgumentError(f"params: expected an iterable of parameters, got {type(params).__name__}")
    parameters = list(params)
    for i, parameter in enumerate(parameters):
        if not isinstance(parameter, torch.Tensor):
            raise InvalidArgumentError(f"params[{i}]: expected a parameter, got {type(parameter).__name__}")
        if torch.nn.parameter.is_lazy(parameter):
            raise InvalidArgumentError(
                f"params[{i}]: this parameter of a lazy module is not initialized yet; run the model once first"
            )
        if not parameter.is_leaf:
            raise InvalidArgumentError(f"params[{i}]: expected a leaf tensor, got the result of an operation")
    if not parameters:
        raise InvalidArgumentError("params: expected at least one parameter, got none")
    if len({id(parameter) for parameter in parameters}) < len(parameters):
        raise InvalidArgumentError("params: a parameter appears more than once")
    return parameters


def check_optimizers(optimizer: Any) -> list[Any]:
    """Validate an `optimizer` argument, and return it as a list without duplicates."""
    optimizers = [] if optimizer is None else list(optimizer) if isinstance(optimizer, (list, tuple)) else [optimizer]
    if not all(isinstance(one, torch.optim.Optimizer) for one in optimizers):
        raise InvalidArgumentError(f"optimizer: expected a torch.optim.Optimizer or a list of them, got {optimizer!r}")
    return list(dict.fromkeys(optimizers))


def check_order(norm_type: float | str) -> float:
    """Validate and return the order of a norm.

    The order must be positive. With a negative order, the zeros that a sparse gradient omits would affect the norm.
    """
    order = 2.0 if norm_type == "fro" else float(norm_type)
    if not order > 0:
        raise InvalidArgumentError(f"norm_type: expected a number above 0 for sparse gradients, got {norm_type!r}")
    return order


def take_saved(ctx: Any) -> Any:
    """Return `ctx.saved` in a backward pass, and clear it unless `retain_graph` is set.

    `ctx.saved` holds the ids of an embedding lookup. Autograd frees saved tensors, but not attributes of `ctx`.
    Programs often keep old graphs alive, as in ``total += loss``, so uncleared ids would pile up in memory.
    """
    saved = ctx.saved
    if saved is None:
        raise RuntimeError(
            "Trying to backward through the graph a second time: the first backward pass has freed the ids of a "
            "lookup; pass retain_graph=True to the first backward()"
        )
    if not _compat.keeps_graph():
        ctx.saved = None
    return saved


def not_compiled(function: F) -> F:
    """Exclude a function from `torch.compile`, like `torch.compiler.disable`, but without importing the compiler."""

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        return (torch.compiler.disable(function) if torch.compiler.is_compiling() else function)(*args, **kwargs)

    return call  # type: ignore[return-value] # It has the signature of `function`.
