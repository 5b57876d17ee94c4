"""Tracks the embedding gradients of a worker pool on Ray, from their accumulation until the optimizers apply them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from typing import Any, cast

from gradquorum.api.groups import AccumulatorGroup
from gradquorum.api.parameters import Parameters, store_of
from gradquorum.core.accumulator.control import RollBack
from gradquorum.tables.optimizers import RowOptimizer
from gradquorum.targets.ray.client.store import ShardStore
from gradquorum.targets.ray.protocol.parameters import MemberStep, pack_optimizer
from gradquorum.torch.weights.placeholders.initializers import Drawing
from gradquorum.torch.workers.gradients import apply_grad, take_grad
from gradquorum.torch.workers.pool.ray.weight import RayTableGradient, reporting_deaths


class TableRound:
    """Keeps a round on the shards until the optimizers have requested their updates.

    An update on the shards consumes the gradients of all tables at once, but the tables may have different optimizers.
    So `optimizer.step()` only requests an update, which runs once every table with a gradient has a request.

    If a table is read while some requests are still missing, the requested updates must run immediately. That would
    discard the gradients of the tables that have no request yet. So the chief first fetches those gradients as ordinary
    tensors, and sends each one back when its optimizer steps.

    Attributes:
        store: the storage of the tables.
        stamp: the id of the last update. Workers wait for that update to finish before they read rows.
        has_updated: whether the shards have applied any update.
        pending: the gradients in the round that have no update request yet and were not dropped, by table name.
        check_loaded: raises if an operation would use a table that the program has yet to initialize or load.
    """

    def __init__(self, group: AccumulatorGroup, params: Parameters, weights: Mapping[str, Any]) -> None:
        self.store = cast(ShardStore, store_of(params))
        self.pending: dict[str, RayTableGradient] = {}
        self.stamp = (0, 0)
        self.has_updated = False
        self.check_loaded: Callable[[str, str], None] = lambda operation, name: None
        self._group, self._weights = group, weights
        self._step = 0
        """The accumulator's step. It never decreases, so a gradient from an earlier round is always stale."""
        self._is_empty = True
        """Whether the accumulator is known to be empty and at `_step`. It stays False if a round fails midway."""
        self._num_gradients = 0
        """The number of gradients in the round, once it is complete."""
        self._steps: dict[str, MemberStep] = {}
        """The updates that optimizers have requested and the shards have not applied yet."""
        self._norms: dict[float, dict[str, float]] = {}
        """The cached norms of the gradients, by the order of the norm and by table name."""
        self._num_loads = 0
        """The number of checkpoint loads that this object has noticed."""

    def begin(self) -> int:
        """Apply the requested updates, drop all other gradients, and return the step of a new, empty round."""
        for weight in self._weights.values():
            weight.grad = None
        self.make_steps()
        with reporting_deaths():
            return self._open()

    def complete(self, num_gradients: int, reached: Iterable[str]) -> None:
        """Record that the round has all its gradients. `reached` names the tables that got a gradient."""
        self._num_gradients, self._norms = num_gradients, {}
        self.pending = {name: RayTableGradient(self._weights[name]) for name in reached}

    def abort(self) -> None:
        """Abort the round. The accumulator is emptied before its next use."""
        self._reset()

    def norm(self, name: str, order: float) -> float:
        """Return the norm of one table's gradient in the round."""
        self._reset_if_loaded()
        if self._num_gradients and order not in self._norms:
            with reporting_deaths():
                self._norms[order] = self.store.norms(self._num_gradients, order)
        return self._norms.get(order, {}).get(name, 0.0)

    def step(self, optimizers: Mapping[str, RowOptimizer]) -> None:
        """Request an update for each table named in `optimizers` that has a gradient, and set its `.grad` to None."""
        self._reset_if_loaded()
        grads = {name: grad for name in optimizers if (grad := self._weights[name].grad) is not None}
        if all(self.pending.get(name) is grad for name, grad in grads.items()):
            self._steps |= {name: _member_step(optimizers[name], self.pending.pop(name).factor) for name in grads}
            if not self.pending:
                self.make_steps()
            return
        # At least one gradient is an ordinary tensor in the chief, so update these tables from the chief.
        self.fetch_gradients()
        grads = {name: grad for name in grads if (grad := self._weights[name].grad) is not None}
        self._update_from_chief(grads, {name: _member_step(optimizers[name], 1.0) for name in grads})
        for name in grads:
            self._weights[name].grad = None

    def draw(self, name: str, drawing: Drawing) -> None:
        """Run an initializer on the shards."""
        self.make_steps()
        with reporting_deaths():
            self.store.draw(name, drawing.initializer, drawing.draw_seed())

    def make_steps(self) -> None:
        """Have the shards apply the updates that optimizers have requested."""
        self._reset_if_loaded()
        if self._steps and self.pending:
            self.fetch_gradients()
        elif self._steps:
            num_gradients, steps, _ = self._reset()
            with reporting_deaths():
                self._update(num_gradients, steps)

    def fetch_gradients(self) -> None:
        """Apply the requested updates, and fetch the pending gradients into the chief as ordinary gradients."""
        self._reset_if_loaded()
        if not self.pending:
            self.make_steps()
            return
        num_gradients, steps, pending = self._reset()
        with reporting_deaths():
            grads = take_grad(self._group, num_gradients, timeout=0)
        self._step, self._is_empty = self._step + 1, True
        for name, gradient in pending.items():
            weight, grad = self._weights[name], cast(Any, grads[name]).mul_(gradient.factor)
            weight.grad = grad if weight.grad is None else weight.grad + grad
        if steps:
            self._update_from_chief({name: grads[name] for name in steps}, steps)

    def _update_from_chief(self, grads: Mapping[str, Any], steps: dict[str, MemberStep]) -> None:
        """Send gradients from the chief to the shards, and update the tables with them."""
        with reporting_deaths():
            apply_grad(self._group, grads, local_step=self._open(), worker=0)
            self._update(1, steps)

    def _update(self, num_gradients: int, steps: dict[str, MemberStep]) -> None:
        self._step, self.stamp, _ = self.store.update_members(num_gradients, steps)
        self._is_empty = self.has_updated = True

    def _open(self) -> int:
        """Empty the accumulator if necessary, and return its step."""
        self._reset()
        if not self._is_empty:
            self._step += 1
            self._group._client.control(RollBack(self._step))  # Drop all gradients, and set the step.
        self._is_empty = False
        return self._step

    def _reset(self) -> tuple[int, dict[str, MemberStep], dict[str, RayTableGradient]]:
        """Clear the round's state, and return its number of gradients, requested updates and pending gradients."""
        known = self._num_gradients, self._steps, self.pending
        self._num_gradients, self._steps, self.pending, self._norms = 0, {}, {}, {}
        return known

    def _reset_if_loaded(self) -> None:
        """Forget the round if a checkpoint was loaded. A load discards the gradients and sets the step."""
        if self._num_loads != self.store.num_loads:
            self._reset()
            self._is_empty, self._num_loads = False, self.store.num_loads


def _member_step(optimizer: RowOptimizer, factor: float) -> MemberStep:
    """Return the request to update one table, with its gradient scaled by `factor`."""
    return MemberStep(optimizer.learning_rate(0), None if factor == 1 else factor, pack_optimizer(optimizer))
