"""Stores an accumulator in a `tf.train.Checkpoint`. docs/formats.md describes the format.

We use a registered saver, because `assert_consumed` and its relatives ignore the objects of such a saver. So a model
with an accumulator still matches a checkpoint without one, and the other way round. `PythonState` would fail both
assertions, and would also freeze the state when a `tf.function` that saves is traced.
"""

from __future__ import annotations

import functools
import io
from collections.abc import Callable, Mapping, MutableMapping
from typing import Any

import numpy as np
import tensorflow as tf
from numpy.typing import NDArray
from tensorflow.python.saved_model.registration import register_checkpoint_saver

from gradquorum.core.checkpoint.container import DamageError, make_header, read_content, write_content
from gradquorum.core.errors import ClosedError, InvalidArgumentError
from gradquorum.tensorflow.backend import tensorflow_errors
from gradquorum.tensorflow.callbacks.pending_takes import wait_for_deliveries
from gradquorum.tensorflow.callbacks.tracing import note_callback

STATE_NAME = "accumulator_state"
"""The name of a `CheckpointState` under its accumulator. It is part of the format."""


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

    def restore(self, key: str, content: NDArray[np.uint8]) -> None:
        """Replace the gradients and the step with a result of `serialize`.

        Raises:
            InvalidArgumentError: the content is damaged, or has another shape, dtype or reduction. Nothing has changed.
        """
        acc = self._acc
        if not content.size or acc.closed:
            return
        try:
            state = read_content(io.BytesIO(content.data), content.size).arrays
            # Only an empty accumulator can load a state. So try it on a spare one before dropping any gradients.
            with type(acc)(acc.dtype, acc.shape, reduction_type=acc.reduction_type, target="local") as spare:
                spare.load_state_dict(state)
                _drop_gradients(spare)
        except (DamageError, InvalidArgumentError) as error:
            raise InvalidArgumentError(f"{key} cannot be restored; the accumulator is unchanged: {error}") from error
        wait_for_deliveries()
        step_before = acc.global_step
        _drop_gradients(acc)
        acc.load_state_dict(state)
        self._on_restore(step_before)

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


def _drop_gradients(accumulator: Any) -> None:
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
        for key, state in trackables.items():
            (content,) = tf.raw_ops.RestoreV2(
                prefix=merged_prefix, tensor_names=[key], shape_and_slices=[""], dtypes=[tf.uint8]
            )
            tf.numpy_function(functools.partial(state.restore, key), [content], [])


register_checkpoint_saver(
    package="gradquorum",
    name="Accumulator",
    predicate=lambda trackable: isinstance(trackable, CheckpointState | _Snapshot),
    save_fn=_save,
    restore_fn=_restore,
)
