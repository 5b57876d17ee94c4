"""The weight of a sparsified table, and the decision whether its rows wait in a step."""

from __future__ import annotations

import functools
import logging
import weakref
from collections.abc import Sequence
from typing import Protocol, Self

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.optim.adam import Adam
from torch.optim.adamw import AdamW
from torch.optim.optimizer import register_optimizer_step_pre_hook

from gradquorum.core.engine.dense_adam import AdamStep, AdamTable, Backlog, Floats
from gradquorum.core.system.mappings import is_loaded_checkpoint
from gradquorum.torch import _compat
from gradquorum.torch.report import FIRST_STEP, ledger
from gradquorum.torch.tensors import as_array
from gradquorum.torch.weights.base import MemberWeight
from gradquorum.torch.weights.bypasses import close_bypasses, reopen_bypasses
from gradquorum.torch.weights.gradients import TableGradient, has_rows
from gradquorum.torch.weights.swapping import become, is_held_by_pytorch
from gradquorum.torch.weights.waiting import Alias, WaitingRows, Watched

MOMENTS = "exp_avg", "exp_avg_sq"
"""The names of Adam's moments in an optimizer's state."""
_MOST_TOUCHED = 0.25
"""If a step touches a larger share of the rows, one pass over all of them is quicker."""
_FOREIGN_MEMORY = "NumPy, a file or another process may have its memory\nGive it its own: weight.data = weight.clone()"
_NOT_DEFERRED = "defer=False keeps all rows up to date"

_logger = logging.getLogger("gradquorum")
_in_use: weakref.WeakSet[WaitingPolicy] = weakref.WeakSet()
"""The policies of all sparsified tables."""


class SparsifiedWeight(Watched, torch.nn.Parameter):
    """A parameter with all its numbers, whose lookups have gradients of rows, and whose resting rows may wait.

    Attributes:
        policy: decides whether they do.
    """

    policy: WaitingPolicy
    grad = vars(MemberWeight)["grad"]

    def __new__(cls, data: Tensor, requires_grad: bool = True) -> Tensor:  # type: ignore[misc]
        """Return a plain parameter. Libraries rebuild one as ``type(weight)(data)``, with any dtype and device."""
        return torch.nn.Parameter(data, requires_grad)

    @classmethod
    def on(cls, data: Tensor, requires_grad: bool = True) -> Self:
        """Make one on a tensor's memory, like `torch.nn.Parameter`."""
        close_bypasses()
        self = _compat.make_subclass(cls, data, requires_grad)
        self.waiting = WaitingRows()
        self.policy = WaitingPolicy()
        _in_use.add(self.policy)
        return self

    def __deepcopy__(self, memo: dict[int, object]) -> Tensor:
        if self.policy.is_automatic:  # The copy is found again if it is trained.
            return super().__deepcopy__(memo)
        other = self.on(self.whole("deepcopy").clone(), self.requires_grad)
        other.policy.name = self.policy.name
        other.policy.defers = self.policy.defers
        return other


@torch.inference_mode(False)
def make_sparsified(weight: Tensor) -> bool:
    """Turn a parameter into a `SparsifiedWeight`. Return False if it is in use, as by compiled code."""
    if weakref.getweakrefs(weight) or is_held_by_pytorch(weight):
        return False
    content = SparsifiedWeight.on(weight.detach(), weight.requires_grad)
    vars(content).update(vars(weight))
    return become(weight, content, weight.grad)


@torch.inference_mode(False)
def make_plain(weight: SparsifiedWeight) -> bool:
    """Undo `make_sparsified`. Return False if the weight is in use; then its rows only stop waiting, for good."""
    weight.policy.defers = False
    weight.waiting.end()
    for moment in weight.policy.watched_moments():
        become(moment, moment.memory(), None)
    # `enable` lets only views and graphs hold its tables, and those pass their gradients on.
    if not weight.policy.is_automatic and is_held_by_pytorch(weight):
        return False
    policy = weight.policy
    grad = weight.grad
    if type(grad) is TableGradient:
        grad = grad.dense()
    if not become(weight, weight.as_plain("unsparsify"), grad):
        return False
    _in_use.discard(policy)
    return True


def unpatch_if_unused() -> None:
    """Leave PyTorch as it was, unless some table is still sparsified."""
    if not _in_use:
        reopen_bypasses()


class Sharing(Protocol):
    """What a table needs of a pool whose workers look its rows up."""

    def has(self, weight: SparsifiedWeight) -> bool:
        """Tell whether the weight's memory is the pool's."""

    def share(self, weight: SparsifiedWeight, moments: Sequence[Tensor], backlog: Backlog) -> Backlog:
        """Move the moments to where workers can read them, and return a backlog that is there too."""


class WaitingPolicy:
    """Decides for each of Adam's steps whether a table's resting rows wait. It goes by counts, so that bits repeat.

    Attributes:
        name: the table's name in its model, for the log.
        defers: the argument of `sparsify`.
        is_automatic: whether `enable` has sparsified the table. Its user then gets a report, and no log.
        sharing: the pool on this machine, open or closed, that has given the table its memory.
    """

    def __init__(self) -> None:
        self.name = "a table"
        self.defers = True
        self.is_automatic = False
        self.sharing: Sharing | None = None
        self._moments: list[weakref.ref[Tensor]] = []
        self._looked_at: int | None = None
        self._is_loaded = False
        self._num_steps = self._num_slow_steps = 0
        self._has_logged = self._has_warned = False

    def is_waiting_for(self, weight: SparsifiedWeight, state: dict[str, Tensor]) -> bool:
        """Tell whether rows are waiting with the very moments that an optimizer's state has now."""
        if weight.waiting.table is None:
            return False
        mean, square = self._moments
        return state.get("exp_avg", False) is mean() and state.get("exp_avg_sq", False) is square()

    def watched_moments(self) -> list[Alias]:
        """Return those of the moments that an optimizer still has as watched tensors."""
        return [moment for one in self._moments if type(moment := one()) is Alias]

    def try_step(
        self,
        weight: SparsifiedWeight,
        state: dict[str, Tensor],
        step: AdamStep,
        ids: NDArray[np.int64] | None,
        values: Floats,
    ) -> bool:
        """Step the touched rows, and let the others wait. Or return False, with all rows ready for one pass."""
        waiting = weight.waiting
        with _compat.unguarded():
            shape = weight.shape
            obstacle = self.obstacle(weight, step, ids)
            if obstacle is None and waiting.table is None:
                obstacle = self._begin(weight, state)
            waiting.whole_use = None
        if obstacle is None and ids is not None and waiting.step(step, ids, values):
            self.count_quick_step(shape, ids)
            return True
        waiting.end()
        self.count_slow_step(shape, obstacle or "its betas or its weight decay are too extreme")
        return False

    def obstacle(self, weight: SparsifiedWeight, step: AdamStep, ids: NDArray[np.int64] | None) -> str | None:
        """Return why rows cannot wait in this step, or None."""
        if not self.defers:
            return _NOT_DEFERRED
        if step.penalty:
            return "Adam's weight_decay gives every row a gradient\nAdamW's does not, but it trains another model."
        if ids is None:
            return why_dense(weight)
        if use := weight.waiting.whole_use:
            return use if use == FIRST_STEP else f"all of it is used by {use}"
        if len(ids) > _MOST_TOUCHED * weight.shape[0]:
            return "a step touches over a quarter of its rows"
        if _compat.num_users(weight) > 1 + (weight.waiting.table is not None):
            return "something else holds its memory, such as a state_dict, a view, an array or an autograd graph"
        return None

    def _begin(self, weight: SparsifiedWeight, state: dict[str, Tensor]) -> str | None:
        """Turn the moments into watched tensors, and let rows wait. Or return why they cannot."""
        if not self._owns_memory(weight):
            return "other processes share its memory" if weight.is_shared() else _FOREIGN_MEMORY
        moments = [state[name] for name in MOMENTS]
        self._moments = [weakref.ref(one) for one in moments]
        for name, moment in zip(MOMENTS, moments, strict=True):
            # It changes in place, because a program may have kept it, as in the checkpoint that it has loaded.
            if not become(moment, Alias(moment.data, weight.waiting), None):
                return f"a profiler holds its {name}"
            if _compat.num_users(moment) > 1 or moment.is_shared():
                return f"something else holds the memory of its {name}"
        backlog = weight.waiting.make_backlog(as_array(weight.memory()))
        if self.sharing:
            backlog = self.sharing.share(weight, moments, backlog)
        weight.waiting.begin(AdamTable(*(as_array(one.memory()) for one in (weight, *self.watched_moments()))), backlog)
        return None

    def _owns_memory(self, weight: SparsifiedWeight) -> bool:
        if self.sharing:
            return self.sharing.has(weight)
        memory = weight.memory()
        if _compat.is_allocated_by_pytorch(memory):
            return True
        if self._looked_at != memory.data_ptr():  # Looking takes a millisecond, and the file may be deleted later.
            self._is_loaded = is_loaded_checkpoint(memory.data_ptr())
            self._looked_at = memory.data_ptr()
        return self._is_loaded

    def count_row_step(self, weight: SparsifiedWeight, ids: NDArray[np.int64] | None, skips_zero_rows: bool) -> None:
        """Note a step of an optimizer that moves only the rows of its gradient."""
        if ids is not None:
            self.count_quick_step(weight.shape, ids)
        elif skips_zero_rows:
            self.count_slow_step(weight.shape, why_dense(weight))
        else:
            self.count_slow_step(weight.shape, "this optimizer moves all rows of a table without sparse=True")
        weight.waiting.whole_use = None

    def count_quick_step(self, shape: tuple[int, ...], ids: NDArray[np.int64]) -> None:
        """Note a step on only these rows."""
        self._num_steps += 1
        ledger.count_quick_step(self.name, shape, len(ids))

    def count_slow_step(self, shape: tuple[int, ...], reason: str) -> None:
        """Note a step over all rows. Say once why, if that is the rule and not an exception."""
        ledger.count_slow_step(self.name, shape, reason)
        if self.is_automatic or reason is _NOT_DEFERRED:
            return
        self._num_steps += 1
        self._num_slow_steps += 1
        if self._has_logged or self._num_slow_steps < 3 + self._num_steps // 4:
            return
        self._has_logged = True
        level = logging.WARNING if reason is _FOREIGN_MEMORY else logging.INFO
        _logger.log(level, "%s: steps go over the whole table, because %s", self.name, reason.replace("\n", ". "))

    def warn_of_pytorchs(self, shape: tuple[int, ...], name: str) -> None:
        """Say once that PyTorch's optimizer of this name steps the table."""
        ledger.count_slow_step(self.name, shape, f"torch.optim.{name} steps it\nTake gradquorum.torch.optim.{name}.")
        if not self._has_warned:
            self._has_warned = True
            _logger.warning(
                "%s: sparsify gains nothing with torch.optim.%s; take gradquorum.torch.optim.%s", self.name, name, name
            )


def why_dense(weight: SparsifiedWeight) -> str:
    """Return why a table has a dense gradient in this step."""
    use = weight.waiting.whole_use
    if use == FIRST_STEP:
        return use
    if use is not None:
        is_penalty = use.partition(" ")[0].strip("_") in ("norm", "linalg_norm", "linalg_vector_norm", "pow", "square")
        advice = "\nIf that is an L2 penalty, Adam's weight_decay is a faster way to write it." if is_penalty else ""
        return f"all of it is used by {use}{advice}"
    line = weight.grad.content.needed_at if type(weight.grad) is TableGradient else None
    return f"all of its gradient is used at {line}" if line else "its gradient is dense"


@functools.cache
def watch_pytorchs_adam() -> None:
    """From now on, warn a program that calls `sparsify`, but has not changed the import."""
    register_optimizer_step_pre_hook(_check_optimizer)


def _check_optimizer(optimizer: torch.optim.Optimizer, *_: object) -> None:
    if ledger.is_enabled or torch.compiler.is_compiling():
        return
    if type(optimizer) is Adam or type(optimizer) is AdamW:
        for group in optimizer.param_groups:
            for one in group["params"]:
                if type(one) is SparsifiedWeight and has_rows(one.grad):
                    one.policy.warn_of_pytorchs(one.shape, type(optimizer).__name__)


def settle(state: dict[str, Tensor]) -> None:
    """Bring the moments in an optimizer's state up to date, and make them plain tensors again."""
    for name in MOMENTS:
        moment = state.get(name)
        if type(moment) is Alias:
            moment.waiting.end()
            if not become(moment, moment.memory(), None):
                state[name] = moment.memory()
