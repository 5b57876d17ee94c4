"""The choice between our update and Keras's, for each variable and gradient."""

import functools
import logging
from collections.abc import Sequence

import keras
import tensorflow as tf

from gradquorum.keras import _compat, native, penalty, report, self_check, support
from gradquorum.keras._compat import Gradient, Variable, unwrap
from gradquorum.keras.ops import Penalized
from gradquorum.keras.report import MIN_TABLE_SIZE, TableLog
from gradquorum.keras.rules.base import Rule
from gradquorum.keras.table import Table

_logger = logging.getLogger("gradquorum")

_OTHER_KERAS = f"Keras {keras.__version__} does not work as gradquorum expects"


class Dispatcher:
    """An optimizer's tables. The methods take the optimizer, because a reference cycle would delay freeing its slots.

    Args:
        optimizer: An optimizer that has just been built.
        variables: The variables that it was built with.
        ours: Its class, or the class of ours from which that derives.
        rule: The update of that class.
    """

    def __init__(self, optimizer: keras.Optimizer, variables: Sequence[Variable], ours: type, rule: Rule) -> None:
        self.rule = rule
        self.tables: dict[int, Table] = {}
        self.logs: dict[int, TableLog] = {}
        self.has_stepped = False
        self._ours = ours
        self._theirs = next(base for base in ours.__mro__ if base.__module__.startswith("keras."))
        self._is_self_check = hasattr(optimizer, self_check.MARK)
        self._logged: set[str] = set()

        report.optimizer_classes.add(ours)
        for variable in variables:
            weights = unwrap(variable)
            if self._is_large(weights) and not self._is_self_check:
                stock_reason = functools.partial(native.why_stock, native.counter(weights))
                self.logs[id(weights)] = TableLog(report.name_of(variable), tuple(weights.shape), stock_reason)
            if self._is_large(weights) and self._check(optimizer, weights) is None:
                try:
                    slots = {name: _compat.slot_of(optimizer, name, weights) for name in rule.slot_lists}
                    moments = [slots[name] for name in rule.moment_lists]
                    accumulates = optimizer.gradient_accumulation_steps
                    buffer = _compat.slot_of(optimizer, _compat.BUFFERS, weights) if accumulates else None
                    log = self.logs.get(id(weights))
                    self.tables[id(weights)] = Table(weights, moments, buffer, log.record_plain_slot if log else None)
                except Exception:  # A later Keras or TensorFlow may fail in any way.
                    _logger.debug(_OTHER_KERAS, exc_info=True)

    def table_of(self, variable: Variable) -> Table | None:
        """Return a variable's table, if it has one."""
        return self.tables.get(id(unwrap(variable)))

    def observe(self, optimizer: keras.Optimizer, grads: Sequence[Gradient], variables: Sequence[Variable]) -> None:
        """Find out from a step's gradients which large variables are embedding tables."""
        self.has_stepped = True
        for gradient, variable in zip(grads, variables, strict=False) if self.logs else ():
            if log := self.logs.get(id(unwrap(variable))):
                log.dense_reason = support.why_dense(optimizer, gradient, variable)
                log.extra_passes = support.extra_passes(optimizer, variable)
                # Under a strategy, `update_step` gets only a replica's variable. A patch may never call it.
                if self.table_of(variable) is None or support.check_our_patches(self._ours, self._theirs):
                    self.choose(optimizer, gradient, variable)

    def choose(
        self, optimizer: keras.Optimizer, gradient: Gradient, variable: Variable, rate: tf.Tensor | float = 0
    ) -> Table | None:
        """Return the table if we apply this gradient. For an embedding table, record the decision."""
        weights, table = unwrap(variable), self.table_of(variable)
        if not self._is_large(weights):
            return None
        kind: self_check.Kind = "sparse" if isinstance(gradient, tf.IndexedSlices) else "dense"
        reason = self._check(optimizer, weights)
        if reason or table is None:
            reason = reason or _OTHER_KERAS
        elif not support.fits(gradient, weights) or not support.supports_rate(optimizer, rate, weights):
            reason = "its gradient or the learning rate must be broadcast"
        elif kind == "sparse" or self.rule.supports_dense(optimizer, table):
            reason = self._check_step(optimizer, table, kind)
        else:
            table = None
        table = None if reason else table
        self._record(weights, kind, table is not None, reason)
        return table

    def choose_sparse(
        self, optimizer: keras.Optimizer, grads: Sequence[Gradient], variables: Sequence[Variable]
    ) -> dict[int, Table]:
        """Return the tables whose sparse gradients we apply, by place. Return none if a variable is listed twice."""
        tables = {}
        for place, (gradient, variable) in enumerate(zip(grads, variables, strict=False)):
            if isinstance(gradient, tf.IndexedSlices) and (table := self.choose(optimizer, gradient, variable)):
                tables[place] = table
        return {} if _has_duplicates(variables) else tables

    def choose_penalized(
        self, optimizer: keras.Optimizer, grads: Sequence[Gradient], variables: Sequence[Variable]
    ) -> dict[int, tuple[Table, Penalized]]:
        """Return the tables whose gradients have an L2 penalty that we apply, and those gradients, by place."""
        if tf.executing_eagerly() or _has_duplicates(variables):
            return {}
        found = {}
        for place, (gradient, table) in enumerate(zip(grads, map(self.table_of, variables), strict=False)):
            if not table or self._check(optimizer, table.weights) or not self.rule.supports_penalty(optimizer, table):
                continue
            is_candidate = penalty.is_sum(gradient) and self._check_step(optimizer, table, "penalized") is None
            if is_candidate and (parts := penalty.split(gradient, table)):
                found[place] = table, parts
        if not found or penalty.may_hide_writes(tf.compat.v1.get_default_graph()):
            return {}
        for table, _ in found.values():
            self._record(table.weights, "penalized", is_ours=True)
        return found

    def _record(self, weights: tf.Variable, kind: self_check.Kind, is_ours: bool, reason: str | None = None) -> None:
        log = self.logs.get(id(weights))
        if log is None:
            return
        is_looked_up = kind != "dense" or bool(log.dense_reason)
        if not is_looked_up and not is_ours:
            return
        if kind == "dense":
            reason = "; also, ".join(filter(None, [reason, log.dense_reason])) or None
        log.is_looked_up |= is_looked_up
        log.record(report.UPDATES[kind] if is_ours else report.KERAS, reason, self._logged)

    def _is_large(self, weights: tf.Variable) -> bool:
        return bool(self._is_self_check or (weights.shape.num_elements() or 0) >= MIN_TABLE_SIZE)

    def _check(self, optimizer: keras.Optimizer, weights: tf.Variable) -> str | None:
        return support.check_variable(weights) or support.check_optimizer(optimizer, self._ours, self._theirs)

    def _check_step(self, optimizer: keras.Optimizer, table: Table, kind: self_check.Kind) -> str | None:
        if reason := self._check_slots(optimizer, table) or support.check_our_patches(self._ours, self._theirs):
            return reason
        if _compat.is_under_xla():
            return "the step is compiled with XLA; jit_compile=False may be faster"
        if self._is_self_check:
            return None
        if self_check.passes(optimizer, self._ours, self._theirs, table.weights.dtype, kind):
            return support.check_patches(self._theirs)
        return _OTHER_KERAS

    def _check_slots(self, optimizer: keras.Optimizer, table: Table) -> str | None:
        buffers = [_compat.BUFFERS] if optimizer.gradient_accumulation_steps else []
        watched = set(map(id, table.variables()))
        for name in *self.rule.slot_lists, *buffers:
            slot = unwrap(_compat.slot_of(optimizer, name, table.weights))
            if slot.device != table.weights.device:
                return "its slots are on another device"
            if name in (*self.rule.moment_lists, *buffers) and id(slot) not in watched:
                return "the program has replaced one of its slots; use the slot's assign method instead"
        return None


def _has_duplicates(variables: Sequence[Variable]) -> bool:
    return len({id(unwrap(variable)) for variable in variables}) < len(variables)
