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
from gradquorum.core.system.signals import HeldSignals
from gradquorum.torch import _compat
from gradquorum.torch.sharding.channel import Ints
from gradquorum.torch.sharding.gradient import Parts
from gradquorum.torch.sharding.group import GROUPS, ShardGroup
from gradquorum.torch.sharding.reading import Request
from gradquorum.torch.sharding.shard import AbstractShard, FixedShard
from gradquorum.torch.sharding.writes import as_write, split_index
from gradquorum.torch.tensors import DTYPES, not_compiled
from gradquorum.torch.weights.base import NEED_NO_VALUES, find, name_of
from gradquorum.torch.weights.placeholders.lookups import embed
from gradquorum.torch.weights.placeholders.remote import AbstractRemoteTable
from gradquorum.torch.weights.placeholders.table import CONVERSIONS
from gradquorum.torch.weights.row_operations import Rows


class ShardedTable(AbstractRemoteTable):
    """A parameter with the shape of the whole table. It supports lookups and writes, and other uses raise.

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
        return self.group.reader.find(self.shard, Request(ids, initialize_missing))

    def gradient_maker(self) -> Callable[[Ints, Tensor], Tensor]:
        group, shard = self.group, self.shard
        return lambda ids, rows: group.gradient(shard, Parts(Rows(torch.from_numpy(ids), rows.detach())))

    @classmethod
    @not_compiled
    def __torch_function__(
        cls, function: Callable[..., Any], types: Sequence[type], args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        return super().__torch_function__(function, types, args, kwargs)

    def _call(self, function: Callable[..., Any], args: Sequence[Any], kwargs: dict[str, Any]) -> Any:
        name = name_of(function)
        with _compat.unguarded():
            if name == "full_like" and len(args) == 2:  # Adagrad's constructor must not allocate the whole table.
                return function(self.new_empty(()), args[1], **kwargs).expand(self.shape)
            if name in NEED_NO_VALUES or name == "__format__":
                return function(*args, **kwargs)
        if isinstance(self.shard, FixedShard) and (args[0] if args else kwargs.get("tensor")) is self:
            if self.group.is_gathered:
                raise InvalidArgumentError(f"{name}: this is the .data of {self.member!r} from before gathered()")
            if name == "data":
                return ShardedTable(self.group, self.shard)
            if name == "data=" and getattr(args[1], "shard", None) is self.shard:  # ``weight.data *= 2`` does this.
                return None
            if (rows := self._select(self.shard, name, [*args[1:], *map(kwargs.get, sorted(kwargs))])) is not None:
                return rows
            if write := as_write(self.shard, function, args, kwargs):
                self.group.reader.forget_fetched(self.shard)
                with HeldSignals() as signals:
                    signals.hold()
                    write()
                return self
            if name == "__getitem__":
                raise InvalidArgumentError(
                    f"{self.member!r} is sharded over the ranks, so it has no views; read rows with weight[[0, 1]], "
                    "and write them with weight[0] = values, on all ranks"
                )
        if name != "detach" and name not in CONVERSIONS and self.requires_grad and torch.is_grad_enabled():
            raise InvalidArgumentError(
                f"{name}: expected a tensor with values, got {self.member!r}, which is sharded over the ranks. If the "
                "loss needs the whole table, leave it out of shard_tables=[...], or look up all rows with "
                "table(torch.arange(n)); for an L2 penalty, use weight_decay. Outside of training, use it inside "
                "`with ddp.gathered():` on all ranks"
            )
        self.raise_no_values("state_dict or detach" if name == "detach" else name)

    def _select(self, shard: FixedShard, name: str, others: Sequence[Any]) -> Tensor | None:
        """Index the table, or return None. A slice or a single id would be a view, and a copy would lose writes."""
        rows: Tensor | None = None
        if name == "index_select" and len(others) == 2 and others[0] in (0, -2) and others[1].ndim <= 1:
            rows = embed(self, others[1].reshape(-1), None)
        elif name == "__getitem__" and _compat.is_tracing() and type(others[0]) is Tensor and others[0].ndim:
            rows = embed(self, others[0], None)  # The trace must see the tensor of ids.
        elif name == "__getitem__" and (selection := split_index(shard, others[0])):
            ids, columns = selection
            if isinstance(ids, np.ndarray) and ids.ndim:
                rows = embed(self, ids, None)
                if columns != slice(None):  # The result must be no view, as in PyTorch.
                    rows = rows[..., columns].clone(memory_format=torch.contiguous_format)
        return rows

    def zero_rows(self, ids: list[int]) -> None:
        self.data[ids] = 0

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
        raise InvalidArgumentError(
            f"{what}: expected a tensor with values, got {self.member!r}, which is sharded over the ranks; save and "
            "load it with gq.torch.save_checkpoint and load_checkpoint, or use it inside `with ddp.gathered():`. "
            "Both need all ranks"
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


def groups_in(model: nn.Module) -> list[ShardGroup]:
    """Return the groups of a model's sharded tables. A table does not count while it is gathered."""
    if not torch.compiler.is_compiling() and not GROUPS:  # Compiled code must not depend on a global.
        return []
    groups = []
    for parameter in model.parameters():
        if type(parameter) is ShardedTable and parameter.group not in groups:
            groups.append(parameter.group)
            if not torch.compiler.is_compiling() and len(groups) == len(GROUPS):
                break
    return groups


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
            stack.enter_context(group.reader.fetch(requests[group]))
        yield
