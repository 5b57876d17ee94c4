"""Proxies for the reducer and the logger of `DistributedDataParallel` (DDP).

DDP and libraries such as Lightning report to these two objects all that the exchange must know, such as an upcoming
backward pass. So we replace only them, and the wrapper keeps its class and methods. Its pickle omits them both.

Some methods here look private, but DDP calls them by name. `_compat.DDP_NAMES` lists the names that we rely on.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn.parallel import DistributedDataParallel

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.ddp.exchange import Exchange
from gradquorum.torch.ddp.stand_ins import StandIns, replace_reducer
from gradquorum.torch.ddp.tables import Layout, Table
from gradquorum.torch.report import ledger
from gradquorum.torch.sharding.group import ShardGroup
from gradquorum.torch.weights.sparsified.weight import SparsifiedWeight


class SparseReducer:
    """Replaces the reducer of a DDP wrapper. It averages the tables' gradients, and leaves the others to DDP.

    Args:
        ddp: a wrapper that has just been constructed.
        tables: the embedding tables for which all ranks have agreed to use the exchange.
        release: a callback that receives each table's weight when `fall_back_to_ddp` returns the tables to DDP.
        shards: the sharded tables, or None.
    """

    def __init__(
        self,
        ddp: DistributedDataParallel,
        tables: Sequence[Table],
        release: Callable[[Tensor], None],
        shards: ShardGroup | None,
    ) -> None:
        self._wrapper = weakref.ref(ddp)
        self._tables = tables
        self._release = release
        self._all_parameters = _compat.reduced_parameters(ddp)
        reduced = {id(one.parameter) for one in self._all_parameters}
        trained = [table for table in tables if id(table.weight) in reduced]
        self._trained = [table for table in trained if table.layout is not Layout.SHARDED]
        """The replicated tables that are trained."""
        self.shards = shards
        self._stand_ins = StandIns(ddp, self._all_parameters, trained, self)
        self._reducer = ddp.reducer
        self._exchange = Exchange(self._trained, ddp.process_group.size()) if self._trained else None
        vars(ddp).update(reducer=self, logger=_Logger(ddp.logger, self))

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_reducer"), name)

    @property
    def _ddp(self) -> DistributedDataParallel:
        ddp = self._wrapper()
        assert ddp is not None  # Only the wrapper holds this object.
        return ddp

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def prepare_for_backward(self, outputs: list[Tensor]) -> None:
        """Prepare for a backward pass that must be synchronized."""
        self._stand_ins.prepare_for_backward(outputs)
        self.pin_tables()

    def pin_tables(self) -> None:
        """Keep the tables' gradients sparse, so that the ranks need not send whole tables.

        Without this call, `gradquorum run` may switch a table back to dense gradients, for example during evaluation.
        """
        for table in self._trained:
            if type(table.weight) is SparsifiedWeight:
                table.weight.policy.pinned_by.add(self)

    def start_averaging(self) -> None:
        """Announce the gradients of the sharded tables."""
        if self.shards is not None:
            self.shards.start_averaging(requires_gradients=not self._ddp.find_unused_parameters)

    def suspend_averaging(self) -> None:
        """Let the program use the sharded tables, although their gradients are announced."""
        if self.shards is not None:
            self.shards.suspend_averaging()

    def finish_averaging(self) -> None:
        """Average the gradients of all tables."""
        ddp = self._ddp
        for table in self._stand_ins.used_tables():
            table.require_gradient()
        for table in self._trained:
            if ddp.gradient_as_bucket_view and table.weight.grad is not None:
                table.is_used = True  # The gradient would be part of a bucket, and so be averaged in any case.
        if self._exchange is None:
            self._average_shards()
        else:
            include_joined = _compat.divides_by_initial_world_size(ddp)
            self._exchange.average(ddp.process_group, include_joined=include_joined, meanwhile=self._average_shards)

    def _average_shards(self) -> None:
        if self.shards is not None:
            self.shards.finish_averaging()

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _rebuild_buckets(self) -> bool:
        """Call DDP's method, and raise if gradients were not averaged. DDP calls this before each forward pass."""
        if _compat.is_in_distributed_autograd():
            self.fall_back_to_ddp("torch.distributed.autograd does not store gradients in .grad")
            return False
        has_rebuilt = bool(self.__getattr__("_rebuild_buckets")())
        self._stand_ins.prepare_for_forward()
        if has_rebuilt and self._ddp.gradient_as_bucket_view:  # DDP has moved each dense gradient to a new bucket.
            for table in self._trained:
                if table.layout is Layout.DENSE and table.weight.grad is not None:
                    table.weight.grad = table.weight.grad.clone()
        return has_rebuilt

    def _push_all_rebuilt_params(self) -> None:
        """Take part in the exchange, and call DDP's method.

        Under DDP's `join()`, a rank that has run out of inputs calls this in each step, after DDP's own collectives.
        """
        if self._exchange is not None:
            self._exchange.shadow(self._ddp.process_group)
        self.__getattr__("_push_all_rebuilt_params")()

    def _reset_state(self) -> None:
        self._stand_ins.reset()
        self.__getattr__("_reset_state")()

    def _remove_autograd_hooks(self) -> None:
        self._stand_ins.hooks.remove()
        self.__getattr__("_remove_autograd_hooks")()

    def _set_static_graph(self) -> None:
        ddp = self._ddp
        self.fall_back_to_ddp("static_graph is set")
        getattr(ddp.reducer, _compat.SET_STATIC_GRAPH)()

    def fall_back_to_ddp(self, reason: str) -> None:
        """Switch all parameters back to DDP's own reducer. Every rank must call this before the same step."""
        check_may_fall_back(self._tables, reason)
        self._stand_ins.hooks.remove()
        gradients = [(one.parameter, one.parameter.grad) for one in self._all_parameters if not one.is_sparse]
        for table in self._trained:
            self._release(table.weight)  # If this fails, the table stays sparsified, which DDP supports too.
        ddp = self._ddp
        replace_reducer(ddp, self._all_parameters)
        self._stand_ins.hand_over_to(ddp.reducer)
        if ddp.gradient_as_bucket_view:  # The program may hold the gradients that were in the old buckets.
            for parameter, old in gradients:
                if old is not None and parameter.grad is not None:
                    old.data = parameter.grad
        ledger.why_no_exchange = reason


class _Logger:
    """Falls back to DDP's own reducer when the user registers a communication hook.

    DDP notifies its logger just before it registers the hook, so the hook goes to the restored reducer.
    """

    def __init__(self, logger: object, reducer: SparseReducer) -> None:
        self._logger = logger
        self._reducer = reducer

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_logger"), name)

    def _set_comm_hook_name(self, name: str) -> None:
        ddp = self._reducer._ddp  # noqa: SLF001
        self._reducer.fall_back_to_ddp("a communication hook is registered")
        getattr(ddp.logger, _compat.SET_HOOK_NAME)(name)


def check_may_fall_back(tables: Sequence[Table], reason: str) -> None:
    """Raise if there is a table that plain DDP cannot synchronize."""
    for table in tables:
        if table.layout is Layout.SHARDED:
            raise InvalidArgumentError(
                f"{table.name}: a table cannot be sharded if {reason}; change that, or omit shard_tables"
            )
        if table.needs_exchange:
            raise InvalidArgumentError(
                f"{table.name}: a keyed table needs a DistributedDataParallel that can exchange rows, but {reason}; "
                "change that, or use an nn.Embedding"
            )
