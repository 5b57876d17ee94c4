"""The weight and the gradient of a pool's table on Ray. The workers send the gradients directly to the shards."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NoReturn, Protocol, Self, cast

import numpy as np
import torch
from numpy.typing import NDArray

from gradquorum.api.parameters import Parameters, store_of
from gradquorum.core.engine.records import IdGroups
from gradquorum.core.errors import ClosedError, DeadlineExceededError, InvalidArgumentError, UnavailableError
from gradquorum.targets.ray.client.store import ShardStore
from gradquorum.torch import _compat
from gradquorum.torch._compat import unguarded
from gradquorum.torch.tensors import check_order
from gradquorum.torch.weights.base import NEED_NO_VALUES, find, name_of
from gradquorum.torch.weights.keyed.copies import Copies
from gradquorum.torch.weights.placeholders.initializers import Drawing, as_drawing
from gradquorum.torch.weights.placeholders.remote import AbstractPoolTable
from gradquorum.torch.workers.replicas.table import TableWeight

_HOOKS = frozenset({"register_hook", "register_post_accumulate_grad_hook"})
_OWN_GRAD: Any = TableWeight.grad


class _Round(Protocol):
    """The interface to `TableRound`, the chief's object that tracks the tables' gradients in the current step."""

    pending: dict[str, RayTableGradient]
    """A placeholder for each gradient that is still on the shards, by table name."""
    check_loaded: Callable[[str, str], None]

    def norm(self, name: str, order: float) -> float: ...
    def draw(self, name: str, drawing: Drawing) -> None: ...
    def make_steps(self) -> None: ...
    def fetch_gradients(self) -> None: ...


class RayTable(AbstractPoolTable, TableWeight):
    """An embedding weight whose values are on the shards. Any use of the values but a lookup or an initializer raises.

    Attributes:
        table_round: in the chief, the object that tracks the gradient that the workers have sent to the shards.
            It is None in a worker.
        find_ahead: in a worker, a function that looks up prefetched rows. It takes a table's name and ids, and returns
            ``(groups, rows)``. `groups` holds the unique ids and their positions in the input. `rows` has one row per
            unique id, or is None if the rows were not prefetched.
        copies: in the chief, what the program has kept of the table from when it was in this process.
    """

    OWN_ATTRIBUTES = (*TableWeight.OWN_ATTRIBUTES, "table_round", "passes_for_meta", "find_ahead", "copies")

    table_round: _Round | None = None
    copies: Copies | None = None
    find_ahead: Callable[[str, NDArray[np.int64]], tuple[IdGroups, NDArray[Any] | None]] | None = None

    @property
    def grad(self) -> Any:
        """The gradient, or None. While the gradient is on the shards, this is a `RayTableGradient` placeholder.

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

    def check_loaded(self, operation: str) -> None:
        if self.table_round is not None:
            self.table_round.check_loaded(operation, self.member)

    def export(self) -> torch.Tensor:
        with self.current() as params:
            return torch.from_numpy(params.export(self.member))

    def names_in_pool(self) -> list[str]:
        return list(self.params._tables)

    def save_pool(self, folder: str, rest: Mapping[str, NDArray[np.generic]] | None = None) -> None:
        with self.current() as params:
            cast(ShardStore, store_of(params)).save(folder, is_automatic=False, rest=rest)

    def restore_pool(self, folder: str) -> None:
        with self.current() as params:
            store_of(params).restore(folder)

    def read_rows(self, ids: NDArray[np.int64], initialize_missing: bool) -> NDArray[Any]:
        if self.copies:
            self.copies.check_unwritten(self.member)
        return super().read_rows(ids, initialize_missing)

    def _find(self, ids: NDArray[np.int64], initialize_missing: bool) -> tuple[IdGroups, NDArray[Any]]:
        self.check_loaded("lookup")
        if self.find_ahead is None or self.fetched is not None or not initialize_missing or not len(ids):
            return super()._find(ids, initialize_missing)
        groups, rows = self.find_ahead(self.member, ids)
        if rows is None:
            rows = self.read_rows(groups.distinct, initialize_missing)
        return groups, rows

    def _call(self, function: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        name = name_of(function)
        if name in _HOOKS:
            raise hooks_error(self.member)
        if name in NEED_NO_VALUES or name in ("__format__", "share_memory_"):
            return TableWeight.__torch_function__(function, (), args, kwargs)
        if self.table_round is None or self.table.is_keyed or not (drawing := as_drawing(name, args, kwargs)):
            self.raise_no_values(name)
        self.table_round.draw(self.member, drawing)
        return self

    def zero_rows(self, ids: list[int]) -> None:
        self.assign(ids, np.zeros((len(ids), self.table.shape[1]), self.table.dtype))

    def raise_no_values(self, what: str) -> NoReturn:
        cure = "in loss_of, call its module with ids, or create it with sparse=False, so that it stays in the chief"
        if self.table_round is not None:
            cure = f"read, change, save or load it inside `with pool.gathered():`. But {cure}"
        raise InvalidArgumentError(
            f"{what}: expected a tensor with values, got {self.member!r}, whose table is on the shards; {cure}"
        )

    def reduce_for_worker(self) -> tuple[object, ...]:
        """Return a `__reduce__` tuple that sends this weight to a worker, without the table's values.

        The worker reads rows from the shards. Ordinary pickling raises instead, so that no checkpoint omits the values.
        """
        return TableWeight.__reduce_ex__(self, 5)

    def __repr__(self) -> str:
        return f"<weight {self.member!r} of shape {list(self.table.shape)}, on the shards>"


class RayTableGradient(torch.Tensor):
    """The `.grad` of a table whose gradient is on the shards. It supports `norm`, scaling and zeroing.

    Without this placeholder, `zero_grad` could not discard the gradient, and code that iterates over all gradients
    would miss it.

    Attributes:
        weight: the weight that the gradient belongs to.
        factor: the factor by which the update will scale the gradient.
    """

    weight: RayTable
    factor: float

    is_sparse = True

    def __new__(cls, weight: RayTable) -> Self:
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


def hooks_error(name: str) -> InvalidArgumentError:
    """Return the error for a hook on a table."""
    return InvalidArgumentError(
        f"{name}: hooks cannot run on a sharded table; register the hook on the embedding's output, or create the "
        "embedding with sparse=False, so that it stays in the chief"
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
