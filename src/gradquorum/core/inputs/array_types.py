"""The types of the arguments that accept values from any framework.

Each `Protocol` matches a framework's class by its methods and attributes, so this module imports no framework.
Dtypes, ranks and sizes are validated at run time.
"""

from collections.abc import Mapping, Sequence
from typing import Protocol, TypeAlias

import numpy.typing

from gradquorum.core.values.gradients import SparseGradient


class _SupportsArray(Protocol):
    def __array__(self) -> object: ...


class _SupportsArrayInterface(Protocol):
    @property
    def __array_interface__(self) -> object: ...


class _SupportsDLPack(Protocol):
    def __dlpack__(self) -> object: ...


class _TorchDType(Protocol):
    @property
    def is_floating_point(self) -> bool: ...


class _TensorFlowDType(Protocol):
    @property
    def as_numpy_dtype(self) -> object: ...


class _TorchDevice(Protocol):
    @property
    def type(self) -> str: ...


class _Vector(Protocol):
    def __len__(self) -> int: ...
    def __getitem__(self, index: int, /) -> object: ...


class _IndexedSlices(Protocol):
    @property
    def indices(self) -> object: ...
    @property
    def values(self) -> object: ...
    @property
    def dense_shape(self) -> object: ...


class _TorchTensor(Protocol):
    def sparse_dim(self) -> int: ...


class _JaxBCOO(Protocol):
    @property
    def n_sparse(self) -> int: ...


# `Sequence[object]` is needed because a type checker may infer the type `list[object]` for a list of mixed types.
TensorLike: TypeAlias = (
    numpy.typing.ArrayLike | Sequence[object] | _SupportsArray | _SupportsArrayInterface | _SupportsDLPack
)
"""Ids or values: a NumPy array, a PyTorch, JAX or TensorFlow tensor, a (nested) list, or a scalar."""

DTypeLike: TypeAlias = numpy.typing.DTypeLike | _TorchDType | _TensorFlowDType
"""A NumPy, PyTorch, JAX or TensorFlow dtype, or its name."""

DeviceLike: TypeAlias = str | _TorchDevice
"""A `torch.device`, or its name."""

ShapeLike: TypeAlias = Sequence[int | None] | _Vector
"""A sequence of sizes, with None for an unknown size. A `tf.TensorShape` or a 1-d tensor also works."""

SparseGradientLike: TypeAlias = SparseGradient | _IndexedSlices | _TorchTensor | _JaxBCOO | Sequence[object]
"""`IndexedSlices`, a `SparseGradient`, a tuple `(indices, values[, shape])`, a sparse tensor, or a list of these."""

GradientLike: TypeAlias = SparseGradientLike | TensorLike | Mapping[str, object]
"""The gradient of a sparse accumulator, of a dense accumulator, or of a group by member name."""
