"""The weight of a sparsified table, and the policy that chooses a sparse or a full update for each step."""

from __future__ import annotations

import functools
import logging
import weakref
from collections.abc import Callable, Sequence
from typing import Protocol, Self

import torch
from torch import Tensor

from gradquorum.core.engine.dense_adam import AdamStep
from gradquorum.core.system.mappings import is_loaded_checkpoint
from gradquorum.torch import _compat
from gradquorum.torch.explanation import FIRST_STEP
from gradquorum.torch.kernels.choice import kernels_on
from gradquorum.torch.kernels.devices import is_on_gpu
from gradquorum.torch.kernels.interface import AbstractDeferredTable, AbstractKernels, AdamTensors
from gradquorum.torch.kernels.sizes import GPU_SPEED, is_small_on_gpu
from gradquorum.torch.report import TableLog, ledger
from gradquorum.torch.weights.addresses import is_handed_out
from gradquorum.torch.weights.base import MemberWeight, memory_of
from gradquorum.torch.weights.gradients import TableGradient, has_rows
from gradquorum.torch.weights.sparsified.bypasses import patch_bypasses, unpatch_bypasses
from gradquorum.torch.weights.sparsified.deferred import DeferredUpdates, flush_if_private
from gradquorum.torch.weights.sparsified.kept import KeptTensors, unwatch_kept_tensors
from gradquorum.torch.weights.sparsified.lockstep import Deferral, Lockstep
from gradquorum.torch.weights.sparsified.moments import MOMENTS, unwatch_moment, watch_moments
from gradquorum.torch.weights.sparsified.watched import (
    Alias,
    Watched,
    as_plain,
    flushed_memory,
    own_attribute,
    stop_watching,
)
from gradquorum.torch.weights.swapping import become, is_held_by_pytorch

HAS_PENALTY = "Adam's weight_decay gives every row a gradient\nAdamW's does not, but it gives different results."
_MOST_TOUCHED = 0.25
"""If a step touches a larger fraction of the rows, a full update is faster."""
_TOUCHES_MANY = "a step touches over a quarter of its rows, so there is no gain from sparsity"
_FOREIGN_MEMORY = "NumPy, a file or another process may share its memory\nTo copy it: weight.data = weight.clone()"
_NOT_DEFERRED = "defer=False keeps all rows up to date"
_PENALTY_ADVICE = "\nIf that is an L2 penalty, exactly c * (w ** 2).sum(), Adam's weight_decay=2 * c for w is faster."
_ONE_RANK = "one of the ranks"
_HELD = "something else holds its memory, such as a detached tensor, a view, an array or an autograd graph"
_HANDED_OUT = "the program has its untyped_storage() or its data_ptr(), through which it may read any row"

_logger = logging.getLogger("gradquorum")
_in_use: weakref.WeakSet[DeferralPolicy] = weakref.WeakSet()
"""The policies of all sparsified tables."""


class SparsifiedWeight(Watched, torch.nn.Parameter):
    """A parameter whose lookups produce row-sparse gradients, and whose untouched rows may have deferred updates.

    Its base class `Watched` intercepts every access, so user code never sees an out-of-date row.

    The attribute `deferred` holds the state of the deferred updates. `deferred.table` is None unless updates are being
    deferred. `deferred.full_access` names an operation that has used the whole table since the last step, or is None.
    """

    policy: DeferralPolicy = own_attribute("policy")
    grad = vars(MemberWeight)["grad"]  # This property is faster than going through `__torch_function__`.

    def __new__(cls, data: Tensor, requires_grad: bool = True) -> Tensor:  # type: ignore[misc]
        """Return a plain parameter. Libraries call ``type(weight)(data)`` with data of any dtype and device."""
        return torch.nn.Parameter(data, requires_grad)

    @classmethod
    def on(cls, data: Tensor, requires_grad: bool = True) -> Self:
        """Create a sparsified weight that shares a tensor's memory, like `torch.nn.Parameter`."""
        patch_bypasses()
        self = cls._watching(data, requires_grad, DeferredUpdates())
        self.policy = DeferralPolicy()
        _in_use.add(self.policy)
        return self

    def find_kernels(self) -> AbstractKernels | None:
        """Also return None if the table has moved to a GPU, where it is too small."""
        with _compat.unguarded():
            if is_small_on_gpu(self, self.policy.min_numel):
                return None
        return super().find_kernels()

    def count_read(self, cost: int, num_elements: int = 0) -> None:
        """Count a read, and flush if the model seems to be under evaluation.

        Evaluation reads a table many times without a step, and reads are cheaper after a flush. So flush as soon as
        the overhead of the reads since the last step reaches the cost of a flush.

        `cost` is the Python overhead of this read. One unit is the time that a flush spends on one element.
        `num_elements` is the size of an embedding lookup, or 0 for any other read.
        """
        deferred = self.deferred
        is_recorded = self.requires_grad and torch.is_grad_enabled()
        if is_recorded and deferred.reads.allows(cost):
            return
        if _compat.is_transformed():  # The read is being traced, or is inside a `torch.func` transform.
            return
        speed = GPU_SPEED if is_on_gpu(self) else 1
        if not is_recorded:
            cost += num_elements // speed
        if not deferred.reads.add(cost, table_size=self.numel() // speed):
            return
        # A flush writes to the rows. If worker processes share them, only the thread that trains the table may write.
        if not deferred.owns_table or not (deferred.is_private or deferred.reads.is_trainer):
            return
        if _compat.is_in_backward() or torch.compiler.is_compiling():
            return
        with deferred.lock:
            deferred.prepare_full_access(self, "an evaluation")
            policy = self.policy
            if (
                policy.release_if_idle
                and not (policy.pinned_by or deferred.is_compiled)
                and deferred.is_private
                and deferred.reads.has_one_reader
                and not is_on_gpu(self)  # The next gradient would be dense, and memory is scarce there.
            ):
                policy.release_if_idle(self)
            # Cache a plain tensor to speed up later lookups. Do so only if this read is itself a lookup. Any other
            # operation might be about to replace the weight's memory, which would invalidate the cached tensor.
            if num_elements and type(self) is SparsifiedWeight:
                deferred.current = self.memory()

    def check_pytorchs_optimizer(self, name: str) -> None:
        """Warn if PyTorch's own Adam undoes the gain of `sparsify`. After `enable`, it uses our step."""
        if name in ("Adam", "AdamW") and not ledger.is_enabled and has_rows(self.grad):
            self.policy.warn_of_torch_optimizer(self.shape, name)

    def __deepcopy__(self, memo: dict[int, object]) -> Tensor:
        policy = getattr(self, "policy", None)  # Another thread may have just made the weight plain.
        if policy is None or policy.is_automatic:  # `enable` finds and sparsifies the copy if the copy is trained.
            return Watched.__deepcopy__(self, memo)
        other = SparsifiedWeight.on(flushed_memory(self, "deepcopy").clone(), self.requires_grad)
        other.policy.log.name = policy.log.name
        other.policy.defers = policy.defers
        other.policy.min_numel = policy.min_numel
        return other


@torch.inference_mode(False)
def make_sparsified(weight: Tensor) -> bool:
    """Turn a parameter into a `SparsifiedWeight`. Return False if it is in use, for example by a view."""
    if is_held_by_pytorch(weight):
        return False
    content = SparsifiedWeight.on(weight.detach(), weight.requires_grad)
    vars(content).update(vars(weight))
    return become(weight, content, weight.grad)


@torch.inference_mode(False)
def make_plain(weight: SparsifiedWeight) -> bool:
    """Undo `make_sparsified`. If the weight is in use, only bring its rows up to date, and return False."""
    policy, deferred = weight.policy, weight.deferred
    with deferred.lock:
        deferred.flush()
        policy.unwatch_moments()
        # A table that `enable` sparsified needs no `is_held_by_pytorch` check. Views and autograd graphs keep working
        # after a swap, and `become` knows of all DDP wrappers that were created under `enable`.
        if (not policy.is_automatic or policy.has_outlived_enable) and is_held_by_pytorch(weight):
            return False
        grad = weight.grad
        if type(grad) is TableGradient:
            grad = grad.dense()
        if not stop_watching(weight, as_plain(weight, "unsparsify"), grad):
            return False
    _in_use.discard(policy)
    return True


def any_is_sparsified() -> bool:
    """Return whether this process has a sparsified table."""
    return bool(_in_use)


def unpatch_if_unused() -> None:
    """Remove the monkey patches that intercept reads of table memory, unless a table is still sparsified."""
    unwatch_kept_tensors()
    if not _in_use:
        unpatch_bypasses()


class Sharing(Protocol):
    """The interface of a pool of worker processes that read a table's rows from shared memory."""

    def has(self, weight: SparsifiedWeight) -> bool:
        """Return whether the weight is stored in the pool's shared memory."""

    def defer(self, weight: SparsifiedWeight, moments: Sequence[Tensor]) -> AbstractDeferredTable:
        """Move the moments into shared memory, and return a table whose backlog is in shared memory too."""


class DeferralPolicy:
    """Decides for each Adam step whether a table's updates are deferred. It uses no clock, so it is deterministic.

    Attributes:
        log: holds the table's name, and counts its updates for the report of what was sped up.
        defers: whether updates may be deferred at all. This is the `defer` argument of `sparsify`.
        min_numel: the `min_numel` argument of `sparsify`, which applies again if the table moves to a GPU.
        release_if_idle: a callback that makes the table a plain parameter during an evaluation. Only `enable` sets it.
        has_outlived_enable: whether `disable` failed to release the table, so that an unknown DDP wrapper may hold it.
        pinned_by: the DDP reducers that exchange the table's rows. While any exists, `release_if_idle` is not called.
        sharing: the worker pool whose shared memory holds the table, or None. The pool may already be closed.
        kept: the tensors from `state_dict`s that share the weight's memory, but do not prevent deferring.
    """

    def __init__(self) -> None:
        self.log = TableLog("a table")
        self.defers = True
        self.min_numel: int | None = 1
        self.release_if_idle: Callable[[SparsifiedWeight], None] | None = None
        self.has_outlived_enable = False
        self.pinned_by: weakref.WeakSet[object] = weakref.WeakSet()
        self.sharing: Sharing | None = None
        self.kept = KeptTensors()
        self._moments: list[weakref.ref[Tensor]] = []
        """Weak references to the moments of the last update."""
        self._checked_address: int | None = None
        self._is_loaded = False
        """Whether the memory at `_checked_address` belongs to a loaded checkpoint."""
        self._num_steps = self._num_slow_steps = 0
        self._has_logged = self._has_warned = False

    @property
    def is_automatic(self) -> bool:
        """Whether `enable` sparsified the table. The user then gets a report instead of log messages."""
        return self.release_if_idle is not None

    def is_deferring_with(self, weight: SparsifiedWeight, state: dict[str, Tensor]) -> bool:
        """Return whether the table has deferred updates, and they belong to the moments in this optimizer state."""
        return weight.deferred.table is not None and self._has_moments_of(state)

    def _has_moments_of(self, state: dict[str, Tensor]) -> bool:
        mean, square = self._moments
        return state.get("exp_avg", False) is mean() and state.get("exp_avg_sq", False) is square()

    def unwatch_moments(self) -> None:
        """Make the moments of the last update plain tensors again. All rows must be up to date."""
        for reference in self._moments:
            if type(moment := reference()) is Alias:
                unwatch_moment(moment)  # If this fails, the `Alias` behaves like a plain tensor.

    def try_step(
        self,
        weight: SparsifiedWeight,
        state: dict[str, Tensor],
        step: AdamStep,
        ids: Tensor | None,
        values: Tensor,
    ) -> bool:
        """Try to take the step as a sparse update. If this returns False, the caller must do a full update."""
        deferred = weight.deferred
        with deferred.lock, _compat.unguarded():
            other_optimizer = self._follow_moments(deferred, state)
            if step.penalty:  # No DDP rank can defer, whatever the ranks have agreed.
                deferred.lockstep = None
            lockstep = deferred.lockstep
            reason = self.why_full_update(weight, step, ids) or other_optimizer
            if reason is None and lockstep is not None and lockstep.has_flushed:
                reason = f"all of it is used by {_ONE_RANK}"
            if reason is None and deferred.table is None:
                reason = self._begin(weight, state)
            if reason is None and ids is not None and deferred.step(step, ids, values):
                deferred.note_update()
                self.count_sparse_update(weight.shape, ids)
                return True
            deferred.flush()
            deferred.note_update()
            is_done = False
            if lockstep is not None:  # The other ranks take a sparse update, so reproduce their result.
                is_done = lockstep.step(step, _memories(weight, [state[name] for name in MOMENTS]), ids, values)
            if is_done:
                deferred.full_access = _ONE_RANK
        self.count_full_update(weight.shape, reason or "its betas or its weight decay are too extreme")
        return is_done

    def announce_deferral(self, weight: SparsifiedWeight) -> Deferral:
        """Return whether this DDP rank can defer updates. The answer stays true even if another thread flushes."""
        deferred = weight.deferred
        with deferred.lock, _compat.unguarded():
            if not self.defers or deferred.full_access or _why_held(weight):
                return Deferral.IMPOSSIBLE
            deferred.lockstep = Lockstep()
            return Deferral.POSSIBLE if deferred.table is None else Deferral.ONGOING

    def follow_ranks(self, weight: SparsifiedWeight, deferrals: Sequence[int], ids: Tensor | None) -> None:
        """Choose the same kind of update as all other ranks, given their announcements and the gradient's ids."""
        deferred = weight.deferred
        with deferred.lock, _compat.unguarded():
            if Deferral.IMPOSSIBLE in deferrals or len(set(deferrals)) > 1:
                deferred.full_access = deferred.full_access or _ONE_RANK
                deferred.lockstep = None
            elif ids is None or _touches_many(weight, ids):
                deferred.lockstep = None
            elif deferred.lockstep is not None:
                deferred.lockstep.ids = ids

    def _follow_moments(self, deferred: DeferredUpdates, state: dict[str, Tensor]) -> str | None:
        """Remember the moments of this update. If they differ from the last update's, return a reason not to defer."""
        if self._moments and self._has_moments_of(state):
            return None
        earlier = self._moments
        # These callbacks flush when the optimizer drops its moments, which `deferred.table` would otherwise keep alive.
        self._moments = [weakref.ref(state[name], functools.partial(flush_if_private, deferred)) for name in MOMENTS]
        if not earlier:
            return None
        return FIRST_STEP if earlier[0]() is None else "several optimizers update it in turn"

    def why_full_update(self, weight: SparsifiedWeight, step: AdamStep, ids: Tensor | None) -> str | None:
        """Return why this step cannot be a sparse update, or None."""
        if not self.defers:
            return _NOT_DEFERRED
        if step.penalty:
            return HAS_PENALTY
        if ids is None:
            return why_dense(weight, is_plain_adam=step.keep == 1)
        if use := weight.deferred.full_access:
            return use if use == FIRST_STEP else f"all of it is used by {use}"
        if _touches_many(weight, ids):
            return _TOUCHES_MANY
        return _why_held(weight)

    def _begin(self, weight: SparsifiedWeight, state: dict[str, Tensor]) -> str | None:
        """Start deferring, or return why not. Each moment becomes an `Alias`, a subclass that intercepts reads."""
        if not self._owns_memory(weight):
            return "other processes share its memory" if _compat.is_shared(weight.memory()) else _FOREIGN_MEMORY
        deferred, moments = weight.deferred, [state[name] for name in MOMENTS]
        if reason := watch_moments(moments, deferred, will_move=self.sharing is not None):
            return reason
        deferred.begin(self.sharing.defer(weight, moments) if self.sharing else defer_privately(weight, moments))
        # A signal handler may have called `state_dict` since the checks above, and kept tensors that share the table's
        # memory. So check again. Any later `state_dict` call is safe, because it flushes.
        if {type(one) for one in moments} != {Alias}:
            return _HELD
        return _why_held(weight)

    def _owns_memory(self, weight: SparsifiedWeight) -> bool:
        """Return whether the weight's memory is private, so that no outside reader could see out-of-date rows."""
        if self.sharing:
            return self.sharing.has(weight)
        memory = weight.memory()
        if _compat.is_allocated_by_pytorch(memory):
            return True
        # Memory that is mapped from a checkpoint file is private too. Cache this check: it takes a millisecond, and it
        # reads the file, which may be deleted later.
        if self._checked_address != memory.data_ptr():
            self._is_loaded = is_loaded_checkpoint(memory.data_ptr())
            self._checked_address = memory.data_ptr()
        return self._is_loaded

    def count_row_update(self, weight: SparsifiedWeight, ids: Tensor | None, skips_zero_rows: bool) -> None:
        """Count a step that defers nothing. It is a sparse update if the gradient has `ids`, and otherwise a full one.

        `ids` is None for a dense gradient. `skips_zero_rows` is True if the optimizer leaves a row unchanged when the
        row's gradient is zero.
        """
        if ids is not None:
            self.count_sparse_update(weight.shape, ids, may_repeat=not (has_rows(weight.grad) or is_on_gpu(ids)))
        elif skips_zero_rows:
            self.count_full_update(weight.shape, why_dense(weight))
        else:
            self.count_full_update(weight.shape, "this optimizer updates all rows of a table without sparse=True")
        weight.deferred.note_update()

    def count_sparse_update(self, shape: tuple[int, ...], ids: Tensor, *, may_repeat: bool = False) -> None:
        """Count an update of only the given rows."""
        self._num_steps += 1
        self.log.count_rows(shape, ids, may_repeat=may_repeat)

    def count_full_update(self, shape: tuple[int, ...], reason: str, *, is_fused: bool = True) -> None:
        """Count a full update. If full updates are frequent, log the reason once.

        `is_fused` is True if our kernel does the update, and False if PyTorch does.
        """
        self.log.count_full_update(shape, reason, is_fused=is_fused)
        if self.is_automatic or reason is _NOT_DEFERRED:
            return
        self._num_steps += 1
        self._num_slow_steps += 1
        if self._has_logged or self._num_slow_steps < 3 + self._num_steps // 4:
            return
        self._has_logged = True
        level = logging.WARNING if reason is _FOREIGN_MEMORY else logging.INFO
        _logger.log(level, "%s: steps update the whole table, because %s", self.log.name, reason.replace("\n", ". "))

    def warn_of_torch_optimizer(self, shape: tuple[int, ...], name: str) -> None:
        """Warn once that PyTorch's optimizer `name` updates the table, so that `sparsify` gains nothing."""
        reason = f"torch.optim.{name} updates it\nUse gradquorum.torch.optim.{name}."
        self.log.count_full_update(shape, reason, is_fused=False)
        if not self._has_warned:
            self._has_warned = True
            message = "%s: torch.optim.%s updates all its rows in every step; use gradquorum.torch.optim.%s"
            _logger.warning(message, self.log.name, name, name)


def defer_privately(weight: SparsifiedWeight, moments: Sequence[Tensor]) -> AbstractDeferredTable:
    """Return a table with an empty backlog, which only this process can see."""
    tensors = _memories(weight, moments)
    return kernels_on(tensors.weight).defer(tensors)


def _memories(weight: SparsifiedWeight, moments: Sequence[Tensor]) -> AdamTensors:
    return AdamTensors(*map(memory_of, (weight, *moments)))


def _touches_many(weight: Tensor, ids: Tensor) -> bool:
    return ids.numel() > _MOST_TOUCHED * weight.shape[0]


def _why_held(weight: SparsifiedWeight) -> str | None:
    """Return what can read the weight's memory unwatched, or None. First watch the tensors of kept `state_dict`s."""
    deferred, kept = weight.deferred, weight.policy.kept
    with deferred.lock:
        if deferred.table is None:  # Asking for the storage or the address flushes, so other steps need no check.
            kept.watch(weight)
            if is_handed_out(weight.memory()):
                return _HANDED_OUT
        if _compat.num_users(weight) > 1 + (deferred.table is not None) + kept.num_users:
            return _HELD
        return None


def why_dense(weight: SparsifiedWeight, *, is_plain_adam: bool = False) -> str:
    """Return why a table has a dense gradient in this step.

    `is_plain_adam` means Adam without a decoupled decay. Only then can `weight_decay` replace a penalty in the loss.
    """
    use = weight.deferred.full_access
    if use == FIRST_STEP:
        return use
    if use is not None:
        is_penalty = use.partition(" ")[0].strip("_") in ("norm", "linalg_norm", "linalg_vector_norm", "pow", "square")
        return f"all of it is used by {use}{_PENALTY_ADVICE if is_penalty and is_plain_adam else ''}"
    line = weight.grad.content.needed_at if type(weight.grad) is TableGradient else None
    return f"all of its gradient is used at {line}" if line else "its gradient is dense"
