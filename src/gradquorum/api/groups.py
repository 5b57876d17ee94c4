"""Accumulator groups: one round for the gradients of several tables."""

from __future__ import annotations

import concurrent.futures
from collections.abc import Generator, Mapping
from typing import Any, Literal, SupportsFloat

from gradquorum.api.accumulators import build_sparse
from gradquorum.api.base import AbstractAccumulator, make_options
from gradquorum.api.workers import GroupWorker
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.slices import check_group
from gradquorum.core.inputs.specs import AbstractSpec, DenseSpec, RoundSpec, SparseSpec
from gradquorum.core.inputs.staleness import Staleness
from gradquorum.core.inputs.validation import check_step
from gradquorum.core.rounds.records import Merged
from gradquorum.core.values.gradients import GroupGradient
from gradquorum.core.values.receipts import ApplyReceipt


class AccumulatorGroup(AbstractAccumulator[GroupGradient]):
    """Gathers the gradients of several tables in one round, so that each take has the same gradients for all of them.

    Separate accumulators drift apart, because a gradient can be in time for one and late for the other. A group has one
    count, one step and one queue, so that cannot happen.

    Args:
        members: a `SparseSpec` or `DenseSpec` for each name.
        shared_name: groups with the same target, shared name and specs share one round.
        name: its last path component becomes `.name`.
        target: as for `SparseConditionalAccumulator`, like all options below.
        order: the order in which rows are added.
        compact: whether to merge accumulated gradients as they grow.
        accumulate_dtype: dtype of the sums, for all members.
        on_nonfinite: what to do with a gradient with a NaN or an infinity in any member.
        expected_workers: number of named workers.
        max_per_worker: most gradients of one worker in a round.
        max_bytes: memory budget for gradients that have not been delivered.
        on_full: ``"raise"`` or ``"block"``.
        staleness: ``"strict"``, or `Window`, `Weighted` or `Defer`.
        num_threads: threads that a merge may use.
        engine: ``"native"`` or ``"reference"``.

    Raises:
        InvalidArgumentError: an argument is invalid, or the round with that shared name has other specs.

    Example:
        >>> import gradquorum as gq
        >>> group = gq.AccumulatorGroup(
        ...     {"emb": gq.SparseSpec("float32", (10, 1)), "bias": gq.DenseSpec("float32", (2,))}
        ... )
        >>> group.apply({"emb": ([7, 7], [[1.0], [2.0]]), "bias": [1.0, 0.0]})
        ApplyReceipt(ACCEPTED, step=0, num_accumulated=1)
        >>> group.apply({"bias": [3.0, 0.0]}).num_accumulated
        2
        >>> gradients = group.take(2)
        >>> gradients["emb"].values, gradients["bias"], gradients.num_gradients
        (array([[3.]], dtype=float32), array([2., 0.], dtype=float32), 2)
    """

    def __init__(
        self,
        members: Mapping[str, AbstractSpec],
        shared_name: str | None = None,
        name: str = "accumulator_group",
        *,
        target: Any = None,
        order: Literal["arrival", "worker"] = "arrival",
        compact: bool = True,
        accumulate_dtype: Any = None,
        on_nonfinite: Literal["keep", "skip", "raise"] = "keep",
        expected_workers: int | None = None,
        max_per_worker: int | None = None,
        max_bytes: int | None = None,
        on_full: Literal["raise", "block"] = "raise",
        staleness: Staleness = "strict",
        num_threads: int | None = None,
        engine: Literal["native", "reference"] | None = None,
    ) -> None:
        options = make_options(locals())
        specs = _check_members(members)
        super().__init__(RoundSpec(type(self).__name__, specs, options), shared_name, name, target)

    @property
    def members(self) -> Mapping[str, SparseSpec | DenseSpec]:
        """The specs of the members, by name."""
        return dict(self._spec.members)

    def apply(
        self,
        gradients: Mapping[str, Any],
        local_step: int | None = 0,
        *,
        worker: int | str | None = None,
        sequence: int | None = None,
        weight: SupportsFloat = 1.0,
        copy: bool = True,
        timeout: float | None = None,
    ) -> ApplyReceipt:
        """Offer one gradient with a part for each member. It is accepted or dropped as a whole, and counts once.

        Args:
            gradients: the parts by member: for a sparse member anything that
                `SparseConditionalAccumulator.apply_indexed_slices_grad` accepts, for a dense one an array. Nothing is
                added for a member that is left out, or `untouched` in what a take returned; the ``"MEAN"`` of a dense
                member is over the gradients that included it.
            local_step: as for `SparseConditionalAccumulator.apply_grad`, like all arguments below.
            worker: name of the worker.
            sequence: its number for this gradient.
            weight: for members with ``"MEAN_BY_WEIGHT"``, a finite number of 0 or more, or a 0-d array or tensor.
            copy: False lends the arrays.
            timeout: seconds to wait for memory.

        Returns:
            The gradient's receipt.

        Raises:
            InvalidArgumentError: a member is unknown, or its part is invalid; the message begins with its name. Nothing
                has changed for any member.
        """
        step = check_step(local_step)
        return self._apply(check_group(self._spec.members, gradients), step, worker, sequence, weight, copy, timeout)

    def take(self, num_required: int, *, timeout: float | None = None, exact: bool = False) -> GroupGradient:
        """Wait until the round holds enough gradients, and return them combined into one, by member.

        Arguments, errors and threads are those of `SparseConditionalAccumulator.take_grad`.

        Returns:
            A mapping with a `SparseGradient` for each sparse member and an array for each dense one.
        """
        return self._take(num_required, timeout, exact)

    async def take_async(
        self, num_required: int, *, timeout: float | None = None, exact: bool = False
    ) -> GroupGradient:
        """Do the same as `take` without blocking the event loop."""
        return await self._take_async(num_required, timeout, exact)

    def submit_take(
        self, num_required: int, *, timeout: float | None = None, exact: bool = False
    ) -> concurrent.futures.Future[GroupGradient]:
        """Queue a take and return a future for the result of `take`.

        See `SparseConditionalAccumulator.submit_take`.
        """
        return self._submit_take(num_required, timeout, exact)

    def rounds(
        self, num_required: int, *, num_rounds: int | None = None, timeout: float | None = None
    ) -> Generator[GroupGradient, None, None]:
        """Take one round after another, and publish the next step each time the loop body ends.

        See `SparseConditionalAccumulator.rounds`.
        """
        return self._rounds(num_required, num_rounds, timeout)

    def worker(self, name: int | str) -> GroupWorker:
        """Register a worker as live and return its handle, which keeps its name, sequence number and step.

        Raises:
            InvalidDTypeError: `name` is neither an int nor a str.
            ClosedError: this handle is closed.
        """
        return GroupWorker(self, name)

    def _receive(self, gradient: Any, /, **options: Any) -> ApplyReceipt:
        return self.apply(gradient, **options)

    def _build(self, merged: Merged) -> GroupGradient:
        members = {
            name: build_sparse(spec, member, merged) if isinstance(spec, SparseSpec) else member
            for (name, spec), member in zip(self._spec.members.items(), merged.members, strict=True)
        }
        names = tuple(members) if merged.left_out else ()
        untouched = frozenset([names[i] for i in merged.left_out])
        return GroupGradient(members, merged.num_gradients, merged.step, merged.workers, untouched)


def _check_members(members: Any) -> dict[str, SparseSpec | DenseSpec]:
    if not isinstance(members, Mapping) or not members:
        raise InvalidArgumentError(f"members: expected a mapping of one or more specs, got {members!r}")
    for name, spec in members.items():
        if not isinstance(name, str) or not name:
            raise InvalidArgumentError(f"members: expected names, got {name!r}")
        if not isinstance(spec, SparseSpec | DenseSpec):
            raise InvalidArgumentError(f"members[{name!r}]: expected SparseSpec or DenseSpec, got {spec!r}")
    return dict(members)
