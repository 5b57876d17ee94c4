"""The weight and the gradient of a pool's table on Ray. The workers send the gradients directly to the shards."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import Any, NoReturn, Protocol, Self

import numpy as np
import torch
from numpy.typing import NDArray
from torch.nn import functional

from gradquorum.api.parameters import Parameters
from gradquorum.core.engine.records import IdGroups
from gradquorum.core.errors import ClosedError, DeadlineExceededError, InvalidArgumentError, UnavailableError
from gradquorum.torch import _compat
from gradquorum.torch._compat import unguarded
from gradquorum.torch.tensors import check_order
from gradquorum.torch.weights.base import NEED_NO_VALUES, find, name_of
from gradquorum.torch.weights.lookups import embed, embed_bags
from gradquorum.torch.weights.table import CONVERSIONS, AbstractTableWeight, TableWeight

_HOOKS = frozenset({"register_hook", "register_post_accumulate_grad_hook"})
_OWN_GRAD: Any = TableWeight.grad


class _Round(Protocol):
    """The interface to `TableRound`, the chief's object that tracks the tables' gradients in the current step."""

    pending: dict[str, ShardedGradient]
    """A placeholder for each gradient that is still on the shards, by table name."""

    def norm(self, name: str, order: float) -> float: ...
    def make_steps(self) -> None: ...
    def fetch_gradients(self) -> None: ...


class ShardedWeight(TableWeight):
    """An embedding weight whose values are on the shards. Any use of the values other than a lookup raises.

    The embedding module keeps its class and its hooks, because the weight itself intercepts `functional.embedding` and
    `functional.embedding_bag`.

    Attributes:
        table_round: in the chief, the object that tracks the gradient that the workers have sent to the shards.
            It is None in a worker.
        passes_for_meta: whether `state_dict` returns a ``meta`` tensor for this weight, instead of raising.
        find_ahead: in a worker, a function that looks up prefetched rows. It takes a table's name and ids, and returns
            ``(groups, rows)``. `groups` holds the unique ids and their positions in the input. `rows` has one row per
            unique id, or is None if the rows were not prefetched.
    """

    OWN_ATTRIBUTES = (*TableWeight.OWN_ATTRIBUTES, "table_round", "passes_for_meta", "find_ahead")

    table_round: _Round | None = None
    passes_for_meta = False
    find_ahead: Callable[[str, NDArray[np.int64]], tuple[IdGroups, NDArray[Any] | None]] | None = None

    @property
    def grad(self) -> Any:
        """The gradient, or None. While the gradient is on the shards, this is a `ShardedGradient` placeholder.

        If the chief has also computed a gradient for this weight, this property returns the sum of both gradients.
        """
        if self.table_round is not None and self.member in self.table_round.pending:
            if _OWN_GRAD.fget(self) is None:
                return self.table_round.pending[self.member]
            self.table_round.fetch_gradients()
        return _OWN_GRAD.fget(self)

    @grad.setter
    def grad(self, grad: Any) -> None:
        if self.table_round is not None and self.member in self.table_round.pending:
            if grad is self.table_round.pending[self.member]:
                return
            del self.table_round.pending[self.member]
        _OWN_GRAD.fset(self, grad)

    @contextlib.contextmanager
    def current(self) -> Iterator[Parameters]:
        """Apply any updates that `optimizer.step()` has queued, then yield a handle to the tables on the shards."""
        if self.table_round is not None:
            self.table_round.make_steps()
        with reporting_deaths():
            yield self.params

    def _find(self, ids: NDArray[np.int64], initialize_missing: bool) -> tuple[IdGroups, NDArray[Any]]:
        if self.find_ahead is None or self.fetched is not None or not initialize_missing or not len(ids):
            return super()._find(ids, initialize_missing)
        groups, rows = self.find_ahead(self.member, ids)
        if rows is None:
            rows = self.read_rows(groups.distinct, initialize_missing)
        return groups, rows

    def check_may_be_left_out(self, what: str) -> None:
        self.raise_no_values(what)

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, kwargs = name_of(function), kwargs or {}
        if function in (functional.embedding, functional.embedding_bag) and isinstance(args[1], cls):
            return embed_sharded(args[1], function, args[0], kwargs)
        if name in NEED_NO_VALUES - _HOOKS or name in ("__format__", "share_memory_"):
            return super().__torch_function__(function, types, args, kwargs)
        weight = find(cls, (*args, *kwargs.values()))[0]
        if name in CONVERSIONS:
            result = super().__torch_function__(function, types, args, kwargs)
            if result is weight or not isinstance(result, TableWeight):
                return result
        elif name == "data=" and args[0] is args[1]:  # `Module.to` does this.
            return None
        elif name == "detach" and weight.passes_for_meta:
            return torch.empty(weight.shape, dtype=weight.dtype, device="meta")
        elif name == "copy_" and weight.passes_for_meta and args[1].is_meta:
            return weight
        elif name in _HOOKS:
            raise hooks_error(weight.member)
        return weight.raise_no_values(name)

    def raise_no_values(self, what: str) -> NoReturn:
        """Raise the error for an operation that needs the table's values."""
        cure = (
            "call its module with ids in loss_of, or create it with sparse=False, so that it stays in the chief"
            if self.table_round is None
            else "read, change, save or load it inside `with pool.gathered():`"
        )
        raise InvalidArgumentError(
            f"{what}: expected a tensor with values, got {self.member!r}, whose table is on the shards; {cure}"
        )

    def reduce_for_worker(self) -> tuple[object, ...]:
        """Return a `__reduce__` tuple that sends this weight to a worker, without the table's values.

        The worker reads rows from the shards. Ordinary pickling raises instead, so that no checkpoint omits the values.
        """
        return super().__reduce_ex__(5)

    def __reduce_ex__(self, protocol: Any) -> NoReturn:
        self.raise_no_values("pickling")

    def __deepcopy__(self, memo: Any) -> NoReturn:
        self.raise_no_values("deepcopy")

    def __repr__(self) -> str:
        return f"<weight {self.member!r} of shape {list(self.table.shape)}, on the shards>"


class ShardedGradient(torch.Tensor):
    """The `.grad` of a table whose gradient is on the shards. It supports `norm`, scaling and zeroing.

    Without this placeholder, `zero_grad` could not discard the gradient, and code that iterates over all gradients
    would miss it.

    Attributes:
        weight: the weight that the gradient belongs to.
        factor: the factor by which the update will scale the gradient.
    """

    weight: ShardedWeight
    factor: float

    is_sparse = True

    def __new__(cls, weight: ShardedWeight) -> Self:
        """Create an empty tensor like the weight."""
        with unguarded():
            self: Self = _compat.make_subclass(cls, weight.detach(), False)
        self.weight, self.factor = weight, 1.0
        return self

    def coalesce(self) -> Self:
        """Return `self`, because the shards merge duplicate ids."""
        return self

    def norm(self, p: Any = 2.0) -> Any:
        """Return the `p`-norm of all elements."""
        assert self.weight.table_round is not None
        norm = self.weight.table_round.norm(self.weight.member, check_order(p)) * abs(self.factor)
        return torch.tensor(norm, dtype=self.dtype, device="cpu")

    def mul_(self, factor: Any) -> Self:
        """Scale the gradient by a scalar."""
        self.factor *= float(factor)
        return self

    __imul__ = mul_

    def zero_(self) -> Self:
        """Discard the gradient."""
        self.weight.grad = None
        return self

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        name, kwargs = name_of(function), kwargs or {}
        if name in NEED_NO_VALUES:
            with unguarded():
                return function(*args, **kwargs)
        member = find(cls, (*args, *kwargs.values()))[0].weight.member
        raise InvalidArgumentError(
            f"{name}: expected a tensor with values, got the gradient of {member!r}, which is on the shards; clip it "
            "with gq.torch.clip_grad_norm_, apply it with an optimizer that you passed to the pool, or use it inside "
            "`with pool.gathered():`"
        )

    def __repr__(self) -> str:
        return f"<gradient of {self.weight.member!r}, on the shards>"


def embed_sharded(weight: AbstractTableWeight, function: Any, ids: Any, options: dict[str, Any]) -> Any:
    """Implement `functional.embedding` or `functional.embedding_bag`. `options` has their keyword arguments."""
    if options["max_norm"] is not None or options["scale_grad_by_freq"]:
        raise options_error(weight.member)
    padding_idx = options["padding_idx"]
    if padding_idx is not None and padding_idx < 0:
        padding_idx += weight.table.shape[0]
    if function is functional.embedding:
        return embed(weight, ids, padding_idx)
    names = "offsets", "per_sample_weights", "mode", "include_last_offset"
    offsets, factors, mode, include_last_offset = (options[name] for name in names)
    return embed_bags(weight, ids, offsets, factors, mode, include_last_offset, padding_idx)


def hooks_error(name: str) -> InvalidArgumentError:
    """Return the error for a hook on a table."""
    return InvalidArgumentError(
        f"{name}: hooks cannot run on a sharded table; register the hook on the embedding's output, or create the "
        "embedding with sparse=False, so that it stays in the chief"
    )


def options_error(name: str) -> InvalidArgumentError:
    """Return the error for embedding options that the shards do not support."""
    return InvalidArgumentError(
        f"{name}: a sharded table does not support max_norm or scale_grad_by_freq; scale the embedding's output instead"
    )


@contextlib.contextmanager
def reporting_deaths() -> Iterator[None]:
    """Turn the errors that a dead shard or coordinator causes into one error with advice.

    A timeout is also reported as a death. The chief asks only for gradients that have already arrived, so it can time
    out only if an actor has died.
    """
    try:
        yield
    except (UnavailableError, ClosedError, DeadlineExceededError) as error:
        raise UnavailableError(
            "a shard or the coordinator of the pool's tables has died, and the tables cannot roll back without the "
            "rest of the model; close the pool, create a new one, and resume from your last checkpoint"
        ) from error
