"""Holds the gradients of a `SyncReplicasOptimizer` on their variables' parameter servers until the update."""

from __future__ import annotations

from collections.abc import Sequence

import tensorflow as tf

from gradquorum.tensorflow.cluster.checks import Checks, without_static_shape
from gradquorum.tensorflow.cluster.rows import accumulate_dtype, average_repeats, sum_repeats
from gradquorum.tensorflow.optimizer.replica import Gradient, Means, Pairs, SparseReduction
from gradquorum.tensorflow.placement import host_of, on_device


class StagingArea:
    """A map on one server, from a ticket to the gradients of the server's variables.

    Args:
        device: the server.
        pairs: the server's `(gradient, variable)` pairs, in the same order for all workers. Only the gradients' dtypes
            and kinds (sparse or dense) are used.
        shared_name: the name of the map.
    """

    cleared: tf.Operation
    """An operation that drops the gradients that `take` did not use. `take` sets this attribute."""

    def __init__(self, device: str, pairs: Pairs, shared_name: str) -> None:
        self._device = device
        self._pairs = pairs
        self._dtypes = [_staged_dtypes(gradient) for gradient, _ in pairs]
        dtypes = tf.nest.flatten(self._dtypes)
        self._indices = list(range(len(dtypes)))
        self._map = {"dtypes": dtypes, "shared_name": shared_name}

    def put(self, header: tf.Tensor, pairs: Pairs) -> tf.Operation:
        """Build the operation that stages the gradients of this server's variables under the ticket `header[0]`."""
        gradients = {variable.name: gradient for gradient, variable in pairs}
        tensors = tf.nest.flatten([_prepare(gradients[variable.name], variable) for _, variable in self._pairs])
        with on_device(self._device):
            # A gradient may share memory with a variable or a `feed_dict` array, which may change before the update.
            # `Snapshot` copies a tensor only if its memory is shared.
            values = [tf.raw_ops.Snapshot(input=tensor) for tensor in tensors]
            return tf.raw_ops.MapStage(key=tf.unstack(header)[0], indices=self._indices, values=values, **self._map)

    def take(self, tickets: tf.Tensor, reduction: SparseReduction) -> Means:
        """Build the operations that average these tickets' gradients. Return the means by variable name.

        Each ticket must have been staged. Otherwise `MapUnstage` waits for the ticket, and cannot be canceled.
        """
        with on_device(self._device):
            runs = [tf.raw_ops.MapUnstage(key=key, indices=self._indices, **self._map) for key in tf.unstack(tickets)]
            with tf.control_dependencies([tensors[0] for tensors in runs]):
                self.cleared = tf.raw_ops.MapClear(**self._map)
            by_variable = zip(*(tf.nest.pack_sequence_as(self._dtypes, tensors) for tensors in runs), strict=True)
            return {
                variable.name: _reduce(gradient, variable, parts, reduction)
                for (gradient, variable), parts in zip(self._pairs, by_variable, strict=True)
            }


def _staged_dtypes(gradient: Gradient) -> list[tf.DType]:
    """Return the dtypes of the results of `_prepare`."""
    dtype = gradient.dtype.base_dtype
    if isinstance(gradient, tf.IndexedSlices):
        return [tf.int64, accumulate_dtype(dtype)]
    return [dtype]


def _prepare(gradient: Gradient, variable: tf.Variable) -> Sequence[tf.Tensor]:
    """Validate a gradient on its worker. Return the tensors to stage: `(ids, values)` if sparse, else `(value,)`."""
    checks = Checks(f"gradient of {variable.name}: ")
    with on_device(host_of(gradient.device)):
        shape = _shape_of(variable)
        if not isinstance(gradient, tf.IndexedSlices):
            checks.shape(gradient, shape)
            with tf.control_dependencies(checks.passed):
                return [tf.identity(gradient)]
        ids = tf.cast(tf.reshape(gradient.indices, [-1]), tf.int64)
        checks.shape(gradient.values, tf.concat([tf.shape(ids, tf.int64), shape[1:]], 0))
        checks.ids_in_range(ids, shape[0])
        with tf.control_dependencies(checks.passed):
            return sum_repeats(ids, _widened(without_static_shape(gradient.values)))


def _reduce(
    like: Gradient, variable: tf.Variable, parts: Sequence[Sequence[tf.Tensor]], reduction: SparseReduction
) -> Gradient:
    """Combine several results of `_prepare` into a gradient of the same kind and dtype as `like`."""
    dtype = like.dtype.base_dtype
    if not isinstance(like, tf.IndexedSlices):
        mean = tf.add_n([_widened(value) for (value,) in parts]) / len(parts)
        mean.set_shape(variable.shape)
        return tf.cast(mean, dtype)
    all_ids, all_values = zip(*parts, strict=True)
    merge = average_repeats if reduction == "MEAN" else sum_repeats
    ids, values = merge(tf.concat(all_ids, 0), tf.concat(all_values, 0))
    if reduction == "MEAN_BY_COUNT":
        values /= len(parts)
    values.set_shape(tf.TensorShape([None]).concatenate(variable.shape[1:]))
    return tf.IndexedSlices(tf.cast(values, dtype), ids, _shape_of(variable))


def _widened(values: tf.Tensor) -> tf.Tensor:
    """Cast half precision to float32, and leave other dtypes unchanged."""
    return tf.cast(values, accumulate_dtype(values.dtype.base_dtype))


def _shape_of(variable: tf.Variable) -> tf.Tensor:
    """Return the shape of a variable, without sending its values anywhere."""
    if variable.shape.is_fully_defined():
        return tf.constant(variable.shape.as_list(), tf.int64)
    with on_device(variable.device):
        return tf.shape(variable, tf.int64)
