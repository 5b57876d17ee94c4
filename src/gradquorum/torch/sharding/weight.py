"""The placeholder that a model has in place of a sharded table."""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NoReturn, Self

import numpy as np
import torch
from torch import Tensor, nn

from gradquorum.core.engine.dense_adam import Floats
from gradquorum.core.engine.records import IdGroups
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.tables.initializers import Initializer, Normal, Uniform
from gradquorum.torch import _compat
from gradquorum.torch.sharding.channel import Ints
from gradquorum.torch.sharding.gradient import Parts
from gradquorum.torch.sharding.group import GROUPS, Request, ShardGroup
from gradquorum.torch.sharding.shard import AbstractShard, FixedShard
from gradquorum.torch.tensors import DTYPES, not_compiled
from gradquorum.torch.weights.base import NEED_NO_VALUES, find, name_of
from gradquorum.torch.weights.lookups import embed
from gradquorum.torch.weights.remote import AbstractRemoteTable
from gradquorum.torch.weights.row_operations import Rows

_INITIALIZERS: dict[str, Callable[..., Initializer]] = {
    "normal_": lambda tensor, mean=0.0, std=1.0, generator=None: Normal(mean, std),
    "uniform_": lambda tensor, a=0.0, b=1.0, generator=None: Uniform(a, b),
    "constant_": lambda tensor, val: Uniform(val, val),
    "zero_": lambda tensor: Uniform(0, 0),
}
"""The functions behind `nn.init` that need no other rank's rows, with PyTorch's names for their arguments."""


class ShardedTable(AbstractRemoteTable):
    """A parameter with the shape of the whole table. It supports lookups and initialization, and other uses raise.

    Attributes:
        group: the sharded tables of the same wrapper.
        shard: this rank's rows.
    """

    OWN_ATTRIBUTES = "group", "shard", "member", "table", "passes_for_meta"

    group: ShardGroup
    shard: AbstractShard

    def __new__(cls, group: ShardGroup, shard: AbstractShard) -> Self:
        """Create the placeholder. Its memory is a single NaN."""
        (num_rows, dim), dtype = shard.spec
        nans = torch.full((), math.nan, dtype=DTYPES[dtype], device="cpu").expand(max(num_rows, 0), dim)
        self = _compat.make_subclass(cls, nans, False)
        self.group, self.shard, self.member, self.table = group, shard, shard.name, shard.spec
        return self

    def _find(self, ids: Ints, initialize_missing: bool) -> tuple[IdGroups, Floats]:
        return self.group.find(self.shard, Request(ids, initialize_missing))

    def gradient_maker(self) -> Callable[[Ints, Tensor], Tensor]:
        group, shard = self.group, self.shard
        return lambda ids, rows: group.gradient(shard, Parts(Rows(ids, rows.detach())))

    @classmethod
    @not_compiled
    def __torch_function__(
        cls, function: Callable[..., Any], types: Sequence[type], args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        return super().__torch_function__(function, types, args, kwargs)

    def _call(self, function: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        name = name_of(function)
        with _compat.unguarded():
            if name == "__getitem__" and _are_ids(args[1]) and not self.table.is_keyed:
                return embed(self, args[1], None)
            if name == "full_like" and len(args) == 2:  # Adagrad's constructor must not allocate the whole table.
                return function(self.new_empty(()), args[1], **kwargs).expand(self.shape)
            if name in NEED_NO_VALUES or name == "__format__":
                return function(*args, **kwargs)
        if name in _INITIALIZERS and isinstance(self.shard, FixedShard) and kwargs.get("generator") is None:
            self.group.forget_fetched(self.shard)
            self.shard.draw(_INITIALIZERS[name](*args, **kwargs))
            return self
        self.raise_no_values("state_dict or detach" if name == "detach" else name)

    def check_pytorchs_optimizer(self, name: str) -> NoReturn:
        raise InvalidArgumentError(
            f"optimizer: torch.optim.{name} does not support the sharded table {self.member!r}; use SGD, Adagrad, "
            "RowWiseAdagrad, Adam, AdamW or SparseAdam from gradquorum.torch.optim. Nothing has changed"
        )

    @classmethod
    def __torch_dispatch__(
        cls, operator: Callable[..., Any], types: Sequence[type], args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        """Reject code that bypasses `__torch_function__`. This also makes `torch.compile` leave lookups uncompiled."""
        name, kwargs = name_of(operator), kwargs or {}
        if name not in NEED_NO_VALUES:
            find(cls, (*args, *kwargs.values()))[0].raise_no_values(name)
        with _compat.unguarded(), _compat.undispatched():
            return operator(*args, **kwargs)

    def raise_no_values(self, what: str) -> NoReturn:
        """Raise the error for an operation that needs the whole table."""
        advice = ". To initialize it, pass nn.init the weight without .data" if what == "data" else ""
        raise InvalidArgumentError(
            f"{what}: expected a tensor with values, got {self.member!r}, which is sharded over the ranks; save and "
            "load it with gq.torch.save_checkpoint and load_checkpoint, or use it inside `with ddp.gathered():`. "
            f"Both need all ranks{advice}"
        )

    def num_rows(self) -> NoReturn:
        self.raise_no_values("len")

    def export_rows(self, since: int | None) -> NoReturn:
        self.raise_no_values("export_rows")

    def assign(self, ids: object, rows: object) -> NoReturn:
        self.raise_no_values("assign")

    def contains(self, ids: Ints) -> NoReturn:
        self.raise_no_values("contains")

    def remove(self, ids: Ints) -> NoReturn:
        self.raise_no_values("remove")

    def __repr__(self) -> str:
        return f"<weight {self.member!r} of shape {list(self.shape)}, sharded over {self.group.channel.size} ranks>"


def _are_ids(index: object) -> bool:
    """Return whether indexing gives copies of whole rows. A single id gives a view, which the program may write to."""
    return type(index) is Tensor and index.dtype in (torch.int64, torch.int32) and index.ndim > 0


def groups_in(model: nn.Module) -> list[ShardGroup]:
    """Return the groups of a model's sharded tables. A table does not count while it is gathered."""
    if not torch.compiler.is_compiling() and not GROUPS:  # The compiler of PyTorch 2.6 cannot trace a `WeakSet`.
        return []
    return list(dict.fromkeys(one.group for one in model.parameters() if type(one) is ShardedTable))


@contextlib.contextmanager
def fetching(groups: Sequence[ShardGroup], pairs: Iterable[tuple[nn.Module, object]]) -> Iterator[None]:
    """Implement `gradquorum.torch.fetch`, given embeddings and their ids. Replicated tables are skipped."""
    requests: dict[ShardGroup, dict[AbstractShard, Request]] = {group: {} for group in groups}
    for module, given in pairs:
        weight = module.weight
        if type(weight) is not ShardedTable:
            continue
        if weight.group not in requests:
            raise InvalidArgumentError(f"ids: expected embeddings of this model, got one with {weight.member!r}")
        ids = weight.check_ids(given).ravel()
        if earlier := requests[weight.group].get(weight.shard):
            ids = np.concatenate([earlier.ids, ids])
        requests[weight.group][weight.shard] = Request(ids, module.training or not weight.table.is_keyed)
    with contextlib.ExitStack() as stack:
        for group in groups:
            stack.enter_context(group.fetch(requests[group]))
        yield
