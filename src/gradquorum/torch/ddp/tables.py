"""Finds the tables of the exchange, converts their gradients to ids and rows, and stores the means."""

from __future__ import annotations

import enum
from collections.abc import Collection

import torch
from torch import Tensor, nn

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.kernels.cpu import CPU_KERNELS
from gradquorum.torch.nn.sparsify import is_small
from gradquorum.torch.survey import Usage, survey
from gradquorum.torch.tensors import SUPPORTED_DTYPES, as_sparse, gradient_dtype
from gradquorum.torch.weights.gradients import KeyedGradient, RowGradient, TableGradient, has_rows
from gradquorum.torch.weights.keyed.weight import KeyedWeight
from gradquorum.torch.weights.row_operations import Rows
from gradquorum.torch.weights.sparsified.weight import SparsifiedWeight


class Layout(enum.Enum):
    """How a table's `.grad` looks to the program."""

    DENSE = enum.auto()
    SPARSE = enum.auto()
    KEYED = enum.auto()
    SHARDED = enum.auto()


class Table:
    """A parameter that the exchange synchronizes. The ranks have agreed on its shape and dtype."""

    def __init__(self, name: str, weight: Tensor, layout: Layout) -> None:
        self.name = name
        self.weight = weight
        self.layout = layout
        self.shape = tuple(weight.shape)
        self.dtype = weight.dtype
        self.row_bytes = self.shape[1] * self.dtype.itemsize
        self.dense_bytes = self.shape[0] * self.row_bytes
        self.is_used = False
        """Whether this rank needs the gradient averaged. DDP leaves it alone if no rank has used the table."""

    @property
    def needs_exchange(self) -> bool:
        """Whether the table requires our exchange, because plain DDP cannot train it."""
        return self.layout is Layout.SHARDED or (self.layout is Layout.KEYED and self.weight.requires_grad)

    def describe(self) -> str:
        """Return a description of the properties that must be equal on every rank."""
        properties = self.layout.name.lower(), list(self.shape), self.dtype, self.weight.device.type
        description = f"{self.name!r} ({', '.join(map(str, properties))})"
        if isinstance(self.weight, KeyedWeight):
            keying = self.weight.own.table.keying
            description += f" with admit_after={keying.admit_after} and evict_after={keying.evict_after}"
        return description

    def require_gradient(self) -> None:
        """Count the table as used. As in DDP, a missing dense gradient is then zero."""
        self.is_used = True
        if self.weight.grad is None and self.layout is Layout.DENSE:
            no_ids = torch.empty(0, dtype=torch.int64, device="cpu")
            self.assign(Rows(no_ids, no_ids.new_empty(0, self.shape[1], dtype=self.dtype)))

    def local_gradient(self) -> Rows | Tensor | None:
        """Return this rank's gradient: as `Rows` if it is row-sparse, and otherwise as a plain tensor.

        Raises:
            InvalidArgumentError: the gradient does not match the table.
        """
        grad = self.weight.grad
        if grad is None:
            return None
        if grad.shape != self.shape or grad.dtype is not self.dtype or not grad.is_cpu:
            raise InvalidArgumentError(
                f"{self.name}: expected a gradient of shape {list(self.shape)} and {self.dtype} on the CPU, got "
                f"{list(grad.shape)} and {grad.dtype} on {grad.device}; wrap the model after converting or resizing it"
            )
        if type(grad) is KeyedGradient or has_rows(grad):
            return grad.stored
        if type(grad) is TableGradient:
            return grad.dense()
        if grad.is_sparse and grad.sparse_dim() == 1:
            return self._checked_rows(grad)
        return grad.detach().to_dense().contiguous()

    def _checked_rows(self, grad: Tensor) -> Rows:
        ids, values = CPU_KERNELS.coalesce(grad)
        array = ids.numpy()
        if len(array) and not 0 <= array[0] <= array[-1] < self.shape[0]:  # PyTorch does not check the ids by default.
            raise InvalidArgumentError(
                f"{self.name}: expected gradient ids from 0 to {self.shape[0] - 1}, got {array[0]} to {array[-1]}; "
                "check the ids of this rank's batch. No table has been sent"
            )
        return Rows(ids, values)

    def as_dense(self, gradient: Rows | Tensor | None) -> Tensor:
        """Return a local gradient as a dense tensor."""
        if isinstance(gradient, Tensor):
            return gradient
        dense = torch.zeros(self.shape, dtype=self.dtype, device="cpu")
        if gradient is not None:
            dense.index_copy_(0, *gradient)
        return dense

    def assign(self, mean: Rows | Tensor) -> None:
        """Set the table's gradient. As in DDP, references to the present `.grad` see the new values."""
        old, new = self.weight.grad, self._as_gradient(mean)
        if old is None or old.requires_grad or old.layout is not new.layout:
            self.weight.grad = new
        elif isinstance(old, RowGradient):
            old.take_over(new if isinstance(new, RowGradient) else TableGradient.around(new))
        elif old.is_sparse:
            old.data = new
        elif old.is_contiguous():
            self.weight.grad = new  # It was all-reduced in place, so the two share their memory.
        else:
            old.copy_(new)

    def _as_gradient(self, mean: Rows | Tensor) -> Tensor:
        is_sparsified = type(self.weight) is SparsifiedWeight
        if isinstance(mean, Tensor):
            # Unlike a plain tensor, a `TableGradient` becomes row-sparse again when the program zeroes it in place.
            return TableGradient.around(mean) if is_sparsified else mean
        if self.layout is Layout.KEYED:
            return KeyedGradient(mean.ids.numpy(), mean.values)
        if self.layout is Layout.SPARSE:
            return as_sparse(*mean, self.shape)
        return TableGradient.of(*mean, self.shape) if is_sparsified else self.as_dense(mean)


def find_tables(module: nn.Module, sharded: Collection[str] = ()) -> list[Table]:
    """Return the tables to exchange: all keyed tables, and any other trainable table that gains from the exchange.

    Parameters that DDP was told to ignore are left out. `sharded` names the tables that will be sharded.
    """
    ignored = set(getattr(module, _compat.DDP_IGNORED, ()))
    tables = []
    for usage in survey(module):
        if usage.name in sharded:
            tables.append(Table(usage.name, usage.weight, Layout.SHARDED))
        elif usage.name not in ignored and (layout := _layout_of(usage)):
            tables.append(Table(usage.name, usage.weight, layout))
    return tables


def _layout_of(usage: Usage) -> Layout | None:
    weight = usage.weight
    if type(weight) is KeyedWeight:  # Include it even if frozen: DDP cannot broadcast its initial rows, so we must.
        return Layout.KEYED
    if type(weight) not in (nn.Parameter, SparsifiedWeight) or not weight.requires_grad:
        return None
    is_matrix = weight.layout is torch.strided and weight.ndim == 2 and weight.numel() and weight.is_contiguous()
    if not (
        is_matrix and weight.is_cpu and weight.dtype in SUPPORTED_DTYPES and gradient_dtype(weight) is weight.dtype
    ):
        return None
    # Gloo's sparse all-reduce is faster for few ids, but can corrupt the heap. Gloo's threads assign the name of each
    # finished collective to one `std::string` without a lock, and "_ALLREDUCE_SPARSE" is too long to be stored inline.
    if usage.has_sparse_gradients:
        return Layout.SPARSE
    if type(weight) is SparsifiedWeight or (usage.is_table and not is_small(weight)):
        return Layout.DENSE
    return None
