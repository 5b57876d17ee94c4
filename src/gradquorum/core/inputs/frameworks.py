"""Conversion of PyTorch, JAX and TensorFlow arrays to NumPy. It is zero-copy for arrays in CPU memory.

This module imports no framework: a caller who passes a framework's array has already imported that framework.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

import numpy as np
from numpy.typing import NDArray

from gradquorum.core import gpu
from gradquorum.core.errors import InvalidArgumentError, InvalidDTypeError

if TYPE_CHECKING:
    import torch

T = TypeVar("T")

_MAX_VIEWERS = 64
_viewers: dict[type, Callable[..., NDArray[np.generic] | None] | None] = {}
"""The results of `_viewer_of`. This is no `lru_cache`, because `torch.compile` warns when it traces one."""


def _loaded(module: str, name: str) -> Any:
    """Return a framework's class for `isinstance`. If the module is not imported, return (), which matches nothing."""
    return getattr(sys.modules.get(module), name, ())


def is_torch(value: Any) -> bool:
    """Return whether the value is a PyTorch tensor."""
    return isinstance(value, _loaded("torch", "Tensor"))


def is_tensorflow(value: Any) -> bool:
    """Return whether the value is a TensorFlow tensor."""
    return isinstance(value, _loaded("tensorflow", "Tensor"))


def view_of(tensor: object) -> NDArray[np.generic] | None:
    """Return a framework's ordinary tensor as an array, without a copy. Return None for anything else."""
    kind: type = type(tensor)
    try:
        try:
            view = _viewers[kind]
        except KeyError:
            if len(_viewers) >= _MAX_VIEWERS:  # A program may create classes without end.
                _viewers.clear()
            view = _viewers[kind] = _viewer_of(kind)
        return None if view is None else view(tensor)
    except (TypeError, ValueError, BufferError, RuntimeError):  # For example, the tensor is traced or was deleted.
        return None


def _viewer_of(kind: type) -> Callable[..., NDArray[np.generic] | None] | None:
    if kind is _loaded("torch", "Tensor"):  # A subclass may be a parameter, or have no memory of its own.
        return _view_of_torch
    return np.asarray if issubclass(kind, (_loaded("tensorflow", "Tensor"), _loaded("jax", "Array"))) else None


def _view_of_torch(tensor: torch.Tensor) -> NDArray[np.generic] | None:
    if not tensor.is_cpu or not tensor.data_ptr():
        return None
    if tensor.requires_grad or tensor.dtype is sys.modules["torch"].bfloat16:  # `numpy` would raise, which is slow.
        return from_torch("", tensor)[0]
    try:
        return tensor.numpy()
    except (TypeError, RuntimeError):  # For example, it is a conjugate view.
        return from_torch("", tensor)[0]


def with_memory(tensor: T) -> T:
    """Return a PyTorch tensor, or ordinary zeros in place of a `ZeroTensor`, such as the gradient of `sgn`.

    A `ZeroTensor` has no memory. Older versions of PyTorch convert it to an uninitialized array.
    """
    torch = sys.modules["torch"]
    if type(tensor) is torch.Tensor and hasattr(tensor, "_is_zerotensor") and tensor._is_zerotensor():
        tensor = torch.clone(tensor)
    return tensor


def from_torch(what: str, tensor: Any) -> tuple[NDArray[Any], bool]:
    """Return a PyTorch tensor as an array, and whether that array may share the tensor's memory.

    A tensor that is not on the CPU is copied. So is a view for which `is_conj()` or `is_neg()` is True.

    Raises:
        InvalidArgumentError: the tensor is not dense, or has no data because it is a meta, traced or distributed tensor
            or because its storage was freed.
        InvalidDTypeError: NumPy has no such dtype.
    """
    torch = sys.modules["torch"]
    _check_no_parameter(what, tensor)
    try:
        if tensor.layout is not torch.strided:
            raise InvalidArgumentError(
                f"{what}: expected a dense tensor, got one of layout {_layout_name(tensor.layout)}; "
                "pass a sparse gradient to apply_indexed_slices_grad"
            )
        tensor = with_memory(tensor)
        here = tensor.is_cpu
        if not here:
            tensor = tensor.detach().cpu()
        if tensor.dtype is torch.bfloat16:  # NumPy has no bfloat16, so reinterpret the bits as int16.
            import ml_dtypes

            bits: NDArray[Any] = tensor.detach().resolve_neg().view(torch.int16).numpy()
            array = bits.view(ml_dtypes.bfloat16)
        else:
            array = tensor.numpy(force=True)  # `force` detaches, and resolves conj and neg views.
        if array.size and not tensor.data_ptr():  # The tensor has no storage, so NumPy allocated uninitialized memory.
            raise RuntimeError("its memory was freed, or never allocated")
        return array, here
    except InvalidArgumentError:
        raise
    except TypeError as error:
        raise InvalidDTypeError(f"{what}: expected a dtype that NumPy has, got {tensor.dtype}: {error}") from error
    except (RuntimeError, ValueError) as error:  # PyTorch or a third-party tensor subclass raised this.
        raise InvalidArgumentError(
            f"{what}: expected a tensor with data in memory, got {type(tensor).__name__}: {error}"
        ) from error


def _check_no_parameter(what: str, tensor: Any) -> None:
    """Reject a parameter that was passed instead of its gradient. Otherwise its values would be accumulated."""
    if type(tensor) is sys.modules["torch"].nn.Parameter or type(tensor).__name__ == "SparsifiedWeight":
        raise InvalidArgumentError(
            f"{what}: expected a gradient, got a parameter; pass its .grad, or its .detach() to use its values"
        )


def check_concrete(what: str, value: Any) -> None:
    """Reject the placeholders that exist while JAX traces a function or TensorFlow builds a graph.

    Raises:
        InvalidArgumentError: the value is a tracer or a symbolic tensor.
    """
    if isinstance(value, _loaded("jax.core", "Tracer")):
        raise InvalidArgumentError(
            f"{what}: expected an array, got a tracer, which has no values yet; in functions that jax.jit traces, "
            "call gradquorum.jax.apply_grad"
        )
    if is_tensorflow(value) and sys.modules["tensorflow"].is_symbolic_tensor(value):
        raise InvalidArgumentError(
            f"{what}: expected an array, got a symbolic tensor, which has no values yet; in graphs and in a "
            "tf.function, use the accumulators of gradquorum.tensorflow"
        )


def split_sparse(what: str, gradient: Any) -> tuple[Any, Any, Any] | None:
    """Return `(indices, values, shape)` of a PyTorch or JAX sparse tensor, or None for any other object.

    Raises:
        InvalidArgumentError: the tensor is not in COO layout with the rows as its only sparse dimension.
    """
    if is_torch(gradient):
        return _split_torch(what, gradient)
    if isinstance(gradient, _loaded("jax.experimental.sparse", "BCOO")):
        return _split_bcoo(what, gradient)
    return None


def _split_torch(what: str, tensor: Any) -> tuple[Any, Any, Any]:
    torch = sys.modules["torch"]
    _check_no_parameter(what, tensor)
    if tensor.layout is not torch.sparse_coo:
        advice = "use grad.to_sparse(1) to select its nonzero rows, or call gradquorum.torch.apply_grad"
        if tensor.layout is not torch.strided:
            advice = "convert it with grad.to_dense().to_sparse(1)"
        raise InvalidArgumentError(
            f"{what}: expected a tensor of layout sparse_coo, got {_layout_name(tensor.layout)}; {advice}"
        )
    if tensor.sparse_dim() != 1:
        raise InvalidArgumentError(
            f"{what}: expected a sparse tensor with one sparse dimension, the rows, got {tensor.sparse_dim()}; "
            "convert it with grad.to_dense().to_sparse(1), or call gradquorum.torch.apply_grad"
        )
    if tensor.requires_grad:
        tensor = tensor.detach()
    indices = tensor._indices() if tensor.is_cuda or gpu.is_simulated else view_of(tensor._indices())
    if indices is None:
        indices, _ = from_torch(f"{what}.indices", tensor._indices())
    return indices[0], tensor._values(), tuple(tensor.shape)


def _split_bcoo(what: str, matrix: Any) -> tuple[Any, Any, Any]:
    if matrix.n_sparse != 1 or matrix.n_batch != 0:
        raise InvalidArgumentError(
            f"{what}: expected a BCOO with one sparse dimension, the rows, and no batch dimensions, got "
            f"n_sparse={matrix.n_sparse}, n_batch={matrix.n_batch}; create it with n_dense={len(matrix.shape) - 1}"
        )
    check_concrete(what, matrix.data)
    check_concrete(what, matrix.indices)
    try:
        indices, values = np.asarray(matrix.indices)[:, 0], matrix.data
        padding = indices == matrix.shape[0]  # JAX pads a BCOO with indices that are one past the last row.
        if padding.any():
            kept = ~padding
            indices, values = indices[kept], np.asarray(values)[kept]
    except RuntimeError as error:  # The buffer was deleted, or donated to a function.
        raise InvalidArgumentError(f"{what}: expected a matrix with data in memory, got BCOO: {error}") from error
    return indices, values, tuple(matrix.shape)


def _layout_name(layout: Any) -> str:
    return str(layout).removeprefix("torch.")
