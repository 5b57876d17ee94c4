"""Gradient accumulation over micro-batches."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from typing import Any, Literal

import torch

from gradquorum.api.groups import AccumulatorGroup
from gradquorum.api.internal import target_of
from gradquorum.core.errors import InvalidArgumentError, InvalidDTypeError
from gradquorum.core.inputs.arguments import check_count
from gradquorum.core.inputs.specs import DenseSpec, SparseSpec
from gradquorum.core.values.gradients import GroupGradient
from gradquorum.targets.local import LocalTarget
from gradquorum.torch.arguments import check_forms, check_max_norm, check_parameters, form_of
from gradquorum.torch.clipping import scale_down
from gradquorum.torch.gradients import as_sparse_tensor, as_tensor, like_parameter
from gradquorum.torch.handed_out import HandedOut

GROWTH = 2.0
"""Compact when the held rows are this many times the distinct ones: memory matters more than time here."""
WARN_AFTER_SKIPPED = 10
"""Warn after this many consecutive skipped micro-batches: the optimizer makes no progress meanwhile."""

_logger = logging.getLogger("gradquorum")


class MicroBatchAccumulator:
    """Accumulates the gradients of several micro-batches with little memory and time, especially sparse ones.

    PyTorch adds sparse gradients by keeping all their rows, and copies them all with each new one. Here rows with the
    same id are added, so memory is proportional to the distinct rows.

    Call `step()` after each backward pass. It moves every `.grad` in, leaving None there. After `steps` micro-batches
    it puts the merged gradients into `.grad` and returns True: then let the optimizer step, and zero its gradients.

    With ``"MEAN_BY_COUNT"``, a merged row is the sum of the rows from all micro-batches, divided by the number of
    micro-batches. If the loss is a mean and the micro-batches have the same size, this is the gradient of one batch of
    them all. ``"SUM"`` does not divide, ``"MEAN"`` divides by the number of micro-batches that touched the row, and
    ``"MEAN_BY_WEIGHT"`` by the sum of the weights passed to `step`.

    Args:
        params: the parameters, such as `model.parameters()`. A parameter may get sparse gradients (`Embedding`,
            `EmbeddingBag`), dense ones, or both in turn; then the merged one is dense.
        steps: micro-batches to merge, 1 or more.
        reduction_type: see above.
        on_nonfinite: ``"skip"`` drops a micro-batch with a NaN or an infinity in any gradient; it counts in
            `num_skipped` and not towards `steps`. ``"raise"`` refuses it, ``"keep"`` keeps it.
        max_norm: limit for the 2-norm of all merged gradients together; if it is exceeded, they are scaled down. None
            for no limit.

    Raises:
        InvalidArgumentError: an argument is invalid.
        InvalidDTypeError: the dtype of a parameter is not supported.

    Threads:
        Use it from one thread at a time. Its round lives in this process, even after `gradquorum.connect`.

    Example:
        >>> import torch, gradquorum.torch as gqt
        >>> embedding = torch.nn.Embedding(10, 2, sparse=True)
        >>> optimizer = torch.optim.SGD(embedding.parameters(), lr=0.1)
        >>> micro_batches = gqt.MicroBatchAccumulator(embedding.parameters(), steps=2)
        >>> for ids in ([7, 1], [1, 1], [2, 3]):
        ...     embedding(torch.tensor(ids)).sum().backward()
        ...     if micro_batches.step():
        ...         print(embedding.weight.grad.values().tolist())
        ...         optimizer.step()
        ...         optimizer.zero_grad()
        [[1.5, 1.5], [0.5, 0.5]]
        >>> micro_batches.flush(), embedding.weight.grad.indices()  # what is left, divided by its own count
        (True, tensor([[2, 3]]))

    Note:
        With a `torch.amp.GradScaler`, unscale and update for each micro-batch, so that the scaler learns of skipped
        ones, and gradients with different scales are not mixed::

            scaler.scale(loss).backward()
            scaler.unscale_(optimizer)
            if micro_batches.step():
                scaler.step(optimizer)
                optimizer.zero_grad()
            scaler.update()

        What `flush` puts into `.grad` at the end is unscaled and finite. Step without the scaler, which would unscale
        it again, or skip the step because the last micro-batch was skipped::

            if micro_batches.flush():
                optimizer.step()
                optimizer.zero_grad()
    """

    def __init__(
        self,
        params: Iterable[Any],
        steps: int,
        *,
        reduction_type: Literal["MEAN", "SUM", "MEAN_BY_COUNT", "MEAN_BY_WEIGHT"] = "MEAN_BY_COUNT",
        on_nonfinite: Literal["keep", "skip", "raise"] = "skip",
        max_norm: float | None = None,
    ) -> None:
        self._parameters = check_parameters(params)
        self._forms = [form_of(parameter) for parameter in self._parameters]
        self._steps = check_count("steps", steps)
        self._max_norm = check_max_norm(max_norm)
        # A gradient's layout is unknown until it arrives, and may change. Unused members cost nothing.
        members: dict[str, SparseSpec | DenseSpec] = {}
        for i, (size, dtype) in enumerate(self._forms):
            members[_dense(i)] = DenseSpec(dtype, None, reduction_type)
            if size:
                members[_sparse(i)] = SparseSpec(dtype, size, reduction_type)
        self._group = AccumulatorGroup(members, name="micro_batches", target="local", on_nonfinite=on_nonfinite)
        target = target_of(self._group)
        assert isinstance(target, LocalTarget)
        self._target = target
        self._target.low_memory(GROWTH)
        self._is_mean = reduction_type == "MEAN"
        self._layouts: dict[int, str] = {}
        self._num_skipped = self._skipped_in_a_row = 0
        self._taken: GroupGradient | None = None
        """The round that has been taken but not yet put into `.grad`."""
        self._scaled: list[Any] | None = None
        """Its gradients by parameter, once clipped. Clipping is in place, so a retry must not repeat it."""
        self._members: set[str] = set()
        """The members that have a gradient in any held micro-batch."""
        self._handed_out = HandedOut()
        self._total_norm: float | None = None

    @property
    def steps(self) -> int:
        """The number of micro-batches that are merged into one gradient."""
        return self._steps

    def num_accumulated(self) -> int:
        """Return the number of micro-batches held now."""
        return self._group.num_accumulated()

    @property
    def num_skipped(self) -> int:
        """The number of micro-batches dropped so far for a NaN or an infinity."""
        return self._num_skipped

    @property
    def total_norm(self) -> float | None:
        """The 2-norm of the last merged gradients before scaling; None without `max_norm`."""
        return self._total_norm

    def step(self, *, weight: float = 1.0) -> bool:
        """Move the gradients of a micro-batch in; after the last one, put the merged gradients into `.grad`.

        Args:
            weight: weight of the micro-batch for ``"MEAN_BY_WEIGHT"``, such as its number of examples.

        Returns:
            Whether merged gradients are in `.grad`. If not, each `.grad` is None. A parameter that got no gradient from
            any micro-batch has None in either case; one whose gradients had no rows gets one without rows.

        Raises:
            InvalidArgumentError: no parameter has a gradient; a `.grad` still holds the previous merged one (zero them
                after the optimizer's step); a parameter's shape or dtype has changed; or, with
                ``on_nonfinite="raise"``, a gradient is not finite. Nothing has changed.
            InvalidDTypeError: a gradient does not have the dtype of its parameter (its `grad_dtype`). Nothing has
                changed.
            ResourceExhaustedError: there is no memory. If the merge failed, the micro-batch has been moved in, and
                `flush()` tries again; otherwise nothing has changed.
        """
        check_forms(self._parameters, self._forms)
        gradients, layouts = self._collect()
        receipt = self._group.apply(gradients, local_step=None, weight=weight)
        for parameter in self._parameters:
            parameter.grad = None
        self._handed_out.clear()
        if receipt:
            self._layouts, self._skipped_in_a_row = layouts, 0
            self._members.update(gradients)
            if receipt.num_accumulated == (self._steps + 1) // 2:
                self._target.make_room()  # compact, so that the second half reuses the memory of the first
        else:
            self._count_skipped()
        return self._is_due() and self.flush()

    def flush(self) -> bool:
        """Put the merged gradients of the micro-batches held now into `.grad`, divided by their own number.

        Returns:
            Whether there were any. If not, each `.grad` is unchanged.

        Raises:
            InvalidArgumentError: a `.grad` holds a gradient that has not been moved in: call `step()` first; or the
                shape or dtype of a parameter has changed. Nothing has changed.
            ResourceExhaustedError: there is no memory. Nothing is lost; call it again.
        """
        if self._taken is None and not self._group.num_undelivered and not self._group.num_accumulated():
            return False
        check_forms(self._parameters, self._forms)
        grads = [(i, parameter.grad) for i, parameter in enumerate(self._parameters)]
        if any(grad is not None and not self._handed_out.is_zeroed(i, grad) for i, grad in grads):
            raise InvalidArgumentError(
                "grad: expected none, got one that would be lost; call step(), or zero it, first"
            )
        if self._taken is None:
            self._taken = self._group.take(1, timeout=0)
        if self._scaled is None:
            merged = [self._merged(i, self._taken) for i in range(len(self._parameters))]
            if self._max_norm is not None:
                self._total_norm = scale_down([grad for grad in merged if grad is not None], self._max_norm)
            self._scaled = merged
        on_devices = [
            None if grad is None else like_parameter(grad, parameter)
            for parameter, grad in zip(self._parameters, self._scaled, strict=True)
        ]
        self._handed_out.clear()
        for i, (parameter, grad) in enumerate(zip(self._parameters, on_devices, strict=True)):
            parameter.grad = grad
            if grad is not None:
                self._handed_out.add(i, parameter, grad)
        self._taken = self._scaled = None
        if not self._group.num_accumulated():
            self._members.clear()
        return True

    def _is_due(self) -> bool:
        """Tell whether enough micro-batches are held, or an interrupted merge has left a round."""
        return (
            self._taken is not None or self._group.num_accumulated() >= self._steps or self._group.num_undelivered > 0
        )

    def _collect(self) -> tuple[dict[str, Any], dict[int, str]]:
        """Return the gradients by member, and the member (dense or sparse) that each parameter uses."""
        gradients, layouts = {}, dict(self._layouts)
        for i, parameter in enumerate(self._parameters):
            grad = parameter.grad
            if grad is None or (self._is_mean and self._handed_out.is_untouched(i, grad)):
                continue
            if self._handed_out.still_in(i, grad):
                raise InvalidArgumentError(
                    f"params[{i}].grad: expected the gradient of a micro-batch, got the merged one again; "
                    "call optimizer.zero_grad() after optimizer.step()"
                )
            if grad.dtype is not self._forms[i][1]:
                raise InvalidDTypeError(
                    f"params[{i}].grad: expected a gradient of {self._forms[i][1]}, got {grad.dtype}"
                )
            dense = grad.layout is torch.strided
            member = _dense(i) if dense else _sparse(i)
            if layouts.setdefault(i, member) != member and self._is_mean:
                raise InvalidArgumentError(
                    f"params[{i}].grad: expected the layout it had before, as reduction_type is 'MEAN'; "
                    f"got {grad.layout}"
                )
            gradients[member] = grad.detach() if dense else grad
        if not gradients:
            raise InvalidArgumentError("grad: expected a gradient in one parameter or more, got none; call backward()")
        return gradients, layouts

    def _merged(self, i: int, taken: GroupGradient) -> Any:
        """Return the merged gradient of a parameter, or None."""
        size, _ = self._forms[i]
        dense = taken[_dense(i)]
        sparse = taken[_sparse(i)] if size else None
        if sparse is not None and not len(sparse.indices) and _sparse(i) not in self._members:
            sparse = None
        if _dense(i) in taken.untouched:
            return None if sparse is None else as_sparse_tensor(sparse.indices, sparse.values, size)
        grad = as_tensor(dense)
        if sparse is not None:
            grad = grad.index_add(0, torch.from_numpy(sparse.indices), as_tensor(sparse.values))
        return grad

    def _count_skipped(self) -> None:
        self._num_skipped += 1
        self._skipped_in_a_row += 1
        if self._skipped_in_a_row == WARN_AFTER_SKIPPED:
            _logger.warning(
                "%d micro-batches in a row had a NaN or an infinity in a gradient and were skipped; with a GradScaler, "
                "call unscale_() before step() and update() after each micro-batch, so that it lowers its scale",
                self._skipped_in_a_row,
            )

    def __reduce__(self) -> tuple[Any, ...]:
        raise TypeError(
            "a MicroBatchAccumulator lives in its process and cannot be pickled or copied; save between steps, when it "
            "holds nothing, and make a new one from the loaded parameters"
        )

    def __repr__(self) -> str:
        return (
            f"<MicroBatchAccumulator of {len(self._parameters)} parameters: {self.num_accumulated()} of {self._steps} "
            f"micro-batches, {self._num_skipped} skipped>"
        )


def _dense(i: int) -> str:
    return f"params[{i}].grad"


def _sparse(i: int) -> str:
    return f"params[{i}].grad, sparse"
