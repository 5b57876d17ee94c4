"""Stores an accumulator in a `tf.train.Checkpoint`. docs/formats.md describes the format.

We use a registered saver, because `assert_consumed` and its relatives ignore the objects of such a saver. So a model
with an accumulator still matches a checkpoint without one, and the other way round. `PythonState` would fail both
assertions, and would also freeze the state when a `tf.function` that saves is traced.
"""

from __future__ import annotations

import functools
import io
import logging
import os
import weakref
from collections import defaultdict
from collections.abc import Callable, Mapping, MutableMapping
from typing import Any, Self, cast

import numpy as np
import tensorflow as tf
from numpy.typing import ArrayLike, NDArray

from gradquorum.core.checkpoint.container import DamageError, make_header, read_content, write_content
from gradquorum.core.checkpoint.header import HEADER, header_of, to_json
from gradquorum.core.checkpoint.spec import to_saved
from gradquorum.core.errors import ClosedError, InvalidArgumentError
from gradquorum.core.rounds.records import Snapshot
from gradquorum.core.values.text import printable
from gradquorum.targets.local import LocalClient
from gradquorum.tensorflow import _compat
from gradquorum.tensorflow.backend import tensorflow_errors
from gradquorum.tensorflow.callbacks.pending_takes import wait_for_deliveries
from gradquorum.tensorflow.callbacks.tracing import note_callback

STATE_NAME = "accumulator_state"
"""The name of a `CheckpointState` under its accumulator. It is part of the format."""

trackable_ids: set[int] = set()
"""The ids of the live accumulators of which a checkpoint may store something."""

unchecked_states: weakref.WeakSet[CheckpointState] = weakref.WeakSet()
"""The states that have got pending gradients from a checkpoint, until `changed_models` has accepted those."""

_State = Mapping[str, NDArray[np.generic]]
_logger = logging.getLogger("gradquorum")


class Registered(_compat.Trackable):  # type: ignore[misc]
    """Lists each instance in `trackable_ids` while it lives. That includes copies, which run no constructor."""

    def __new__(cls, *args: object, **kwargs: object) -> Self:
        new = super().__new__
        self: Self = new(cls) if new is object.__new__ else new(cls, *args, **kwargs)
        trackable_ids.add(id(self))
        weakref.finalize(self, trackable_ids.discard, id(self)).atexit = False
        return self


class CheckpointState(_compat.Trackable):  # type: ignore[misc]
    """The gradients and the step of a gradquorum accumulator in this process.

    Args:
        accumulator: the accumulator.
        on_restore: called after each restore, with the global step from before it.
    """

    restored_path = ""
    """The prefix of the checkpoint that was last restored."""
    restored_key = ""
    """The accumulator's key in that checkpoint."""

    def __init__(self, accumulator: Any, on_restore: Callable[[int], None]) -> None:
        self._acc = accumulator
        self._on_restore = on_restore

    @property
    def _client(self) -> LocalClient:
        return cast(LocalClient, self._acc._client)

    @property
    def is_closed(self) -> bool:
        return bool(self._acc.closed)

    def fits(self, variable: tf.Variable) -> bool:
        """Return whether the accumulator could hold this variable's gradients."""
        return bool(tf.TensorShape(self._acc.shape).is_compatible_with(variable.shape))

    def describe(self) -> str:
        return f"{printable(self._acc.name)} of shape {self._acc.shape}"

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
        if self.is_closed:
            return 0
        if self._acc.num_undelivered:
            return _num_gradients(self._acc.state_dict())
        return int(self._acc.num_accumulated())

    def parse(self, key: str, content: NDArray[np.uint8]) -> tuple[Snapshot, int] | None:
        """Return the state in a result of `serialize`, and its number of gradients. If either side is closed, None.

        Raises:
            InvalidArgumentError: the content is damaged, or gradients meet another shape, dtype or reduction.
        """
        if not content.size or self.is_closed:
            return None
        try:
            state = read_content(io.BytesIO(content.data), content.size).arrays
            if not _num_gradients(state) and not self.num_pending():  # A step alone suits any accumulator.
                header = header_of(state)
                header.spec = to_saved(self._acc._spec)
                state[HEADER] = np.frombuffer(to_json(header), np.uint8)
            return self._client.decode_state(state), _num_gradients(state)
        except (DamageError, InvalidArgumentError) as error:
            raise InvalidArgumentError(
                f"{key} cannot be restored; the accumulator is unchanged: {error}. To restore the rest without pending "
                "gradients, create the accumulators with trackable=False"
            ) from error

    def restore(self, snapshot: Snapshot) -> None:
        """Replace the gradients and the step. A program that keeps its own file of the accumulator may load it next."""
        step_before = self._acc.global_step
        self._client.overwrite_state(snapshot)
        self._on_restore(step_before)

    def _copy_trackable_to_cpu(self, object_map: MutableMapping[object, _Copy]) -> None:
        """Copy the state for an asynchronous checkpoint. TensorFlow calls this eagerly, and then in a `tf.function`."""
        if self not in object_map:
            object_map[self] = _Copy(self)
        tf.numpy_function(object_map[self].update, [], [])


class _Copy(_compat.Trackable):  # type: ignore[misc]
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


def _restore_all(targets: Mapping[str, CheckpointState], prefix: ArrayLike, *contents: NDArray[np.uint8]) -> None:
    """Restore all accumulators or none, because a model whose accumulators disagree on the round can hang."""
    wait_for_deliveries()
    accepted = []
    paths_by_counts = defaultdict(list)
    for (key, target), content in zip(targets.items(), contents, strict=True):
        if parsed := target.parse(key, content):
            snapshot, num_restored = parsed
            accepted.append((target, snapshot, num_restored))
            paths_by_counts[num_restored, target.num_pending()].append(key.removesuffix(f"/{STATE_NAME}"))
    for key, target in targets.items():
        target.restored_path, target.restored_key = os.fsdecode(np.asarray(prefix).item()), key
        unchecked_states.discard(target)
    for target, snapshot, num_restored in accepted:
        target.restore(snapshot)
        if num_restored:
            unchecked_states.add(target)
    for (num_restored, num_dropped), paths in paths_by_counts.items():
        if num_restored or num_dropped:
            _warn(paths, num_restored, num_dropped)


def _warn(paths: list[str], num_restored: int, num_dropped: int) -> None:
    where = paths[0]
    if len(paths) > 1:
        where = f"each of {where} and {len(paths) - 1} more"
    message = (
        f"{where}: the restore brought in {num_restored} pending gradients, and dropped {num_dropped}. That is right "
        "if training continues with the batch that followed the save. Otherwise use a checkpoint from right after "
        "take_grad, or create the accumulator with trackable=False to keep it out of checkpoints."
    )
    if num_restored and _compat.is_multi_worker():
        message += (
            " Under MultiWorkerMirroredStrategy, each worker has its own gradients. If all workers restore the chief's "
            "file, the chief's gradients count once per worker, and the others' are lost. Save right after take_grad, "
            "or let each worker restore the file that it wrote."
        )
    _logger.warning(message)


# TensorFlow calls the next two functions with keyword arguments, either eagerly or in a `tf.function`.


def _save(trackables: Mapping[str, CheckpointState | _Copy], file_prefix: tf.Tensor) -> tf.Tensor:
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
        tf.numpy_function(functools.partial(_restore_all, trackables), [merged_prefix, *contents], [])


if _compat.CHECKPOINTS.is_available:
    _compat.register_checkpoint_saver(
        package="gradquorum",
        name="Accumulator",
        predicate=lambda trackable: isinstance(trackable, CheckpointState | _Copy),
        save_fn=_save,
        restore_fn=_restore,
    )
