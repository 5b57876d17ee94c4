"""Represents the tables in DDP's reducer, so that the reducer alone decides when gradients are averaged.

The reducer has a one-element stand-in at each table's index, and is told of the stand-in whatever it would have seen of
the table. So it starts, finishes and raises as under plain DDP.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Sequence
from typing import Protocol

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel

from gradquorum.torch import _compat
from gradquorum.torch.ddp.tables import Table
from gradquorum.torch.weights.node_hooks import NodeHooks
from gradquorum.torch.weights.swapping import record_reducer_hooks


def replace_reducer(ddp: DistributedDataParallel, reduced: Sequence[_compat.Reduced]) -> None:
    """Give a wrapper a new PyTorch reducer for these parameters. This runs no collective."""
    parameters = [one.parameter for one in reduced]
    record_reducer_hooks(ddp, parameters)
    with contextlib.ExitStack() as undo:
        for parameter in parameters:
            if not parameter.requires_grad:  # It was frozen after wrapping, and may be unfrozen again.
                parameter.requires_grad_(True)
                undo.callback(parameter.requires_grad_, False)
        _compat.rebuild_reducer(ddp, reduced)


class Listener(Protocol):
    """Averages the tables' gradients."""

    def start_averaging(self) -> None:
        """Begin without blocking, because all tables have their gradients. This call may be repeated."""

    def suspend_averaging(self) -> None:
        """Note that the backward pass has ended, but the reducer still lacks gradients."""

    def finish_averaging(self) -> None:
        """Average, because the reducer has finished. So these collectives follow the reducer's on every rank."""


class StandIns:
    """Gives a wrapper a new reducer, with stand-ins for the tables.

    Args:
        ddp: the wrapper.
        reduced: the parameters of plain DDP's reducer.
        tables: the tables among them.
        listener: is told how far a backward pass has come. It is referenced weakly.
    """

    def __init__(
        self,
        ddp: DistributedDataParallel,
        reduced: Sequence[_compat.Reduced],
        tables: Sequence[Table],
        listener: Listener,
    ) -> None:
        parameters = [one.parameter for one in reduced]
        indices = {id(parameter): index for index, parameter in enumerate(parameters)}
        self._tables = {indices[id(table.weight)]: table for table in tables}
        others = [one for index, one in enumerate(parameters) if index not in self._tables]
        self._has_others = bool(others)
        self._stand_ins: dict[int, Tensor] = {}
        self._graphs: dict[int, Tensor] = {}
        """For each table, an output whose graph leads to the stand-in."""
        replaced = list(reduced)
        for index in self._tables:
            # With the dtype of another parameter, a stand-in shares its bucket, and costs no collective.
            stand_in = nn.Parameter(torch.zeros(1, dtype=(others or parameters)[0].dtype, device="cpu"))
            self._stand_ins[index] = stand_in
            replaced[index] = _compat.Reduced(reduced[index].name, stand_in, False)
            with torch.enable_grad():
                self._graphs[index] = stand_in.sum()
        replace_reducer(ddp, replaced)
        self._reducer = ddp.reducer
        self._finds_unused = ddp.find_unused_parameters
        self._listener: Listener = weakref.proxy(listener)
        self._is_blind = False
        """Whether DDP found no tensor in the latest output, so that it cannot know which tables to wait for."""
        self._used_without_sync: set[int] = set()
        self.hooks = NodeHooks(parameters, self._note_gradient)
        self.reset()

    def reset(self) -> None:
        """Stop expecting a backward pass."""
        self._is_expecting = False
        self._awaited: set[int] = set()
        """The tables for which the reducer waits."""
        self._has_reducer_started = False
        self._running_passes: set[int] = set()
        self._has_local_gradients = False
        """Whether an expected backward pass has produced gradients that are not averaged yet."""

    def prepare_for_forward(self) -> None:
        """Raise if a backward pass should have been averaged, and was not."""
        self._is_blind = False
        if self._has_local_gradients:
            raise RuntimeError(
                "Expected to have finished reduction in the prior iteration before starting a new one, but the last "
                "backward pass was not averaged over the ranks. It was interrupted, or it reached only tables that the "
                "outputs of `forward` do not depend on. Return tensors, and compute the loss from them"
            )

    def prepare_for_backward(self, outputs: list[Tensor]) -> None:
        """Make the reducer expect a backward pass from `outputs`."""
        self.reset()
        # A table may have been converted, or swapped while it was frozen.
        self.hooks.renew([table.weight for table in self._tables.values()])
        self._awaited = set(self._tables)
        if self._finds_unused:
            self._is_blind = not outputs
            self._awaited = self.hooks.reachable(self._awaited, outputs)
            outputs = [*outputs, *(self._graphs[index] for index in self._awaited)]
        self._reducer.prepare_for_backward(outputs)
        self._is_expecting = True

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _note_gradient(self, index: int) -> None:
        table = self._tables.get(index)
        if table is not None and table.weight.grad is not None:
            table.is_used = True
        if not self._is_expecting:
            self._has_local_gradients |= self._is_blind
            self._used_without_sync.add(index)
            if table is not None:
                self._run_reducers_hook(index)  # The reducer records the parameters that `no_sync` passes use.
            return
        self._has_local_gradients = True
        # Reentrant checkpointing nests backward passes.
        if (current := _compat.backward_id()) not in self._running_passes:
            self._running_passes.add(current)
            _compat.after_backward(functools.partial(self._end_pass, current))
        if table is None:
            self._has_reducer_started = True  # The reducer has its own hook on this parameter.
        else:
            self._mark_ready(index)

    def _mark_ready(self, index: int) -> None:
        """Tell the reducer of a table's gradient, if it waits for one.

        Plain DDP rejects a second or unexpected gradient, because it has already sent the first. We send later.
        """
        if not self._awaited and not self._has_reducer_started:
            # The reducer might never start. Let it raise, unless the model has only tables, and we can do without it.
            self._awaited.add(index)
            if self._is_blind and not self._has_others:
                self._reducer.prepare_for_backward([self._graphs[index]])
        if index in self._awaited:
            self._awaited.remove(index)
            self._has_reducer_started = True
            self._run_reducers_hook(index)

    def _run_reducers_hook(self, index: int) -> None:
        if self._finds_unused:  # The hook counts a parameter as used if it has a gradient.
            stand_in = self._stand_ins[index]
            stand_in.grad = torch.zeros_like(stand_in) if self._tables[index].is_used else None
        _compat.mark_ready(self._reducer, index)

    def hand_over_to(self, reducer: dist.Reducer) -> None:
        """Tell a reducer that takes over within a step what has happened in that step."""
        for index in self._used_without_sync:
            _compat.mark_ready(reducer, index)
        if self._is_expecting:  # With `find_unused_parameters`, the backward pass raises for lack of the outputs.
            reducer.prepare_for_backward([])

    def used_tables(self) -> list[Table]:
        """Return the tables whose stand-ins the reducer has just averaged."""
        if not self._finds_unused:
            return list(self._tables.values())
        is_used = _compat.used_parameters(self._reducer)
        return [table for index, table in self._tables.items() if is_used[index]]

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _end_pass(self, ended: int) -> None:
        self._running_passes.discard(ended)
        if self._has_reducer_started and not self._running_passes and not self._awaited:
            self._listener.start_averaging()
            # The reducer finishes in a callback too. One that is queued by a callback runs after all others.
            _compat.after_backward(self._after_reducer)

    @torch.compiler.disable  # type: ignore[untyped-decorator]
    def _after_reducer(self) -> None:
        if _compat.is_reducing(self._reducer):
            self._listener.suspend_averaging()
        else:
            self.reset()
            self._used_without_sync.clear()
            self._listener.finish_averaging()
