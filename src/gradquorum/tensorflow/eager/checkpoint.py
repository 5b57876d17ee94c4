"""Stores an accumulator in a `tf.train.Checkpoint`. docs/formats.md describes the format.

We use a registered saver, because `assert_consumed` and its relatives ignore the objects of such a saver. So a model
with an accumulator still matches a checkpoint without one, and the other way round. `PythonState` would fail both
assertions, and would also freeze the state when a `tf.function` that saves is traced.
"""

from __future__ import annotations

import functools
import hashlib
import io
import logging
import weakref
from collections import defaultdict
from collections.abc import Callable, Mapping, MutableMapping
from typing import Any

import numpy as np
import tensorflow as tf
from numpy.typing import NDArray
from tensorflow.python.eager.context import context
from tensorflow.python.saved_model.registration import register_checkpoint_saver

from gradquorum.api.accumulators import ConditionalAccumulator, SparseConditionalAccumulator
from gradquorum.api.internal import spec_of
from gradquorum.core.checkpoint.container import DamageError, make_header, read_content, write_content
from gradquorum.core.checkpoint.header import HEADER, header_of, to_json
from gradquorum.core.checkpoint.spec import to_saved
from gradquorum.core.errors import ClosedError, InvalidArgumentError
from gradquorum.tensorflow.backend import tensorflow_errors
from gradquorum.tensorflow.callbacks.pending_takes import wait_for_deliveries
from gradquorum.tensorflow.callbacks.tracing import note_callback

STATE_NAME = "accumulator_state"
"""The name of a `CheckpointState` under its accumulator. It is part of the format."""

_Accumulator = SparseConditionalAccumulator | ConditionalAccumulator
_State = Mapping[str, NDArray[np.generic]]
_logger = logging.getLogger("gradquorum")


class CheckpointState(tf.__internal__.tracking.Trackable):  # type: ignore[misc]
    """The gradients and the step of a gradquorum accumulator in this process.

    Args:
        accumulator: the accumulator.
        on_restore: called after each restore, with the global step from before it.
    """

    def __init__(self, accumulator: Any, on_restore: Callable[[int], None]) -> None:
        self._acc = accumulator
        self._on_restore = on_restore

    def serialize(self) -> NDArray[np.uint8]:
        """Return the bytes that the accumulator's `save` would write, or no bytes if it is closed."""
        wait_for_deliveries()
        try:
            state = self._acc.state_dict()
        except ClosedError:
            return np.zeros(0, np.uint8)
        file = io.BytesIO()
        write_content(file, make_header(state, {"format": "gradquorum.round"}), state)
        return np.frombuffer(file.getbuffer(), np.uint8)

    def num_pending(self) -> int:
        """Return the number of gradients that a restore would drop."""
        if self._acc.num_undelivered:
            return _num_gradients(self._acc.state_dict())
        return int(self._acc.num_accumulated())

    def parse(self, key: str, content: NDArray[np.uint8]) -> _State | None:
        """Check a result of `serialize`, and return the state to restore, or None if either accumulator is closed.

        Raises:
            InvalidArgumentError: the content is damaged, or gradients meet another shape, dtype or reduction.
        """
        if not content.size or self._acc.closed:
            return None
        try:
            state = read_content(io.BytesIO(content.data), content.size).arrays
            if not _num_gradients(state) and not self.num_pending():  # A step alone suits any accumulator.
                header = header_of(state)
                header.spec = to_saved(spec_of(self._acc))
                state[HEADER] = np.frombuffer(to_json(header), np.uint8)
            _check_loads(self._acc, state)
        except (DamageError, InvalidArgumentError) as error:
            raise InvalidArgumentError(
                f"{key} cannot be restored; the accumulator is unchanged: {error}. To restore the rest without this "
                "accumulator, create it with trackable=False"
            ) from error
        return state

    def restore(self, state: _State) -> None:
        """Replace the gradients and the step with a result of `parse`."""
        acc = self._acc
        step_before = acc.global_step
        _drop_gradients(acc)
        vars(acc).pop("load_state_dict", None)
        acc.load_state_dict(state)
        self._on_restore(step_before)
        if _num_gradients(state):
            # A program that keeps its own file of the accumulator loads it next, which needs an empty accumulator.
            acc.load_state_dict = functools.partial(_load_over, weakref.ref(acc), _digest(acc.state_dict()))

    def _copy_trackable_to_cpu(self, object_map: MutableMapping[object, _Snapshot]) -> None:
        """Copy the state for an asynchronous checkpoint. TensorFlow calls this eagerly, and then in a `tf.function`."""
        if self not in object_map:
            object_map[self] = _Snapshot(self)
        tf.numpy_function(object_map[self].update, [], [])


class _Snapshot(tf.__internal__.tracking.Trackable):  # type: ignore[misc]
    """The copy of a `CheckpointState` that an asynchronous checkpoint writes while training goes on."""

    _content: NDArray[np.uint8]

    def __init__(self, state: CheckpointState) -> None:
        self._state = state

    def update(self) -> None:
        self._content = self._state.serialize()

    def serialize(self) -> NDArray[np.uint8]:
        return self._content


def _num_gradients(state: _State) -> int:
    header = header_of(state)
    logs = [header.log, *(batch.log for batch in header.undelivered)]
    return sum(entry.num_gradients for log in logs for entry in log)


def _digest(state: _State) -> dict[str, bytes]:
    """Identify a state's gradients, whatever its step is."""
    return {name: hashlib.sha256(array.tobytes()).digest() for name, array in state.items() if name != HEADER}


def _check_loads(acc: _Accumulator, state: _State) -> None:
    """Try a state on a spare accumulator, because `acc` would have to drop its gradients first."""
    with type(acc)(acc.dtype, acc.shape, reduction_type=acc.reduction_type, target="local") as spare:
        spare.load_state_dict(state)
        _drop_gradients(spare)


def _load_over(reference: weakref.ref[_Accumulator], restored: dict[str, bytes], state: _State) -> None:
    """Run `load_state_dict`, but let it replace the `restored` gradients if the accumulator has no others."""
    if (acc := reference()) is None:
        return
    if _digest(acc.state_dict()) == restored:
        _check_loads(acc, state)
        _drop_gradients(acc)
    vars(acc).pop("load_state_dict", None)
    acc.load_state_dict(state)


def _restore_all(targets: Mapping[str, CheckpointState], *contents: NDArray[np.uint8]) -> None:
    """Restore all accumulators or none, because a model whose accumulators disagree on the round can hang."""
    wait_for_deliveries()
    accepted = []
    paths_by_counts = defaultdict(list)
    for (key, target), content in zip(targets.items(), contents, strict=True):
        if (state := target.parse(key, content)) is not None:
            accepted.append((target, state))
            paths_by_counts[_num_gradients(state), target.num_pending()].append(key.removesuffix(f"/{STATE_NAME}"))
    for target, state in accepted:
        target.restore(state)
    for (num_restored, num_dropped), paths in paths_by_counts.items():
        if num_restored or num_dropped:
            _warn(paths, num_restored, num_dropped)


def _warn(paths: list[str], num_restored: int, num_dropped: int) -> None:
    where = paths[0]
    if len(paths) > 1:
        where = f"each of {where} and {len(paths) - 1} more"
    message = (
        f"{where}: the restore brought in {num_restored} pending gradients, and dropped {num_dropped}. That is right "
        "if training continues with the batch that followed the save. Otherwise batches may count twice, or take_grad "
        "may wait forever; create the accumulator with trackable=False to keep it out of checkpoints."
    )
    # The strategy sets this for the whole process, so we notice it outside its scope, too.
    if num_restored and getattr(context(), "_collective_leader", None):
        message += (
            " Under MultiWorkerMirroredStrategy, each worker has its own gradients. If all workers restore the chief's "
            "file, the chief's gradients count once per worker, and the others' are lost. Save right after take_grad, "
            "or let each worker restore the file that it wrote."
        )
    _logger.warning(message)


def _drop_gradients(accumulator: _Accumulator) -> None:
    accumulator.discard()
    for _ in range(accumulator.num_undelivered):
        accumulator.take_grad(1, timeout=0)


# TensorFlow calls the next two functions with keyword arguments, either eagerly or in a `tf.function`.


def _save(trackables: Mapping[str, CheckpointState | _Snapshot], file_prefix: tf.Tensor) -> tf.Tensor:
    """Write one shard, and return its prefix. TensorFlow merges the shard into the checkpoint."""
    keys = list(trackables)
    if tf.inside_function():
        note_callback(keys[0])
    with tf.device("CPU:0"), tensorflow_errors():
        contents = [tf.numpy_function(trackables[key].serialize, [], tf.uint8) for key in keys]
        saved = tf.raw_ops.SaveV2(
            prefix=file_prefix, tensor_names=keys, shape_and_slices=[""] * len(keys), tensors=contents
        )
        with tf.control_dependencies([saved]):
            return tf.identity(file_prefix)


def _restore(trackables: Mapping[str, CheckpointState], merged_prefix: tf.Tensor) -> None:
    with tf.device("CPU:0"), tensorflow_errors():
        keys = list(trackables)
        contents = tf.raw_ops.RestoreV2(
            prefix=merged_prefix, tensor_names=keys, shape_and_slices=[""] * len(keys), dtypes=[tf.uint8] * len(keys)
        )
        tf.numpy_function(functools.partial(_restore_all, trackables), contents, [])


register_checkpoint_saver(
    package="gradquorum",
    name="Accumulator",
    predicate=lambda trackable: isinstance(trackable, CheckpointState | _Snapshot),
    save_fn=_save,
    restore_fn=_restore,
)
