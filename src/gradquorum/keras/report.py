"""`explain`: which update each table gets, and why. This module also works without TensorFlow."""

import dataclasses
import logging
import math
import os
from collections.abc import Callable, Iterable, Iterator, Sequence

import keras

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.system.forks import at_fork
from gradquorum.core.values.text import printable
from gradquorum.launcher import notes
from gradquorum.launcher.reports import MAX_LISTED_TABLES, aligned, counted

MIN_TABLE_SIZE = 1 << 18
"""Keras updates a variable with fewer elements about as fast as we would, or faster."""

KERAS = "left to Keras"
UPDATES = {"sparse": "sparse updates", "penalized": "fused updates with an L2 penalty", "dense": "fused full updates"}
"""Our update for each kind of gradient."""
NAMES = "SGD", "Adagrad", "RMSprop", "Adam", "AdamW"

_NO_TABLE = f"no variable with at least {MIN_TABLE_SIZE:,} elements got a sparse gradient"
_NO_OPTIMIZER = "none of our optimizers has made a step; call enable() before you create the optimizer"
_PLAIN_SLOT = (
    "a traced function uses a slot's tf.Variable, or the program took its handle, so that slot gets dense updates "
    "from now on; use the Keras variable instead"
)


@dataclasses.dataclass(frozen=True)
class TableReport:
    """The update of one table, in the step that was last traced or run eagerly.

    Attributes:
        name: the table's path in its model.
        shape: its shape.
        update: "sparse updates", "fused updates with an L2 penalty", "fused full updates" or "left to Keras".
        reason: why the update is slow and what to change, or None.
        stock_reason: why our update has run on stock operations, or None if native kernels have run or Keras has.
        extra_passes: what else passes over the whole table in each step, such as "weight decay".
    """

    name: str
    shape: tuple[int, ...]
    update: str
    reason: str | None = None
    stock_reason: str | None = None
    extra_passes: tuple[str, ...] = ()

    def __str__(self) -> str:
        text = self.update
        if self.update != KERAS:
            text += " on stock operations" if self.stock_reason else " on native kernels"
        if self.extra_passes:
            text += f" (and a pass over all rows for {', for '.join(self.extra_passes)})"
        return f"{text}: {self.reason}" if self.reason else text


@dataclasses.dataclass(frozen=True, repr=False)
class Explanation:
    """The result of `explain`. It prints as a short report.

    Attributes:
        tables: one report per table.
        reason: why `tables` is empty, or None if it is not.
    """

    tables: tuple[TableReport, ...]
    reason: str | None = None

    def __repr__(self) -> str:
        suffix = notes.HUGE_PAGES_SUFFIX if notes.has_option(notes.KERAS_HUGE_PAGES) else ""
        if self.reason:
            return f"gradquorum: no table was sped up, because {printable(self.reason)}{suffix}"
        tables = sorted(self.tables, key=lambda table: (not table.reason, -math.prod(table.shape)))
        lines = [f"gradquorum: {counted(len(tables), 'large table')} in Keras{suffix}"]
        lines += aligned([(table.name, table.shape, [str(table)]) for table in tables[:MAX_LISTED_TABLES]])
        if others := tables[MAX_LISTED_TABLES:]:
            lines.append(f"  and {len(others):,} more, of which {sum(not one.reason for one in others):,} are fast")
        for reason in sorted({table.stock_reason for table in tables if table.stock_reason}):
            lines.append(f"  stock operations ran, because {printable(reason)}")
        return "\n".join(lines)


@dataclasses.dataclass(eq=False)
class TableLog:
    """What an optimizer has decided for one large variable. It outlives both, for the report at exit."""

    name: str
    shape: tuple[int, ...]
    stock_reason: Callable[[], str | None]
    dense_reason: str | None = None
    """What to say if its update gets a dense gradient. It is None unless rows are looked up in the variable."""
    extra_passes: tuple[str, ...] = ()
    is_looked_up: bool = False
    update: str | None = None
    reason: str | None = None
    has_plain_slot: bool = False

    def record(self, update: str, reason: str | None, logged: set[str]) -> None:
        """Record a decision. Log its reason, unless the optimizer has `logged` that."""
        self.update, self.reason = update, reason
        _logs[self] = None
        if reason and reason not in logged:
            logged.add(reason)
            action = "leaves the update of %r to Keras" if update == KERAS else "updates all rows of %r"
            logging.getLogger("gradquorum").warning(f"gradquorum {action}, because %s.", self.name, reason)

    def record_plain_slot(self) -> None:
        """Record that a slot is no longer lazy, and log that once."""
        if not self.has_plain_slot:
            logging.getLogger("gradquorum").warning(
                "gradquorum updates %r more slowly, because %s.", self.name, _PLAIN_SLOT
            )
        self.has_plain_slot = True

    def report(self) -> TableReport:
        """Return the last decision."""
        stock_reason = None if self.update == KERAS else self.stock_reason()
        reason = self.reason or (_PLAIN_SLOT if self.has_plain_slot else None)
        return TableReport(self.name, self.shape, self.update or KERAS, reason, stock_reason, self.extra_passes)


_logs: dict[TableLog, None] = {}
"""The tables that this process has trained and not yet reported, in order."""
optimizer_classes: set[type] = set()
"""The classes of the optimizers that it has created under `enable`, or built with our import."""
at_fork(after_in_child=_logs.clear)
at_fork(after_in_child=optimizer_classes.clear)


def explain(subject: keras.Model | keras.optimizers.Optimizer | None = None) -> Explanation:
    """Return which update each table gets, or why Keras keeps it and what to change. Call this after a training step.

    Args:
        subject: A compiled model or an optimizer, which may be Keras's own. With your own loop, pass the optimizer.
            By default, the report covers all tables that our optimizers have trained in this process.

    Raises:
        InvalidArgumentError: `subject` is neither of these.
    """
    if subject is None:
        reason = min(_foreign_reasons(), default=_NO_TABLE if optimizer_classes else _NO_OPTIMIZER)
        return Explanation(_reports(_logs), None if _logs else reason)
    optimizer = getattr(subject, "optimizer", subject)
    if not isinstance(optimizer, keras.optimizers.Optimizer):
        kind = f"{type(subject).__module__}.{type(subject).__name__}"
        raise InvalidArgumentError(f"explain: expected a compiled model or an optimizer of Keras 3, got a {kind}")
    tables: list[TableReport] = []
    reason = _NO_TABLE
    for inner in _unwrapped(optimizer):
        dispatcher = getattr(inner, "_gradquorum", None)
        if dispatcher and dispatcher.has_stepped:
            tables += _reports(dispatcher.logs.values())
        elif foreign := _why_foreign(type(inner)):
            variables = getattr(inner, "_trainable_variables", None) or getattr(subject, "trainable_weights", [])
            tables += [TableReport(name_of(one), tuple(one.shape), KERAS, foreign) for one in _guess_tables(variables)]
            reason = reason if variables else foreign
        else:
            reason = "the optimizer has not made a step yet"
    return Explanation(tuple(tables), None if tables else reason)


def print_final_report() -> None:
    """Report all tables of this process, once. Without a table, leave the reason to `gradquorum run`."""
    if _logs:
        notes.say("\n  ".join([str(explain()), *map(printable, _foreign_reasons())]))
        notes.add(notes.REPORTED)
    elif optimizer_classes:
        notes.add(notes.NO_TABLE, str(explain()))
    _logs.clear()


def why_unsupported() -> str | None:
    """Return why this process's Keras is not one that we speed up, or None."""
    if keras.backend.backend() != "tensorflow":
        return f"Keras's backend is {keras.backend.backend()}; our optimizers need KERAS_BACKEND=tensorflow"
    if os.environ.get("TF_USE_LEGACY_KERAS") in ("1", "true", "True"):
        return "TF_USE_LEGACY_KERAS makes tf.keras Keras 2, whose compile rejects our optimizers; they need Keras 3"
    return None


def name_of(variable: keras.Variable) -> str:
    """Return the name of a variable of Keras or TensorFlow."""
    return str(getattr(variable, "path", variable.name))


def _reports(logs: Iterable[TableLog]) -> tuple[TableReport, ...]:
    """Report the embedding tables. If there are none, report the other variables that got our update."""
    decided = [log for log in list(logs) if log.update]
    return tuple(log.report() for log in [log for log in decided if log.is_looked_up] or decided)


def _foreign_reasons() -> list[str]:
    return sorted(filter(None, map(_why_foreign, optimizer_classes)))


def _unwrapped(optimizer: keras.Optimizer) -> Iterator[keras.Optimizer]:
    """Yield the optimizers inside a `LossScaleOptimizer` or a `MultiOptimizer`, or else the optimizer itself."""
    inner = getattr(optimizer, "inner_optimizer", optimizer)
    yield from getattr(inner, "optimizers", [inner])


def _why_foreign(kind: type) -> str | None:
    """Return why the optimizers of a class do not use our updates. Return None if they do, or only wrap others."""
    if hasattr(kind, "_gradquorum_rule") or kind.__name__ in ("LossScaleOptimizer", "MultiOptimizer"):
        return None
    if keras.backend.backend() != "tensorflow":
        return why_unsupported()
    base = next((one for one in kind.__mro__ if one.__name__ in NAMES and one.__module__.startswith("keras.")), None)
    if base is None:
        return f"the optimizer {kind.__name__} is not supported; use one of {', '.join(NAMES)}"
    ours = f"gradquorum.keras.optimizers.{base.__name__}"
    if base is kind:
        return f"the optimizer is Keras's own; use {ours}, or gradquorum run --keras"
    return f"the optimizer {kind.__name__} is a subclass of Keras's; derive it from {ours}"


def _guess_tables(variables: Sequence[keras.Variable]) -> list[keras.Variable]:
    return [one for one in variables if math.prod(one.shape) >= MIN_TABLE_SIZE and "kernel" not in one.name]
