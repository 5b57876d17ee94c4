"""`MicroBatchAccumulator`, which submits each micro-batch's gradients to an `AccumulatorGroup`."""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable
from typing import Any, Literal, Protocol, SupportsFloat

import torch

from gradquorum.api.groups import AccumulatorGroup
from gradquorum.core import gpu
from gradquorum.core.errors import InvalidArgumentError, InvalidDTypeError
from gradquorum.core.inputs.arguments import check_count
from gradquorum.core.inputs.specs import DenseSpec, SparseSpec
from gradquorum.core.values.gradients import GroupGradient, SparseGradient
from gradquorum.targets.local import LocalClient
from gradquorum.torch.clipping import is_finite, scale_down
from gradquorum.torch.layouts import as_dense, as_rows, touched_on_device, touched_rows
from gradquorum.torch.tensors import as_tensor, check_parameters, form_of, gradient_dtype, like_parameter
from gradquorum.torch.weights.gradients import TableGradient, as_slices, has_rows
from gradquorum.torch.weights.keyed.weight import is_keyed
from gradquorum.torch.weights.sparsified.weight import SparsifiedWeight
from gradquorum.torch.workers.gradients import as_sparse_grad
from gradquorum.torch.workers.micro_batches.arguments import check_forms, check_max_norm
from gradquorum.torch.workers.micro_batches.handed_out import HandedOut
from gradquorum.torch.workers.micro_batches.loss_scale import LossScale
from gradquorum.torch.workers.specs import sparse_spec

GROWTH = 2.0
"""Compact when there are this many stored rows per unique id. The value is low, to save memory rather than time."""
GROWTH_ON_GPU = 1.5
"""Below 2, each dense gradient is added to a running sum at once. A GPU has less memory to spare, and adds faster."""
WARN_AFTER_SKIPPED = 10
"""Warn after this many consecutive skipped micro-batches, because the optimizer is making no progress."""

_logger = logging.getLogger("gradquorum")


class _GradScaler(Protocol):
    def get_scale(self) -> SupportsFloat: ...
    def is_enabled(self) -> object: ...


class MicroBatchAccumulator:
    """Accumulates gradients over micro-batches, and saves memory and time on sparse gradients.

    PyTorch accumulates sparse gradients by concatenation, and copies all rows for each new gradient. This class sums
    the rows with the same id, so memory is proportional to the number of unique ids. The rows are summed whenever
    there are twice as many rows as unique ids, and also after half of the `steps` micro-batches.

    The gradients of a parameter on a GPU are accumulated on the host. With the environment variable
    ``GRADQUORUM_GPU=1`` and a working Triton, they stay on the GPU.

    Call `step()` after each backward pass. It moves every `.grad` into the accumulator, and sets the `.grad` to None.
    After `steps` micro-batches, it merges them into one gradient per parameter, puts that into `.grad`, and returns
    True. Then call `optimizer.step()` and `optimizer.zero_grad()`.

    With ``"MEAN_BY_COUNT"``, a merged row is the sum of the rows from all micro-batches, divided by the number of
    micro-batches. If the loss is a mean and the micro-batches have the same size, this is the gradient of the combined
    batch. ``"SUM"`` does not divide, ``"MEAN"`` divides by the number of micro-batches that touched the row, and
    ``"MEAN_BY_WEIGHT"`` divides by the sum of the weights passed to `step`.

    Args:
        params: the parameters, such as `model.parameters()`. A parameter may get sparse gradients (`Embedding`,
            `EmbeddingBag`), dense gradients, or both. If it gets both, its merged gradient is dense, and ``"MEAN"``
            treats the all-zero rows of a dense gradient as untouched.
        steps: the number of micro-batches to merge, 1 or more.
        reduction_type: how the gradients are combined; see above.
        on_nonfinite: what to do with a micro-batch that has a NaN or an infinity in any gradient. ``"skip"`` drops it,
            and counts it in `num_skipped` but not toward `steps`. ``"raise"`` raises, and ``"keep"`` keeps it.
        max_norm: the merged gradients are clipped to this global 2-norm. None disables clipping.
        scaler: the `torch.amp.GradScaler` that scales the losses, if any. The merged gradients stay scaled for
            `scaler.step`, while `max_norm` and `total_norm` refer to the unscaled gradients. With a scaler, no
            micro-batch is skipped: an overflow stays in the merged gradient, so that the scaler skips the step and
            lowers its scale. If you scale the losses but pass no scaler, unscale the gradients before `step()`.

    Raises:
        InvalidArgumentError: an argument is invalid.
        InvalidDTypeError: the dtype of a parameter is not supported.

    Threads:
        Use it from one thread at a time. Its state is local to this process, even after `gradquorum.connect`.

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
        >>> micro_batches.flush(), embedding.weight.grad.indices()  # the mean of the remaining micro-batches
        (True, tensor([[2, 3]]))

    Note:
        With `scaler=`, use PyTorch's usual loop. If `flush()` returns True, also run the last three lines::

            scaler.scale(loss).backward()
            if micro_batches.step():
                scaler.step(optimizer)
                scaler.update()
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
        scaler: _GradScaler | None = None,
    ) -> None:
        self._parameters = check_parameters(params)
        self._forms = [form_of(parameter) for parameter in self._parameters]
        """The shape and dtype of each parameter's gradients."""
        self._steps = check_count("steps", steps)
        self._max_norm = check_max_norm(max_norm)
        self._scale = LossScale(scaler)
        if self._scale.enabled and on_nonfinite == "skip":
            on_nonfinite = "keep"
        # Declare a dense and a sparse member for each parameter, because a gradient's layout is unknown until it
        # arrives, and may change. Unused members cost nothing.
        self._specs: dict[str, SparseSpec | DenseSpec] = {}
        for i, (size, dtype) in enumerate(self._forms):
            self._specs[_dense(i)] = DenseSpec(dtype, None, reduction_type)
            if size:
                self._specs[_sparse(i)] = sparse_spec(self._parameters[i], dtype, reduction_type)
        self._on_nonfinite = on_nonfinite
        self._open_group()
        self._is_mean = reduction_type == "MEAN"
        self._touched: dict[int, tuple[int, Any]] = {}
        """For "MEAN", maps a parameter's index to (its number of dense gradients, how many of them touch each row)."""
        self._num_skipped = self._skipped_in_a_row = 0
        self._taken: GroupGradient | None = None
        """The merged gradients that have been taken from the group, but not yet put into `.grad`."""
        self._scaled: list[Any] | None = None
        """`_taken` after in-place rescaling and clipping. It is kept so that a retried `flush` does not scale twice."""
        self._members: set[str] = set()
        """The members that have a gradient in any accumulated micro-batch."""
        self._sparsified: set[int] = set()
        """The indices of the sparsified tables. Their gradients look dense, but only their rows are accumulated."""
        self._handed_out = HandedOut()
        """Tracks the merged gradients that were put into `.grad`, to detect a forgotten `zero_grad`."""
        self._total_norm: float | None = None

    def _open_group(self) -> None:
        """Create the group, with each parameter's members on the device that the parameter is on now."""
        devices = [_gpu_of(parameter) for parameter in self._parameters]
        placement = {
            name: one for i, one in enumerate(devices) for name in (_dense(i), _sparse(i)) if name in self._specs
        }
        group = AccumulatorGroup(
            self._specs, name="micro_batches", target="local", on_nonfinite=self._on_nonfinite, device=placement
        )
        assert isinstance(group._client, LocalClient)
        core = group._client.core
        core.low_memory(GROWTH_ON_GPU if core.devices else GROWTH)
        self._group, self._core, self._devices = group, core, devices

    @property
    def steps(self) -> int:
        """The number of micro-batches that are merged into one gradient."""
        return self._steps

    def num_accumulated(self) -> int:
        """Return the number of micro-batches that are currently accumulated."""
        return self._group.num_accumulated()

    @property
    def num_skipped(self) -> int:
        """The number of micro-batches that have been dropped because of a NaN or an infinity."""
        return self._num_skipped

    @property
    def total_norm(self) -> float | None:
        """The 2-norm of the last merged gradients before clipping, or None without `max_norm`."""
        return self._total_norm

    def step(self, *, weight: SupportsFloat = 1.0) -> bool:
        """Accumulate a micro-batch's gradients. After the last micro-batch, put the merged gradients into `.grad`.

        Args:
            weight: the micro-batch's weight for ``"MEAN_BY_WEIGHT"``, such as its number of tokens, as a number or a
                0-d tensor. A micro-batch with weight 0 counts toward `steps` but adds nothing, even if its gradients
                are NaN.

        Returns:
            True if the merged gradients are now in `.grad`. Otherwise False, and each `.grad` is None. The merged
            gradient is None for a parameter that got no gradient from any micro-batch. It is an empty sparse tensor for
            a parameter that got only empty sparse gradients.

        Raises:
            InvalidArgumentError: no parameter has a gradient; a `.grad` still holds the previous merged gradient (call
                `zero_grad` after the optimizer's step); a parameter's shape or dtype has changed; `scaler.unscale_` has
                already been called; or, with ``on_nonfinite="raise"``, a gradient is not finite. The call has no
                effect.
            InvalidDTypeError: a gradient does not have the dtype of its parameter (its `grad_dtype`). The call has
                no effect.
            ResourceExhaustedError: memory ran out. If it ran out while accumulating the micro-batch, the call has no
                effect. If it ran out during the merge, the micro-batch is kept, and `flush()` retries the merge.
        """
        check_forms(self._parameters, self._forms)
        if not self._members:
            self._scale.begin()
            has_moved = self._devices != [_gpu_of(parameter) for parameter in self._parameters]
            if has_moved and not self._is_due() and not self.num_accumulated():
                self._open_group()
        gradients = self._collect()
        touched = self._count_touched(gradients) if self._is_mean else {}
        receipt = self._group.apply(gradients, local_step=None, weight=weight)
        for parameter in self._parameters:
            parameter.grad = None
        self._handed_out.clear()
        if receipt:  # The micro-batch was accepted.
            self._touched, self._skipped_in_a_row = touched, 0
            self._members.update(gradients)
            if receipt.num_accumulated == (self._steps + 1) // 2:
                self._core.make_room()  # Compact halfway, so that the remaining micro-batches reuse the freed memory.
        else:
            self._count_skipped()
        return self._is_due() and self.flush()

    def flush(self) -> bool:
        """Merge the micro-batches accumulated so far into `.grad`. A mean divides by their actual number.

        Returns:
            Whether there were any micro-batches. If not, each `.grad` is unchanged.

        Raises:
            InvalidArgumentError: a `.grad` holds a gradient that has not been accumulated (call `step()` first), or the
                shape or dtype of a parameter has changed. The call has no effect.
            ResourceExhaustedError: memory ran out. Nothing is lost; call `flush` again. On a GPU, PyTorch's
                `OutOfMemoryError` means the same.
        """
        # If a merge was interrupted, the group keeps its gradients for a retry, and `num_undelivered` is nonzero.
        if self._taken is None and not self._group.num_undelivered and not self._group.num_accumulated():
            return False
        check_forms(self._parameters, self._forms)
        grads = [(i, parameter.grad) for i, parameter in enumerate(self._parameters)]
        if any(grad is not None and not self._handed_out.is_zeroed(i, grad) for i, grad in grads):
            raise InvalidArgumentError(
                "grad: flush() would overwrite a gradient that has not been accumulated; call step() or zero_grad() "
                "first"
            )
        if self._taken is None:
            self._taken = self._group.take(1, timeout=0)
        if self._scaled is None:
            merged = [self._merged(i, self._taken) for i in range(len(self._parameters))]
            self._clip_and_rescale([grad for grad in merged if grad is not None])
            self._scaled = merged
        on_devices = [None if grad is None else self._for_parameter(i, grad) for i, grad in enumerate(self._scaled)]
        self._handed_out.clear()
        for i, (parameter, grad) in enumerate(zip(self._parameters, on_devices, strict=True)):
            parameter.grad = grad
            if grad is not None:
                self._handed_out.add(i, parameter, grad)
        self._taken = self._scaled = None
        if not self._group.num_accumulated():
            self._members.clear()
            self._sparsified.clear()
            self._touched = {}
        return True

    def _for_parameter(self, i: int, merged: torch.Tensor) -> torch.Tensor:
        """Return a merged gradient on its parameter's device, with the layout that the micro-batches seemed to have."""
        parameter = self._parameters[i]
        grad = like_parameter(merged, parameter)
        if i not in self._sparsified or not grad.is_sparse:
            return grad
        rows = TableGradient.of(grad._indices()[0], grad._values(), grad.shape)
        return rows if type(parameter) is SparsifiedWeight else rows.dense()  # An evaluation may have made it plain.

    def _clip_and_rescale(self, gradients: list[Any]) -> None:
        """Clip the unscaled norm of merged gradients to `max_norm`, and rescale them to the scaler's current scale.

        Only the norm allocates. It comes before any change, so that `flush` can be retried if memory runs out.
        """
        held, scale = self._scale.held, self._scale.current()  # `held` is the loss scale of these gradients.
        if self._max_norm is not None:
            self._total_norm = scale_down(gradients, self._max_norm * held) / held
            if self._scale.enabled and not math.isfinite(self._total_norm):
                # A gradient has overflowed, so the call above clipped nothing. The scaler skips that gradient's
                # optimizer, but any other optimizer still steps. So clip the finite gradients.
                scale_down(list(filter(is_finite, gradients)), self._max_norm * held)
        if scale != held:
            for grad in gradients:
                (grad._values() if grad.is_sparse else grad).mul_(scale / held)

    def _is_due(self) -> bool:
        """Return whether enough micro-batches are accumulated, or an interrupted merge must be retried."""
        return (
            self._taken is not None or self._group.num_accumulated() >= self._steps or self._group.num_undelivered > 0
        )

    def _collect(self) -> dict[str, Any]:
        """Return each `.grad` by member name, rescaled to match the loss scale of the earlier micro-batches."""
        gradients = {}
        factor = self._scale.held / self._scale.current()  # Another optimizer's step may have updated the scaler.
        for i, parameter in enumerate(self._parameters):
            grad = parameter.grad
            if grad is None or (self._is_mean and self._handed_out.is_untouched(i, grad)):
                continue
            if self._handed_out.includes_merged(i, grad):
                raise InvalidArgumentError(
                    f"params[{i}].grad: still holds the merged gradient of the previous step; call "
                    "optimizer.zero_grad() after optimizer.step()"
                )
            if grad.dtype is not self._forms[i][1]:
                raise InvalidDTypeError(
                    f"params[{i}].grad: expected a gradient of {self._forms[i][1]}, got {grad.dtype}"
                )
            grad = grad.detach() if factor == 1 else grad.detach() * factor
            if has_rows(grad) and not self._is_mean:  # "MEAN" divides a dense gradient's rows by a common count.
                gradients[_sparse(i)] = as_slices(grad)
                self._sparsified.add(i)
            elif grad.layout is torch.strided or not grad.ndim:
                gradients[_dense(i)] = as_dense(_dense(i), grad, self._devices[i])
            else:
                gradients[_sparse(i)] = as_rows(_dense(i), grad, self._devices[i])
        if not gradients:
            raise InvalidArgumentError("grad: no parameter has a gradient; call backward()")
        return gradients

    def _count_touched(self, gradients: dict[str, Any]) -> dict[int, tuple[int, Any]]:
        """Return a copy of `_touched` that also counts these gradients. `_mean_by_row` needs the counts."""
        touched = dict(self._touched)
        for i, (size, _) in enumerate(self._forms):
            if size and _dense(i) in gradients:
                number, rows = touched.get(i, (0, 0))
                grad, device = gradients[_dense(i)], self._devices[i]
                flags = touched_rows(_dense(i), grad) if device is None else touched_on_device(grad).to(device)
                touched[i] = number + 1, rows + flags
        return touched

    def _merged(self, i: int, taken: GroupGradient) -> Any:
        """Return the merged gradient of a parameter, or None."""
        size, dtype = self._forms[i]
        dense = taken[_dense(i)]
        sparse = taken[_sparse(i)] if size else None
        if sparse is not None and not len(sparse.indices) and _sparse(i) not in self._members:
            sparse = None
        if _dense(i) in taken.untouched:
            if sparse is not None:
                return as_sparse_grad(self._parameters[i], sparse.indices, sparse.values)
            # Return zeros if the parameter had dense gradients, but only from micro-batches of weight 0.
            return (
                torch.zeros(size, dtype=dtype, device=self._devices[i] or "cpu") if _dense(i) in self._members else None
            )
        if sparse is None:
            return as_tensor(dense)
        if i in self._touched:
            return _mean_by_row(as_tensor(dense), *self._touched[i], sparse)
        return as_tensor(dense).index_add(0, as_tensor(sparse.indices), as_tensor(sparse.values))

    def _count_skipped(self) -> None:
        self._num_skipped += 1
        self._skipped_in_a_row += 1
        if self._skipped_in_a_row == WARN_AFTER_SKIPPED:
            _logger.warning(
                "%d micro-batches in a row had a NaN or an infinity in a gradient and were skipped; with a GradScaler, "
                "pass it as scaler=, so that it detects overflows and lowers its scale",
                self._skipped_in_a_row,
            )

    def __reduce__(self) -> tuple[Any, ...]:
        raise TypeError(
            "a MicroBatchAccumulator cannot be pickled or copied; save the model between steps, when nothing is "
            "accumulated, and create a new accumulator from the loaded parameters"
        )

    def __repr__(self) -> str:
        return (
            f"<MicroBatchAccumulator of {len(self._parameters)} parameters: {self.num_accumulated()} of {self._steps} "
            f"micro-batches, {self._num_skipped} skipped>"
        )


def _gpu_of(parameter: torch.Tensor) -> torch.device | None:
    """Return the GPU on which to accumulate a parameter's gradients, or None for the host."""
    device = parameter.device
    if not gpu.is_gpu(device) or not gpu.is_opted_in():
        return None
    if is_keyed(parameter) or not gradient_dtype(parameter).is_floating_point:
        return None
    from gradquorum.core.gpu.self_check import find_fault

    return None if find_fault(device) else device


def _mean_by_row(dense: Any, num_dense: int, touched: Any, sparse: SparseGradient) -> Any:
    """Combine a parameter's dense and sparse means. Divide each row by the number of gradients that touched it."""
    wide = torch.promote_types(dense.dtype, torch.float64)
    column = (-1, *[1] * (dense.ndim - 1))
    ids, counts = as_tensor(sparse.indices), as_tensor(sparse.counts)
    sums = (dense.to(wide) * num_dense).index_add_(0, ids, as_tensor(sparse.values).to(wide) * counts.view(column))
    totals = as_tensor(touched).index_add(0, ids, counts).clamp_(min=1)
    return sums.div_(totals.view(column)).to(dense.dtype)


def _dense(i: int) -> str:
    """Return the name of the member for the dense gradients of parameter `i`."""
    return f"params[{i}].grad"


def _sparse(i: int) -> str:
    """Return the name of the member for the sparse gradients of parameter `i`."""
    return f"params[{i}].grad, sparse"
