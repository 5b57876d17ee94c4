"""Accumulator groups, which accumulate the gradients of several tables together."""

from __future__ import annotations

import concurrent.futures
from collections.abc import Generator, Mapping
from typing import Any, Literal, SupportsFloat

from gradquorum.api.accumulators import build_sparse
from gradquorum.api.argument_types import DeviceLike, DTypeLike, TargetLike
from gradquorum.api.base import AbstractAccumulator
from gradquorum.api.workers import GroupWorker
from gradquorum.core.inputs.arguments import check_timeout
from gradquorum.core.inputs.devices import placed
from gradquorum.core.inputs.slices import check_group, plain_group
from gradquorum.core.inputs.specs import AbstractSpec, AccumulatorSpec, DenseSpec, Options, SparseSpec, check_members
from gradquorum.core.inputs.staleness import Staleness
from gradquorum.core.inputs.validation import check_step
from gradquorum.core.rounds.records import Merged
from gradquorum.core.values.gradients import GroupGradient
from gradquorum.core.values.receipts import ApplyReceipt
from gradquorum.targets.factory import is_local


class AccumulatorGroup(AbstractAccumulator[GroupGradient]):
    """An accumulator for several tables, called its *members*. A gradient is accepted or dropped as a whole.

    Separate accumulators can drift apart, because a worker's gradient can be on time for one and stale for another. A
    group prevents this: its members share one gradient count and one step counter, and `take` returns all their means
    together.

    The arguments that are not listed below are those of `SparseConditionalAccumulator`.

    Args:
        members: a mapping from each member's name to its `SparseSpec` or `DenseSpec`.
        shared_name: groups with the same `target` and shared name share their state. Their members and options must
            match.
        accumulate_dtype: the dtype in which to sum, for all members.
        on_nonfinite: the handling of a gradient that contains NaN or infinity in any member.
        device: a GPU for all members, or a mapping from member names to devices. Other members stay on the host.

    Raises:
        InvalidArgumentError: an argument is invalid, or the group with that shared name has different specs.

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
        target: TargetLike | None = None,
        order: Literal["arrival", "worker"] = "arrival",
        compact: bool = True,
        accumulate_dtype: DTypeLike | None = None,
        on_nonfinite: Literal["keep", "skip", "raise"] = "keep",
        expected_workers: int | None = None,
        max_per_worker: int | None = None,
        max_bytes: int | None = None,
        on_full: Literal["raise", "block"] = "raise",
        staleness: Staleness = "strict",
        num_threads: int | None = None,
        engine: Literal["native", "reference"] | None = None,
        device: DeviceLike | Mapping[str, DeviceLike | None] | None = None,
    ) -> None:
        options = Options.among(locals())
        spec = AccumulatorSpec(type(self).__name__, check_members(members), options)
        super().__init__(placed(spec, device, is_local=is_local(target)), shared_name, name, target)

    @property
    def members(self) -> Mapping[str, SparseSpec | DenseSpec]:
        """The specs of the members, by name."""
        return {name: spec._on(None) for name, spec in self._spec.members.items()}

    def apply(
        self,
        gradients: Mapping[str, object],
        local_step: int | None = 0,
        *,
        worker: int | str | None = None,
        sequence: int | None = None,
        weight: SupportsFloat | None = None,
        copy: bool = True,
        timeout: float | None = None,
    ) -> ApplyReceipt:
        """Submit one gradient for the whole group. It is accepted or dropped as a whole, and counts once.

        `gradients` maps member names to gradients. A sparse member accepts the same forms as
        `SparseConditionalAccumulator.apply_indexed_slices_grad`, and a dense member accepts an array.

        You can omit members. With ``reduction_type="MEAN"``, a dense member is averaged over only the gradients that
        included it. You can also pass the result of another group's `take`. A member that was omitted from all of that
        round's gradients stays omitted.

        The other arguments, the result and further errors are those of `SparseConditionalAccumulator.apply_grad`. A
        `weight` of None means 1 or, for the result of a `take`, its `weight`.

        Raises:
            InvalidArgumentError: a member is unknown, or its gradient is invalid. The message names the member. Nothing
                has changed for any member.
        """
        step = check_step(local_step)
        if weight is None:
            weight = 1.0 if type(gradients) is dict else self._weight_of(gradients)
        plain = plain_group(self._spec.members, gradients)
        receipt = self._apply_plain(plain, step, worker, sequence, weight, copy, timeout)
        if receipt is not None:
            return receipt
        return self._apply(check_group(self._spec.members, gradients), step, worker, sequence, weight, copy, timeout)

    def take(self, num_required: int, *, timeout: float | None = None, exact: bool = False) -> GroupGradient:
        """Block until `num_required` gradients have been accumulated, and return the mean or sum for each member.

        The arguments, errors and threading behavior are the same as for `SparseConditionalAccumulator.take_grad`.

        Returns:
            A mapping with a `SparseGradient` for each sparse member and an array for each dense one.
        """
        number = self._check_take(num_required, exact)
        return self._client.take(number, None if timeout is None else check_timeout(timeout), exact, self._build)

    async def take_async(
        self, num_required: int, *, timeout: float | None = None, exact: bool = False
    ) -> GroupGradient:
        """Run `take` without blocking the event loop."""
        return await self._take_async(num_required, timeout, exact)

    def submit_take(
        self, num_required: int, *, timeout: float | None = None, exact: bool = False
    ) -> concurrent.futures.Future[GroupGradient]:
        """Start a `take` without blocking, and return a future for its result.

        See `SparseConditionalAccumulator.submit_take`.
        """
        return self._submit_take(num_required, timeout, exact)

    def rounds(
        self, num_required: int, *, num_rounds: int | None = None, timeout: float | None = None
    ) -> Generator[GroupGradient, None, None]:
        """Yield the result of each round, and publish the next step after each iteration of the caller's loop.

        See `SparseConditionalAccumulator.rounds`.
        """
        return self._rounds(num_required, num_rounds, timeout)

    def worker(self, name: int | str) -> GroupWorker:
        """Register a worker, and return its handle. See `SparseConditionalAccumulator.worker`."""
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
        return GroupGradient(
            members, merged.num_gradients, merged.step, merged.workers, untouched, merged.weight, merged.metrics
        )
