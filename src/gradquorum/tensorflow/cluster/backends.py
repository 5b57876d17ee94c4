"""The classes to which our TensorFlow accumulators delegate on a cluster with parameter servers.

The state is in a stock TensorFlow accumulator, the *kernel*. The kernel's means are correct only if the ids are sorted
and unique. So each gradient is validated and coalesced on the device that computed it, and is then submitted to the
kernel in a single operation.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence

import tensorflow as tf

from gradquorum.api.argument_types import TensorLike
from gradquorum.core.errors import InvalidArgumentError, InvalidDTypeError
from gradquorum.core.inputs.specs import REDUCTIONS, Reduction, SparseSpec
from gradquorum.tensorflow.backend import AbstractBackend, GradientTensors, as_step_tensor
from gradquorum.tensorflow.cluster.checks import UNKNOWN, Checks, has_declared_rows, without_static_shape
from gradquorum.tensorflow.cluster.kernels import NEVER_STALE, DenseKernel, SparseKernel
from gradquorum.tensorflow.cluster.rows import accumulate_dtype, coalesce, with_num_rows
from gradquorum.tensorflow.placement import host_of, on_device

_DTYPES = ("float16", "bfloat16", "float32", "float64")
_BY_COUNT = ("MEAN_BY_COUNT", "MEAN_BY_WEIGHT")
"""The reductions that divide all rows by the number of gradients.

``"MEAN_BY_WEIGHT"`` is a weighted mean of the gradients. It belongs here because these classes weight them equally.
"""
_COUNTER_ID = -1
"""The id of an extra row of ones that is added to each gradient for `_BY_COUNT`. Its sum counts the gradients."""


class AbstractClusterBackend(AbstractBackend):
    """The base class of the sparse and the dense backend.

    Args:
        kernel: TensorFlow's accumulator.
        shared_name: the name under which several workers share the kernel, or None.
        spec: a string that describes the accumulator's arguments. All users of the shared name must pass the same
            string.
    """

    def __init__(self, kernel: SparseKernel | DenseKernel, shared_name: str | None, spec: str) -> None:
        self._kernel = kernel
        self.reference = kernel.handle
        self._attached = []
        if shared_name:
            with on_device(host_of(self.reference.device)), tf.compat.v1.name_scope(f"{self.reference.op.name}/"):
                self._attached.append(_attach(shared_name, spec))

    def num_accumulated(self, name: str) -> tf.Tensor:
        with self._on_server():
            return self._kernel.num_accumulated(name)

    def set_global_step(self, step: TensorLike, name: str | None) -> tf.Operation:
        with self._on_server():
            return self._kernel.set_global_step(Checks().scalar("new_global_step", tf.convert_to_tensor(step)), name)

    @contextlib.contextmanager
    def _on_server(self) -> Iterator[None]:
        """Place new operations on the parameter server. They run after `_attach` has checked `spec`."""
        with on_device(self.reference.device), tf.control_dependencies(self._attached):
            yield


class ClusterSparseBackend(AbstractClusterBackend):
    """Wraps TensorFlow's sparse accumulator, and passes it only valid gradients with sorted, unique ids."""

    _kernel: SparseKernel

    def __init__(
        self, dtype: tf.DType, shape: tf.TensorShape, shared_name: str | None, name: str, reduction_type: Reduction
    ) -> None:
        spec = SparseSpec(dtype, shape, reduction_type)
        self._dtype = tf.as_dtype(spec.dtype)
        _check_supported(self._dtype, reduction_type)
        self._declared = [UNKNOWN if size is None else size for size in spec.shape]
        self._has_counter = reduction_type in _BY_COUNT
        if self._has_counter:
            reduction_type = "SUM"
        wide = accumulate_dtype(self._dtype)
        kernel = SparseKernel(wide, shape, shared_name, name, reduction_type)
        super().__init__(kernel, shared_name, spec.describe())

    def apply(self, gradient: Sequence[object], local_step: TensorLike | None, name: str | None) -> tf.Operation:
        tensors = GradientTensors.of(gradient, self._dtype)
        with tf.compat.v1.name_scope(name or "SparseAccumulatorApplyGradient") as scope:
            with on_device(host_of(tensors.values.device)):
                ids, values, step = self._prepare(tensors, as_step_tensor("local_step", local_step))
            with self._on_server():
                return self._kernel.apply_grad(ids, values, local_step=step, name=scope)

    def take(self, num_required: TensorLike, name: str | None) -> Sequence[tf.Tensor]:
        with self._on_server(), tf.compat.v1.name_scope(name or "SparseAccumulatorTakeGradient") as scope:
            taken = self._kernel.take_grad(_as_quorum(num_required))
            ids, values = taken.indices, taken.values
            if self._has_counter:  # The ids are sorted, so the row of `_COUNTER_ID` comes first.
                ids = ids[1:]
                values = values[1:] / values[:1]
            return tuple(tf.identity_n([ids, tf.cast(values, self._dtype), taken.dense_shape], name=scope))

    def set_global_step(self, step: TensorLike, name: str | None) -> tf.Operation:
        return super().set_global_step(as_step_tensor("new_global_step", step), name)

    def _prepare(self, gradient: GradientTensors, step: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor, tf.Tensor]:
        """Validate and coalesce a gradient. Return the ids, the values and the step for the kernel."""
        ids = without_static_shape(tf.cast(gradient.indices, tf.int64))
        values = self._shaped_if_empty(without_static_shape(gradient.values))
        checks = Checks()
        step = checks.scalar("local_step", step)
        checks.sparse(gradient._replace(indices=ids, values=values), self._declared)
        with tf.control_dependencies(checks.passed):
            # Without the reshape, the graph optimizer infers the ids' rank from their use, and drops our rank check.
            ids, values = coalesce(tf.reshape(ids, [-1]), tf.cast(values, self._kernel.dtype))
        if self._has_counter:
            ids = tf.concat([[_COUNTER_ID], ids], 0)
            values = tf.concat([tf.ones(with_num_rows(values, 1), values.dtype), values], 0)
        # The kernel checks the row shape only if the gradient is not stale. So a gradient with a wrong row shape gets a
        # step that is never stale, which makes the kernel raise.
        return ids, values, tf.where(has_declared_rows(values, self._declared), step, NEVER_STALE)

    def _shaped_if_empty(self, values: tf.Tensor) -> tf.Tensor:
        """Reshape values of shape `[0]` to `[0, *row]`, if the accumulator's `shape` fully specifies `row`."""
        row = self._declared[1:]
        if not row or UNKNOWN in row:
            return values
        is_bare = tf.equal(tf.rank(values), 1) & tf.equal(tf.size(values, tf.int64), 0)
        missing = tf.tile(row, [tf.cast(is_bare, tf.int32)])
        return tf.reshape(values, tf.concat([tf.shape(values), missing], 0))


class ClusterDenseBackend(AbstractClusterBackend):
    """TensorFlow's dense accumulator, with half precision summed in float32."""

    _kernel: DenseKernel

    def __init__(
        self, dtype: tf.DType, shape: tf.TensorShape, shared_name: str | None, name: str, reduction_type: Reduction
    ) -> None:
        self._dtype = tf.as_dtype(dtype).base_dtype
        _check_supported(self._dtype, reduction_type)
        if reduction_type in _BY_COUNT:  # A dense gradient touches every row, so these reductions equal MEAN.
            reduction_type = "MEAN"
        wide = accumulate_dtype(self._dtype)
        kernel = DenseKernel(wide, shape, shared_name, name, reduction_type)
        super().__init__(kernel, shared_name, f"dense {self._dtype.name} {reduction_type}")

    def apply(self, gradient: Sequence[object], local_step: TensorLike | None, name: str | None) -> tf.Operation:
        value = tf.convert_to_tensor(gradient[0], self._dtype)
        with self._on_server():
            step = Checks().scalar("local_step", tf.convert_to_tensor(local_step))
            return self._kernel.apply_grad(tf.cast(value, self._kernel.dtype), step, name)

    def take(self, num_required: TensorLike, name: str | None) -> Sequence[tf.Tensor]:
        with self._on_server(), tf.compat.v1.name_scope(name or "AccumulatorTakeGradient") as scope:
            mean = self._kernel.take_grad(_as_quorum(num_required))
            return [tf.identity(tf.cast(mean, self._dtype), name=scope)]


def _check_supported(dtype: tf.DType, reduction_type: str) -> None:
    where = "on a device of a cluster, or with target='graph'"
    if dtype.name not in _DTYPES:
        raise InvalidDTypeError(
            f"dtype: expected one of {', '.join(_DTYPES)} {where}, got {dtype.name}; for other dtypes, pass the "
            "address of a gradquorum.Server as the target, or 'local' if the device is in this process"
        )
    if reduction_type not in REDUCTIONS:
        raise InvalidArgumentError(
            f"reduction_type: expected one of {', '.join(REDUCTIONS)} {where}, got {reduction_type!r}"
        )


def _as_quorum(num_required: TensorLike) -> tf.Tensor:
    if not tf.is_tensor(num_required):
        num_required = tf.constant(num_required, tf.int32)
    return Checks().scalar("num_required", tf.convert_to_tensor(num_required))


def _attach(shared_name: str, spec: str) -> tf.Operation:
    """Record `spec` on the server under the shared name, or fail if a different one is already recorded.

    Without this check, two workers could use one accumulator with different dtypes, which would crash the server.
    """
    specs = tf.raw_ops.MutableHashTableV2(key_dtype=tf.string, value_dtype=tf.int64, shared_name=f"{shared_name}/spec")
    known, _ = tf.raw_ops.LookupTableExportV2(table_handle=specs, Tkeys=tf.string, Tvalues=tf.int64)
    checks = Checks()
    checks.require(
        tf.reduce_all(tf.equal(known, spec)),
        "shared_name {}: expected the spec it was made with, {}, got {}",
        tf.constant(shared_name),
        tf.strings.reduce_join(known, separator=" or "),
        tf.constant(spec),
    )
    with tf.control_dependencies(checks.passed):
        return tf.raw_ops.LookupTableInsertV2(table_handle=specs, keys=[spec], values=tf.zeros([1], tf.int64))
