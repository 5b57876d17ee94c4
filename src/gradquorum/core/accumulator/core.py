"""`AccumulatorCore`, which connects an accumulator's state machine to the C++ or NumPy code that sums gradients.

Every accumulator has an `AccumulatorCore`, whether the accumulator is in this process, on a server or on Ray.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

from numpy import ndarray, uint8
from numpy.typing import NDArray

from gradquorum.core.accumulator.compaction import Compactor, trim_large
from gradquorum.core.accumulator.reducers import fast_paths, make_reducers
from gradquorum.core.dtypes import real_dtype, round_weight
from gradquorum.core.engine import get_engine
from gradquorum.core.engine.interface import AbstractSparseReducer, Block, Reducer
from gradquorum.core.errors import (
    CancelledError,
    ClosedError,
    InvalidArgumentError,
    ResourceExhaustedError,
    describe_memory_error,
    no_memory,
)
from gradquorum.core.inputs.limits import MAX_DIMENSIONS
from gradquorum.core.inputs.plain import PlainGradient
from gradquorum.core.inputs.specs import AccumulatorSpec, DenseSpec, SparseSpec, where_of
from gradquorum.core.inputs.validation import CheckedGradient, CheckedSparse, check_row_shape
from gradquorum.core.rounds.membership import sort_workers, worker_key
from gradquorum.core.rounds.records import (
    ApplyOptions,
    Contribution,
    DetachedRound,
    LagConflict,
    Merged,
    NotFinite,
    RowShapeConflict,
    RowShapes,
    Snapshot,
)
from gradquorum.core.rounds.state import AccumulatorState
from gradquorum.core.rounds.tally import add_up, tally_of_one
from gradquorum.core.rounds.waiters import Handle
from gradquorum.core.system.clock import Deadline
from gradquorum.core.values.receipts import ApplyReceipt

_FEW_MEMBERS = 16


class AccumulatorCore:
    """An accumulator's state machine, `AccumulatorState`, with its reducers.

    The `AccumulatorState` has a lock, but this class needs none. After the first gradient, only the set `coroutines`
    changes, and set operations are atomic.
    """

    def __init__(
        self, spec: AccumulatorSpec, reducers: Sequence[Reducer] | None = None, compactor: Compactor | None = None
    ) -> None:
        """Create an `AccumulatorState` and its reducers.

        Args:
            spec: the accumulator's configuration.
            reducers: the reducer of each member. By default, reducers are created in this process.
            compactor: the object that sums the log early, to save memory. By default, it uses the same reducers.
        """
        options = spec.options
        self.spec = spec
        self.engine_name = get_engine(options.engine).name
        self._names = tuple(spec.members)
        self._specs = tuple(spec.members.values())
        self._policy = spec.policy
        """The staleness policy, which drops, down-weights or defers a late gradient."""
        self._defers = self._policy.defers
        self._reducer_specs = spec.reducer_specs()
        self._reducers = list(reducers) if reducers is not None else make_reducers(spec)
        self.devices = spec.devices
        self._compactor = compactor or Compactor(spec, self._reducers)
        self._weight_dtypes = spec.weight_dtypes()
        # Whether each member scales a gradient by the `weight` argument of `apply_grad`.
        self._has_weight = [dtype is not None for dtype in self._weight_dtypes]
        if self._policy.weighs:
            self._weight_dtypes = [real_dtype(reducer.accumulate_dtype) for reducer in self._reducer_specs]
        self._by_worker = options.order == "worker"
        self._check_finite = options.on_nonfinite != "keep"
        self._raises_nonfinite = options.on_nonfinite == "raise"
        self._fast_paths = fast_paths(spec, self._reducers)
        self._has_many_members = len(self._specs) > _FEW_MEMBERS
        self.coroutines: set[Any] = set()
        """The `take_grad` calls that coroutines are awaiting, kept for cleanup in case their event loop is closed."""
        self.state = AccumulatorState(
            len(self._specs),
            declared_row_shapes=tuple(map(_known_row_shape, self._specs)),
            expected_workers=options.expected_workers,
            max_per_worker=options.max_per_worker,
            max_bytes=options.max_bytes,
            block_when_full=options.on_full == "block",
            compact_from_bytes=self._compactor.min_bytes,
            staleness=self._policy,
            raise_nonfinite=self._raises_nonfinite,
        )

    def low_memory(self, growth: float) -> None:
        """Prefer low memory to speed.

        The log is summed early, as soon as that would shrink it by a factor of `growth`. Large freed buffers are no
        longer cached, and `merge` frees the blocks as it sums them.

        Call this before the first gradient. Afterward, the accumulator must have a single user, who calls it from one
        thread at a time and never calls `state_dict`.
        """
        self._compactor.low_memory(growth)

    def make_room(self) -> None:
        """Sum the log now if that frees a large part of its memory. Call this before a large allocation."""
        self._compactor.make_room(self.state)

    def wait_for_devices(self) -> None:
        """Wait for this thread's work on the members' GPUs, so that other streams see the parameters that it wrote."""
        from gradquorum.core.gpu.streams import current_stream

        for device in self.devices:
            current_stream(device).wait()

    def callers_streams(self) -> AbstractContextManager[None]:
        """Return a context in which another thread works on this thread's current streams."""
        if not self.devices:
            return nullcontext()
        from gradquorum.core.gpu.streams import current_stream, using

        return using([current_stream(device) for device in self.devices])

    # Applying gradients

    def apply(
        self,
        handle: Handle,
        gradients: CheckedGradient,
        options: ApplyOptions,
        deadline: Deadline | None = None,
    ) -> ApplyReceipt:
        """Sort and copy a gradient, and submit it to the state machine. `deadline` defaults to `options.timeout`."""
        deadline = deadline or (None if options.timeout is None else Deadline(options.timeout))
        lag = self.state.lag_of(options.local_step) if self._policy.weighs else 0
        while True:
            try:
                contribution = self._contribution(gradients, options, lag)
            except MemoryError as error:
                raise no_memory(error) from error
            try:
                receipt = self._offer(handle, contribution, options, deadline)
                break
            except LagConflict as conflict:  # The step has changed, so recompute the gradient's staleness weight.
                lag = conflict.lag
            except NotFinite:
                names = [self._where(i) or "grad: " for i, block in enumerate(contribution.blocks) if not block.finite]
                raise InvalidArgumentError(f"{''.join(names)}expected finite values, got NaN or infinity") from None
            except RowShapeConflict as conflict:
                member, got = conflict.member, gradients[conflict.member].row_shape
                if got is not None:
                    check_row_shape(self._where(member), self._specs[member], conflict.expected, got)
                raise  # This is unreachable: the row shapes differ, so `check_row_shape` raises.
        del contribution  # From here on, only the log keeps the contribution alive.
        self._compactor.compact_if_large(self.state)
        return receipt

    def apply_plain(self, handle: Handle, gradient: PlainGradient, options: ApplyOptions) -> ApplyReceipt | None:
        """Run the fast path of `apply`. Return None, without side effects, if the input needs full validation."""
        if not self._fast_paths:
            return None
        zero_copy, check_finite = options.zero_copy, self._check_finite
        blocks: tuple[Block, ...] = ()
        row_shapes: RowShapes = ()
        if self._has_many_members:  # A tuple is faster for a few members, but each addition copies it.
            blocks, row_shapes = [], []  # type: ignore[assignment]
        num_bytes = 0
        for indices, values in gradient:
            member = len(blocks)  # `enumerate` or `zip` would slow down small gradients.
            reducer, row_shape, num_table_rows = self._fast_paths[member]
            if row_shape is None:
                if type(values) is not ndarray:
                    return None
                row_shape = values.shape[1:]
                if len(row_shape) >= MAX_DIMENSIONS:
                    return None
            weight = 1.0 if options.weight == 1.0 else self._rounded(options.weight, member)
            try:
                block = reducer.plain_block(indices, values, row_shape, num_table_rows, weight, zero_copy, check_finite)
            except MemoryError as error:
                raise no_memory(error) from error
            if block is None:
                return None
            blocks += (block,)
            row_shapes += (row_shape,)
            num_bytes += block.num_bytes
        if self._has_many_members:
            blocks, row_shapes = tuple(blocks), tuple(row_shapes)
        receipt = self._offer_blocks(handle, blocks, row_shapes, num_bytes, options)
        del blocks, block  # Compaction frees a block only if nothing else refers to it.
        if self.state.is_log_large():  # Testing first avoids the cost of a call.
            self._compactor.compact_if_large(self.state)
        return receipt

    def apply_packed(
        self, handle: Handle, memory: NDArray[uint8], num_rows: int, row_shape: tuple[int, ...], options: ApplyOptions
    ) -> ApplyReceipt | None:
        """Like `apply_plain`, for one member's gradient that `AbstractSparseReducer.pack` has written to `memory`."""
        if len(self._fast_paths) != 1:
            return None
        reducer, declared, num_table_rows = self._fast_paths[0]
        if declared not in (None, row_shape):
            return None
        weight = self._rounded(options.weight, 0)
        try:
            block = reducer.packed_block(
                memory, num_rows, row_shape, num_table_rows, weight, options.zero_copy, self._check_finite
            )
        except MemoryError as error:
            raise no_memory(error) from error
        if block is None:
            return None
        receipt = self._offer_blocks(handle, (block,), (row_shape,), block.num_bytes, options)
        del block
        self._compactor.compact_if_large(self.state)
        return receipt

    def _rounded(self, weight: float, member: int) -> float:
        """Round a gradient's weight as a member stores it. A member without a weighted mean ignores the weight."""
        dtype = self._weight_dtypes[member]
        return 1.0 if dtype is None else round_weight(weight, dtype)

    def _offer_blocks(
        self, handle: Handle, blocks: tuple[Block, ...], row_shapes: RowShapes, num_bytes: int, options: ApplyOptions
    ) -> ApplyReceipt | None:
        """Submit the blocks of the fast path. Return None if the gradient is invalid, so that `apply` reports why."""
        contribution = Contribution(
            blocks, row_shapes, num_bytes, options.worker, options.sequence, options.position, options.batch
        )
        if options.metrics is not None or options.weight != 1.0:
            contribution.tally = tally_of_one(options.weight, options.metrics)
        if self._check_finite and not all(block.finite for block in blocks):
            if self._raises_nonfinite:
                return None
            contribution.finite = False
        if options.zero_copy:
            contribution.is_zero_copy = any(block.is_zero_copy for block in blocks)
        try:
            receipt = self.state.offer(handle, contribution, options.local_step)
            return self._offer(handle, contribution, options) if receipt is None else receipt
        except RowShapeConflict:
            return None

    def _offer(
        self, handle: Handle, contribution: Contribution, options: ApplyOptions, deadline: Deadline | None = None
    ) -> ApplyReceipt:
        """Submit a gradient to the state machine. If the log is at its memory limit, sum it or wait, and then retry."""
        has_waited = False
        while True:
            try:
                receipt = self.state.offer(handle, contribution, options.local_step)
            except ClosedError:
                if has_waited:  # The handle was closed just as the wait for memory ended.
                    raise CancelledError("apply was cancelled while it waited for memory") from None
                raise
            if receipt is not None:
                return receipt
            deadline = deadline or Deadline(options.timeout)
            if not self._compactor.compact(self.state, 1.1, 0):
                self.state.wait_for_room(handle, contribution, options.local_step, deadline)
                has_waited = True
                deadline.check()

    def _contribution(self, gradients: CheckedGradient, options: ApplyOptions, lag: int) -> Contribution:
        """Return a gradient's log entry, with one weighted block per member. The gradient is `lag` steps late."""
        lateness = self._lag_weight(options, lag) if lag else 1.0
        blocks: list[Block] = []
        vanishes = False
        for i, (reducer, gradient) in enumerate(zip(self._reducers, gradients, strict=True)):
            weight, weight_dtype = 1.0, self._weight_dtypes[i]
            if weight_dtype is not None:
                own = options.weight if self._has_weight[i] else 1.0
                weight = round_weight(lateness * own, weight_dtype)
                vanishes = vanishes or (weight == 0 and own != 0)  # The weight has underflowed.
            # A second copy is unnecessary if validation has already copied the array.
            zero_copy = options.zero_copy or not gradient.borrowed
            values: tuple[Any, ...] = gradient[:2] if isinstance(gradient, CheckedSparse) else gradient[:1]
            blocks.append(reducer.block(*values, weight=weight, zero_copy=zero_copy, check_finite=self._check_finite))
        if self.devices:
            blocks = [reducer.resolve(one) for reducer, one in zip(self._reducers, blocks, strict=True)]
        num_bytes, finite = 0, True
        for block in blocks:
            num_bytes += block.num_bytes
            finite = finite and block.finite
        is_zero_copy = options.zero_copy and _borrows(blocks, gradients)
        row_shapes = tuple([gradient.row_shape for gradient in gradients])
        origin = options.worker, options.sequence, options.position, options.batch
        contribution = Contribution(
            tuple(blocks), row_shapes, num_bytes, *origin, finite, is_zero_copy, lag=lag, vanishes=vanishes
        )
        if options.metrics is not None or options.weight != 1.0 or lag:
            contribution.tally = tally_of_one(lateness * options.weight, options.metrics)
        return contribution

    def _lag_weight(self, options: ApplyOptions, lag: int) -> float:
        """Return the weight of a late gradient. The value is arbitrary if the gradient will be dropped."""
        if lag > self._policy.max_lag:
            return 1.0
        try:
            return self._policy.weight(lag)
        except Exception:
            # Ignore the policy's error for a duplicate, which will be dropped anyway.
            if not self.state.was_processed(options.worker, options.sequence):
                raise
            return 1.0

    def _where(self, member: int) -> str:
        """Return the member's name as a prefix for error messages."""
        return where_of(self._names[member])

    # Checkpoints

    def state_dict(self, handle: Handle) -> dict[str, NDArray[Any]]:
        """Return a consistent copy of the accumulator's state, as named arrays that the caller owns.

        Raises:
            ClosedError: the handle is closed.
            ResourceExhaustedError: there is no memory for the copies.
        """
        return self.encode(self.state.snapshot(handle))

    def encode(self, snapshot: Snapshot) -> dict[str, NDArray[Any]]:
        """Serialize a snapshot to named arrays. Raise `ResourceExhaustedError` if memory runs out."""
        from gradquorum.core.checkpoint.state import encode  # Import lazily: most programs never save a state.

        try:
            return encode(snapshot, self.spec, self._reducers)
        except MemoryError as error:
            raise ResourceExhaustedError(f"no memory for the state: {describe_memory_error(error)}") from error

    def load_state(self, handle: Handle, state: Mapping[str, Any], *, rejoin: bool = False) -> None:
        """Replace the accumulator's state with a result of `state_dict`. The accumulator must hold no gradients.

        By default, the accumulator keeps its current list of workers. Pass `rejoin` when restoring into a new
        accumulator. It then restores only the list of workers that had left. The other saved workers must join again,
        because they may have died since. If all workers had left, the saved run was over, so the list starts empty.

        Raises:
            InvalidArgumentError: the state is invalid or has a different configuration, or the accumulator holds
                gradients. Nothing has changed.
            ClosedError: the handle is closed.
            ResourceExhaustedError: there is no memory for the copies. Nothing has changed.
        """
        snapshot = self.decode_state(state)
        workers = None
        if rejoin:
            left = {worker: False for worker, live in snapshot.workers.items() if not live}
            workers = left if len(left) < len(snapshot.workers) else {}
        self.state.restore(handle, snapshot, workers)

    def decode_state(self, state: Mapping[str, Any]) -> Snapshot:
        """Validate and copy a result of `state_dict`. This raises as `load_state` does, and changes nothing."""
        from gradquorum.core.checkpoint.state import decode

        try:
            return decode(state, self.spec, self._reducers)
        except MemoryError as error:
            raise ResourceExhaustedError(f"no memory for the state: {describe_memory_error(error)}") from error

    # Taking the result

    def merge(self, detached: DetachedRound) -> Merged:
        """Merge the gradients of one `take_grad` call. A failed merge loses no gradient, and can be retried.

        Raises:
            ResourceExhaustedError: there is no memory for the result.
        """
        contributions = detached.contributions
        if self._by_worker:
            contributions = sorted(contributions, key=_batch_order if detached.batches.stop else _worker_order)
        is_low_memory = self._compactor.is_low_memory
        if is_low_memory:
            trim_large()
        try:
            members: list[Any] = []
            left_out: list[int] = []
            for i, shape in enumerate(detached.row_shapes):
                reducer = self._reducers[i]
                blocks = [contribution.blocks[i] for contribution in contributions]
                if shape is None:
                    shape = _empty_shape(self._specs[i])
                    left_out.append(i)
                if is_low_memory and isinstance(reducer, AbstractSparseReducer):
                    detached.kept = detached.kept or {}
                    # `consume` merges the blocks and frees them. It also stores the result in `kept`, for a retry.
                    kept = detached.kept.setdefault(i, [])
                    members.append(reducer.consume(blocks, shape, detached.num_gradients, kept))
                else:
                    members.append(reducer.merge(blocks, shape, detached.num_gradients))
            if self.devices:
                members = [reducer.resolve(one) for reducer, one in zip(self._reducers, members, strict=True)]
        except MemoryError as error:
            raise ResourceExhaustedError(
                f"no memory for the result: {describe_memory_error(error)}; the round is kept for the next "
                "take_grad call"
            ) from error
        # Late gradients that were kept for the next step are now in the log. Sum them here if they are large, because
        # `apply`, which normally does that, may not be called again.
        if self._defers:
            self._compactor.compact_if_large(self.state)
        workers = sort_workers(detached.workers) if detached.workers else ()
        needs_tally = self.state.has_parameters
        for contribution in contributions:
            if contribution.tally is not None:
                needs_tally = True
        if not needs_tally:
            return Merged(members, detached.num_gradients, detached.step, workers, tuple(left_out))
        tally = add_up(contributions, with_spans=self.state.has_parameters)
        metrics = {name: total / weight for name, (total, weight) in tally.sums.items()}
        positions = {worker: stop for worker, (_, stop) in tally.spans.items()}
        count, batches = detached.num_gradients, detached.batches if detached.batches.stop else None
        return Merged(
            members, count, detached.step, workers, tuple(left_out), tally.weight, metrics, positions, batches
        )


def _borrows(blocks: Sequence[Block], gradients: CheckedGradient) -> bool:
    """Return whether a block refers to the caller's memory, and not merely to validation's copy."""
    return any(block.is_zero_copy and gradient.borrowed for block, gradient in zip(blocks, gradients, strict=True))


def _batch_order(contribution: Contribution) -> int:
    """Sort by the queue's batch, because any worker may have computed it."""
    return contribution.batch or 0


def _worker_order(contribution: Contribution) -> tuple[tuple[bool, int, str], bool, int]:
    """Sort by worker, then by sequence number. A worker's unnumbered gradients come last, in order of acceptance."""
    worker, sequence = contribution.worker, contribution.sequence
    assert worker is not None
    return worker_key(worker), sequence is None, sequence or 0


def _empty_shape(spec: SparseSpec | DenseSpec) -> tuple[int, ...]:
    """Return the row shape to use if no gradient had one: the declared shape, with 0 for unknown sizes."""
    return tuple(0 if size is None else size for size in spec._row_shape)


def _known_row_shape(spec: SparseSpec | DenseSpec) -> tuple[int, ...] | None:
    """Return the declared row shape (the whole shape for a dense member), or None unless it is fully known."""
    return _empty_shape(spec) if spec.shape and None not in spec._row_shape else None
