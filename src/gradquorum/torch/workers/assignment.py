"""`assign_grads`: puts the mean (or summed) gradients that an accumulator returns into the `.grad` of parameters."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from gradquorum.core import gpu
from gradquorum.core.errors import GradQuorumError, InvalidArgumentError, InvalidDTypeError
from gradquorum.core.inputs.names import renamed
from gradquorum.core.values.gradients import GroupGradient, IndexedSlices, SparseGradient
from gradquorum.torch.tensors import as_tensor, gradient_dtype, like_parameter
from gradquorum.torch.weights.keyed.weight import is_keyed
from gradquorum.torch.workers.gradients import as_sparse_grad, without_rows


def assign_grads(
    parameters: torch.Tensor | Mapping[Any, Any],
    gradients: SparseGradient | IndexedSlices | NDArray[Any] | torch.Tensor | Mapping[Any, object] | None,
) -> None:
    """Put an accumulator's gradients into the `.grad` of their parameters, replacing the current values.

    `SparseAdam`, `SGD` and `Adagrad` can then be used as usual. Sparse gradients stay sparse. The `.grad` becomes None
    if the parameter is frozen, or if no worker submitted a gradient for it. The optimizer skips such a parameter, so
    momentum and weight decay do not change it.

    Args:
        parameters: a parameter, or a mapping of parameters by name, such as `dict(model.named_parameters())`.
            Parameters that are not in `gradients` keep their `.grad`. Names may have the prefixes that `torch.compile`
            and `DistributedDataParallel` add.
        gradients: the result of a `take_grad` call: ids and rows (a `SparseGradient` or `IndexedSlices`), an array or a
            tensor. For a mapping of parameters, pass a mapping of gradients by name, such as the result of
            `AccumulatorGroup.take`. A gradient is not copied if its parameter has the same device and strides.

    Raises:
        InvalidArgumentError: a gradient has no parameter or the wrong shape, or PyTorch does not accept it as the
            `.grad` of its parameter. No `.grad` has changed.
        InvalidDTypeError: a gradient and its parameter have different dtypes. No `.grad` has changed.

    Threads:
        This function writes to the parameters without a lock.

    Example:
        >>> import torch, gradquorum as gq, gradquorum.torch as gqt
        >>> embedding = torch.nn.Embedding(10, 2, sparse=True)
        >>> optimizer = torch.optim.SparseAdam(embedding.parameters())
        >>> acc = gq.SparseConditionalAccumulator("float32", (10, 2))
        >>> _ = acc.apply_grad([7, 1], [[1.0, 2.0], [3.0, 4.0]])
        >>> gqt.assign_grads(embedding.weight, acc.take_grad(1))
        >>> optimizer.step()
        >>> embedding.weight.grad.coalesce().values()
        tensor([[3., 4.],
                [1., 2.]])
    """
    if isinstance(parameters, torch.Tensor):
        parameters, gradients = {"grad": parameters}, {"grad": gradients}
    if not isinstance(parameters, Mapping):
        raise InvalidArgumentError(f"parameters: expected a mapping by name, got {type(parameters).__name__}")
    if not isinstance(gradients, Mapping):
        raise InvalidArgumentError(f"gradients: expected a mapping by name, got {type(gradients).__name__}")
    if not gradients.keys() <= parameters.keys():
        parameters = renamed(parameters, gradients)
    unknown = [name for name in gradients if name not in parameters]
    if unknown:
        raise InvalidArgumentError(f"gradients: there is no parameter named {unknown[0]!r}")
    untouched = gradients.untouched if isinstance(gradients, GroupGradient) else ()
    assigned = {}
    for name, grad in gradients.items():
        with _translate_errors(name):
            assigned[name] = parameters[name], grad_for(name, parameters[name], None if name in untouched else grad)
    before = [(parameter, parameter.grad) for parameter, _ in assigned.values()]
    try:
        for name, (parameter, grad) in assigned.items():
            with _translate_errors(name):
                parameter.grad = grad
    except BaseException:
        for parameter, grad in before:
            parameter.grad = grad
        raise


@contextlib.contextmanager
def _translate_errors(name: str) -> Iterator[None]:
    """Raise `InvalidArgumentError` if PyTorch rejects a gradient, for example for its byte order or its strides."""
    try:
        yield
    except (GradQuorumError, torch.OutOfMemoryError):
        raise
    except (RuntimeError, TypeError, ValueError) as error:
        why = str(error).split("\n")[0].split(". ")[0].rstrip(".")
        raise InvalidArgumentError(
            f"{name}: PyTorch rejects this gradient as the parameter's .grad: {why}. No .grad has changed"
        ) from error


def grad_for(name: str, parameter: Any, gradient: Any) -> Any:
    """Convert a gradient to a tensor that can be the parameter's `.grad`. Return None if there is no gradient."""
    if not isinstance(parameter, torch.Tensor):
        raise InvalidArgumentError(f"{name}: expected a parameter, got {type(parameter).__name__}")
    if gradient is None or (isinstance(parameter, torch.nn.Parameter) and not parameter.requires_grad):
        return None
    size = tuple(parameter.shape)
    if _has_no_rows(gradient):
        return without_rows(parameter, gradient_dtype(parameter))
    is_array = isinstance(gradient, np.ndarray) or _is_on_gpu(gradient)
    is_unsized = is_array and (not gradient.ndim or 0 in gradient.shape)
    # An accumulator that got no gradient and does not know the shape returns a scalar zero or an empty array.
    if is_unsized and gradient.shape != size and not gradient.any():
        return None
    if isinstance(gradient, SparseGradient):
        gradient = gradient.as_indexed_slices()
    if isinstance(gradient, IndexedSlices):
        _check_coalesced(name, gradient, (-1, *size[1:]) if is_keyed(parameter) else size)
        tensor = as_sparse_grad(parameter, gradient.indices, gradient.values)
    elif isinstance(gradient, torch.Tensor):
        tensor = gradient.detach()
    elif isinstance(gradient, np.ndarray):
        tensor = as_tensor(gradient)
    else:
        raise InvalidArgumentError(
            f"{name}: expected a SparseGradient, IndexedSlices, an array or a tensor, got {type(gradient).__name__}"
        )
    if tuple(tensor.shape) != size:
        raise InvalidArgumentError(f"{name}: expected a gradient of shape {list(size)}, got {list(tensor.shape)}")
    if tensor.dtype is not gradient_dtype(parameter):
        raise InvalidDTypeError(f"{name}: expected a gradient of {gradient_dtype(parameter)}, got {tensor.dtype}")
    return like_parameter(tensor, parameter)


def _is_on_gpu(array: object) -> bool:
    """Return whether this may be an array of a take on a GPU."""
    return type(array) is torch.Tensor and array.layout is torch.strided and gpu.is_gpu(array.device)


def _has_no_rows(gradient: Any) -> bool:
    """Return whether this is a sparse gradient without rows. Such a gradient need not have the right shape."""
    if isinstance(gradient, torch.Tensor):
        return bool(gradient.is_sparse) and not gradient._nnz()
    return isinstance(gradient, SparseGradient | IndexedSlices) and not len(gradient.indices)


def _check_coalesced(name: str, gradient: IndexedSlices, size: tuple[int, ...]) -> None:
    """Check that the ids are ascending and unique, and that the ids and rows fit a parameter of shape `size`.

    ``size[0] == -1`` allows any id. That is for a keyed table, which has no fixed number of rows.
    """
    indices, values, shape = gradient.indices, gradient.values, gradient.dense_shape
    is_on_gpu = _is_on_gpu(indices) and _is_on_gpu(values) and indices.dtype is torch.int64
    are_arrays = isinstance(indices, np.ndarray) and isinstance(values, np.ndarray) and indices.dtype == np.int64
    if not is_on_gpu and not are_arrays:
        raise InvalidArgumentError(
            f"{name}: expected NumPy arrays with int64 ids, as take_grad returns them; pass other gradients through an "
            "accumulator first"
        )
    rows = size[0] if size else 0
    got = (-1, *values.shape[1:]) if shape is None else tuple(int(dim) for dim in shape)
    if got not in ((-1, *size[1:]), size) or values.shape != (len(indices), *size[1:]):
        raise InvalidArgumentError(
            f"{name}: expected a gradient of shape {list(size)}, got {list(got)} with values {list(values.shape)}"
        )
    is_valid = (indices[1:] > indices[:-1]).all()
    if rows >= 0 and len(indices):
        is_valid &= (indices[0] >= 0) & (indices[-1] < rows)  # Unlike `and`, this does not wait for a GPU.
    if not is_valid:
        raise InvalidArgumentError(
            f"{name}: expected unique ids in ascending order, as take_grad returns "
            f"them{'' if rows < 0 else f', from 0 to {rows - 1}'}; got {indices[0]} to {indices[-1]}"
        )
