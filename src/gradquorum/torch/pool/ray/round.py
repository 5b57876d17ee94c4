"""The gradient of the tables on the shards, from the workers' round to the optimizers' steps."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, cast

from gradquorum.api.groups import AccumulatorGroup
from gradquorum.api.internal import target_of
from gradquorum.api.parameters import Parameters, store_of
from gradquorum.core.host.control import RollBack
from gradquorum.tables.optimizers import RowOptimizer
from gradquorum.targets.ray.client.store import ShardStore
from gradquorum.targets.ray.protocol.parameters import MemberStep
from gradquorum.torch.gradients import apply_grad, take_grad
from gradquorum.torch.weights.sharded import ShardedGradient, reporting_deaths


class TableRound:
    """Keeps a complete round on the shards until the optimizers have said what to do with it.

    One update uses the round up. So it is made when no gradient is pending any more, or else when the tables are next
    needed. If some are pending then, they come into the chief as ordinary gradients, and go back with their step.

    Attributes:
        store: of the tables.
        stamp: of the last update. The chief does not wait for it, so the workers' lookups must.
        pending: by member, the gradients in the round that have been neither stepped by nor dropped.
    """

    def __init__(self, group: AccumulatorGroup, params: Parameters, weights: Mapping[str, Any]) -> None:
        self.store = cast(ShardStore, store_of(params))
        self.pending: dict[str, ShardedGradient] = {}
        self.stamp = (0, 0)
        self._group, self._weights = group, weights
        self._step = 0
        """The round's. It only rises, so that a late gradient is stale for good."""
        self._is_empty = True
        """Whether the round is known to hold nothing, and to be at `_step`. Any exception leaves this False."""
        self._num_gradients = 0
        """In the round, once it is complete."""
        self._steps: dict[str, MemberStep] = {}
        """Those that optimizers have asked for, and the shards have not made yet."""
        self._norms: dict[float, dict[str, float]] = {}
        self._num_loads = 0

    def begin(self) -> int:
        """Make the steps that are due, drop all other gradients, and return the step of an empty round."""
        for weight in self._weights.values():
            weight.grad = None
        self.make_steps()
        with reporting_deaths():
            return self._open()

    def complete(self, num_gradients: int, reached: Iterable[str]) -> None:
        """Note that the round holds all its gradients, and which tables they have rows of."""
        self._num_gradients, self._norms = num_gradients, {}
        self.pending = {name: ShardedGradient(self._weights[name]) for name in reached}

    def abort(self) -> None:
        """Give a round up. It is emptied before its next use."""
        self._use_up()

    def norm(self, name: str, order: float) -> float:
        """Return the norm of a member of the round."""
        self._follow_loads()
        if self._num_gradients and order not in self._norms:
            with reporting_deaths():
                self._norms[order] = self.store.norms(self._num_gradients, order)
        return self._norms.get(order, {}).get(name, 0.0)

    def step(self, optimizers: Mapping[str, RowOptimizer]) -> None:
        """Step those of these tables that have a gradient, which is None afterwards."""
        self._follow_loads()
        grads = {name: grad for name in optimizers if (grad := self._weights[name].grad) is not None}
        if all(self.pending.get(name) is grad for name, grad in grads.items()):
            self._steps |= {name: _member_step(optimizers[name], self.pending.pop(name).factor) for name in grads}
            if not self.pending:
                self.make_steps()
            return
        self.fetch_gradients()
        grads = {name: grad for name in grads if (grad := self._weights[name].grad) is not None}
        self._update_by(grads, {name: _member_step(optimizers[name], 1.0) for name in grads})
        for name in grads:
            self._weights[name].grad = None

    def make_steps(self) -> None:
        """Have the shards make the steps that optimizers have asked for."""
        self._follow_loads()
        if self._steps and self.pending:
            self.fetch_gradients()
        elif self._steps:
            num_gradients, steps, _ = self._use_up()
            with reporting_deaths():
                self._update(num_gradients, steps)

    def fetch_gradients(self) -> None:
        """Make the steps that are due, and turn the pending gradients into ordinary ones."""
        self._follow_loads()
        if not self.pending:
            self.make_steps()
            return
        num_gradients, steps, pending = self._use_up()
        with reporting_deaths():
            grads = take_grad(self._group, num_gradients, timeout=0)
        self._step, self._is_empty = self._step + 1, True
        for name, gradient in pending.items():
            weight, grad = self._weights[name], cast(Any, grads[name]).mul_(gradient.factor)
            weight.grad = grad if weight.grad is None else weight.grad + grad
        if steps:
            self._update_by({name: grads[name] for name in steps}, steps)

    def _update_by(self, grads: Mapping[str, Any], steps: dict[str, MemberStep]) -> None:
        """Step tables by gradients that the chief has."""
        with reporting_deaths():
            apply_grad(self._group, grads, local_step=self._open(), worker=0)
            self._update(1, steps)

    def _update(self, num_gradients: int, steps: dict[str, MemberStep]) -> None:
        self._step, self.stamp = self.store.update_members(num_gradients, steps)
        self._is_empty = True

    def _open(self) -> int:
        """Empty the round unless it is empty, and return its step."""
        self._use_up()
        if not self._is_empty:
            self._step += 1
            target_of(self._group).control(RollBack(self._step))
        self._is_empty = False
        return self._step

    def _use_up(self) -> tuple[int, dict[str, MemberStep], dict[str, ShardedGradient]]:
        """Forget the round, and return what was known of it."""
        known = self._num_gradients, self._steps, self.pending
        self._num_gradients, self._steps, self.pending, self._norms = 0, {}, {}, {}
        return known

    def _follow_loads(self) -> None:
        """Notice a `Parameters.load`, which has discarded the round and set its step."""
        if self._num_loads != self.store.num_loads:
            self._use_up()
            self._is_empty, self._num_loads = False, self.store.num_loads


def _member_step(optimizer: RowOptimizer, factor: float) -> MemberStep:
    return MemberStep(optimizer.learning_rate(0), None if factor == 1 else factor, optimizer)
