"""The public accumulator classes, which have TensorFlow's interface, and the choice of their backend."""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import tensorflow as tf

from gradquorum.api import accumulators
from gradquorum.api.argument_types import DTypeLike, ShapeLike, TargetLike, TensorLike
from gradquorum.core.errors import InvalidArgumentError, InvalidDTypeError
from gradquorum.core.values.text import printable
from gradquorum.targets.factory import is_local
from gradquorum.tensorflow import _compat
from gradquorum.tensorflow.backend import CURRENT_STEP, AbstractBackend, tensorflow_errors
from gradquorum.tensorflow.callbacks.debugger import reject_debugger
from gradquorum.tensorflow.callbacks.operations import OperationsBackend
from gradquorum.tensorflow.cluster.backends import ClusterDenseBackend, ClusterSparseBackend
from gradquorum.tensorflow.eager.backend import EagerBackend
from gradquorum.tensorflow.eager.changed_models import record_restores
from gradquorum.tensorflow.eager.checkpoint import STATE_NAME, Registered, trackable_ids
from gradquorum.tensorflow.eager.keras_layers import restore_late_arrivals, track_in_keras_layers
from gradquorum.tensorflow.eager.saved_models import hide_from_saved_models
from gradquorum.tensorflow.eager.wrappers import skip_untrackable_containers, warn_of_omissions
from gradquorum.tensorflow.placement import GRAPH_TARGET, current_device, is_in_cluster, is_served_here
from gradquorum.tensorflow.session.dense import SessionDenseBackend
from gradquorum.tensorflow.session.gated import AbstractGatedBackend
from gradquorum.tensorflow.session.python import PythonBackend
from gradquorum.tensorflow.session.server_wait import ServerWait
from gradquorum.tensorflow.session.sparse import sparse_backend

_logger = logging.getLogger("gradquorum")


class SparseAccumulatorTakeGradient(NamedTuple):
    """The result of a sparse `take_grad`, named as in TensorFlow."""

    indices: tf.Tensor
    values: tf.Tensor
    shape: tf.Tensor


class _Forms(NamedTuple):
    """The classes that implement the sparse or the dense accumulator."""

    ours: type[Any]
    """The framework-independent gradquorum class, which is used in eager mode and with a `gradquorum.Server`."""
    in_session: Callable[..., AbstractBackend]
    """The backend for a TensorFlow 1 graph that runs in this process."""
    in_cluster: Callable[..., AbstractBackend]
    """The backend that uses only built-in TensorFlow operations, and so can run on a parameter server."""


_SPARSE = _Forms(accumulators.SparseConditionalAccumulator, sparse_backend, ClusterSparseBackend)
_DENSE = _Forms(accumulators.ConditionalAccumulator, SessionDenseBackend, ClusterDenseBackend)


class ConditionalAccumulatorBase(Registered):
    """Base class of the sparse and the dense accumulator.

    Args:
        dtype: dtype of the gradients.
        shape: shape of the table or gradient, or None.
        accumulator_ref: the value of the `accumulator_ref` property.

    Source:
        The TensorFlow equivalent is `tf.compat.v1.ConditionalAccumulatorBase`.
    """

    def __init__(self, dtype: DTypeLike, shape: ShapeLike | None, accumulator_ref: object) -> None:
        self._dtype = tf.as_dtype(dtype).base_dtype
        self._shape = tf.TensorShape(shape)
        self._accumulator_ref = accumulator_ref
        self._name = ""

    # A subclass may use any private name that TensorFlow's class leaves free. So our helpers are no methods.
    _backend: AbstractBackend

    @property
    def accumulator_ref(self) -> Any:
        """The underlying accumulator.

        In eager mode or with a `gradquorum.Server`, this is a gradquorum accumulator. In all other cases, it is the
        handle tensor of a built-in TensorFlow accumulator.
        """
        if hasattr(self, "_backend") and self._backend.may_await_restore:
            restore_late_arrivals()
        if hasattr(self, "_backend") and isinstance(self._backend, AbstractGatedBackend):
            self._backend.expose()  # With the handle, `tf.raw_ops` can set the step.
        return self._accumulator_ref

    @property
    def name(self) -> str:
        """The accumulator's name, without any name scopes."""
        return self._name

    @property
    def dtype(self) -> tf.DType:
        """The dtype of the gradients."""
        return self._dtype

    def num_accumulated(self, name: str | None = None) -> tf.Tensor:
        """Return the number of accumulated gradients, as an int32 tensor."""
        return _backend_of(self).num_accumulated(f"{self._name}_NumAccumulated" if name is None else name)

    def set_global_step(self, new_global_step: TensorLike, name: str | None = None) -> tf.Operation | None:
        """Set the accumulator's global step. The new step may be lower than the current one.

        Returns:
            The operation in a graph, otherwise None.
        """
        return _backend_of(self).set_global_step(new_global_step, name)


class SparseConditionalAccumulator(ConditionalAccumulatorBase):
    """`gradquorum.SparseConditionalAccumulator` with TensorFlow's interface, for eager mode, functions and graphs.

    An accumulator created in eager mode keeps its state in this process, and works eagerly and in any `tf.function`.
    One created in a TensorFlow 1 graph has a separate state in each session. One created on a cluster's device, such as
    ``/job:ps``, keeps its state on that parameter server, and uses only built-in TensorFlow operations.

    `tf.train.Checkpoint` stores the gradients and the global step of an accumulator that was created in eager mode,
    unless it is on a server. SavedModels, ``.keras`` files and ``.h5`` files do not store them. If pending gradients
    are restored into a model that has gained an accumulator, or lost one from a list, its applies and takes raise. So
    they do if the gradients are in a list, and the model has gained a trainable variable of their shape.

    A function that uses an accumulator cannot have ``jit_compile=True``.

    A model may keep an accumulator in a tuple, a list, or a dict with string keys. In a dict with other keys, or a list
    whose elements were moved, it is not stored, with a warning. **There is no warning** for a set, an untracked object,
    or an attribute hidden by `NoDependency` or `object.__setattr__`. In a Keras 3 layer, saving skips lists and dicts
    with over 20,000 elements or 32 levels, and may fail to warn of an accumulator nested in a dict's values.

    A SavedModel also leaves out the variables that a subclass owns, so exporting a function that reads one fails with
    "untracked resource". Make such a variable an attribute of the model, too.

    Under `MirroredStrategy`, replicas that each take inside `strategy.run` get the gradients of later replicas before
    those of another thread that shares the round. To keep program order, take after `strategy.run`.

    Args:
        dtype: as for `gradquorum.SparseConditionalAccumulator`.
        shape: shape of the table, `[rows, *row]`, where `row` is the shape of one row. None means no constraint.
        shared_name: accumulators with the same shared name share their state within one process, session or server.
        name: the accumulator's name. In a graph, the name is made unique, as in TensorFlow.
        reduction_type: ``"MEAN"`` divides a row by the number of gradients that contain it, ``"MEAN_BY_COUNT"`` by the
            number of all gradients, and ``"SUM"`` does not divide.
        target: where the accumulator lives. TensorFlow lacks this argument and the next.

            * The address of a `gradquorum.Server` selects that server.
            * ``"local"`` averages the gradients in this process.
            * ``"graph"`` uses only built-in TensorFlow operations, and needs a TensorFlow 1 graph.
            * None selects the default server, if `gradquorum.connect` has set one. Otherwise it selects ``"graph"`` for
              a floating-point accumulator in a graph on a cluster's device, and ``"local"`` in all other cases.

            A complex or integer accumulator on a cluster's device therefore defaults to ``"local"``. That works only if
            the parameter server runs in this process.
        trackable: with False, `tf.train.Checkpoint` neither stores nor restores the accumulator, as in TensorFlow. Pass
            False if a resumed program does not continue with the batch that followed the save.

    Raises:
        ValueError: `shape` is invalid, or, in a graph, another argument is invalid.
        TypeError: `shape` or `trackable` has the wrong type.
        tf.errors.InvalidArgumentError: in eager mode, an argument other than those two is invalid.

    Example:
        >>> import gradquorum.tensorflow as gqtf
        >>> acc = gqtf.SparseConditionalAccumulator("float32", shape=[5, 1])
        >>> acc.apply_grad([3, 1, 3], [[1.0], [2.0], [4.0]])
        >>> acc.take_indexed_slices_grad(1).values.numpy()
        array([[2.],
               [5.]], dtype=float32)

    Source:
        The TensorFlow equivalent is `tf.compat.v1.SparseConditionalAccumulator`.
    """

    def __init__(
        self,
        dtype: DTypeLike,
        shape: ShapeLike | None = None,
        shared_name: str | None = None,
        name: str = "sparse_conditional_accumulator",
        reduction_type: str = "MEAN",
        *,
        target: TargetLike | None = None,
        trackable: bool = True,
    ) -> None:
        arguments = dtype, shape, shared_name, name, reduction_type
        _open(self, _SPARSE, arguments, target, trackable)

    def apply_grad(
        self,
        grad_indices: TensorLike,
        grad_values: TensorLike,
        grad_shape: ShapeLike | None = None,
        local_step: TensorLike | None = 0,
        name: str | None = None,
    ) -> tf.Operation | None:
        """Apply a gradient. It is dropped as stale if `local_step` is below the accumulator's global step.

        Args:
            grad_indices: ids `[n]`, in any order. They may repeat.
            grad_values: `[n, *row]`; rows with the same id are summed.
            grad_shape: shape of the table, or None.
            local_step: the step at which the gradient was computed. None means the current step.
            name: name of the operation.

        Returns:
            The operation in a graph, otherwise None.

        Raises:
            tf.errors.InvalidArgumentError: the gradient is invalid. The message matches TensorFlow's, and the
                accumulator is unchanged.
            TypeError: a dtype is wrong, and this is detected while a graph or function is built.
        """
        backend, gradient = _backend_of(self), (grad_indices, grad_values, grad_shape)
        if type(backend) is not PythonBackend:  # Only that backend's applies depend on a run token.
            return backend.apply(gradient, _as_local_step(local_step), name)
        with tf.control_dependencies([reject_debugger()]):
            return backend.apply(gradient, _as_local_step(local_step), name)

    def apply_indexed_slices_grad(
        self, grad: tf.IndexedSlices, local_step: TensorLike | None = 0, name: str | None = None
    ) -> tf.Operation | None:
        """Apply a gradient given as `tf.IndexedSlices`. See `apply_grad`."""
        if not hasattr(grad, "dense_shape") or isinstance(grad, tf.SparseTensor):
            with tensorflow_errors():
                raise InvalidArgumentError(
                    f"grad: expected tf.IndexedSlices, got {type(grad).__name__}; pass ids and rows to apply_grad, or "
                    "use a ConditionalAccumulator for dense gradients"
                )
        return self.apply_grad(grad.indices, grad.values, grad.dense_shape, local_step, name)

    def take_grad(self, num_required: TensorLike, name: str | None = None) -> SparseAccumulatorTakeGradient:
        """Wait for `num_required` gradients and return their mean (or sum), with ids ascending and unique.

        A call that is canceled or times out while it waits leaves the accumulator unchanged. A call can also be
        interrupted after it has started to average its gradients. With ``target="graph"``, the default on a parameter
        server, those gradients are then lost. With any other target, they go to the next `take_grad` call.

        Returns:
            The int64 `indices` `[r]`, their `values` `[r, *row]`, and the table's `shape` as an int64 vector. The call
            empties the accumulator and increments its global step.

        Raises:
            tf.errors.InvalidArgumentError: `num_required` is below 1, or the session's run is under `tfdbg`.
            TypeError: `num_required` is not an integer, and this is detected while a graph or function is built.
            tf.errors.CancelledError: the session was closed during the call.
            tf.errors.DeadlineExceededError: the `timeout_in_ms` of the session's `RunOptions` was exceeded.

        Threads:
            Blocks. Calls are served in the order in which they started to wait.
        """
        return SparseAccumulatorTakeGradient(*_take(self, num_required, name))

    def take_indexed_slices_grad(self, num_required: TensorLike, name: str | None = None) -> tf.IndexedSlices:
        """Return the result of `take_grad` as `tf.IndexedSlices`."""
        indices, values, shape = self.take_grad(num_required, name)
        return tf.IndexedSlices(values=values, indices=indices, dense_shape=shape)


class ConditionalAccumulator(ConditionalAccumulatorBase):
    """`gradquorum.ConditionalAccumulator` with TensorFlow's interface.

    In a graph without a `gradquorum.Server`, this class uses TensorFlow's own accumulator. The arguments and errors are
    the same as for `SparseConditionalAccumulator`, except that `shape` is the shape of the whole gradient.

    Source:
        The TensorFlow equivalent is `tf.compat.v1.ConditionalAccumulator`.
    """

    def __init__(
        self,
        dtype: DTypeLike,
        shape: ShapeLike | None = None,
        shared_name: str | None = None,
        name: str = "conditional_accumulator",
        reduction_type: str = "MEAN",
        *,
        target: TargetLike | None = None,
        trackable: bool = True,
    ) -> None:
        arguments = dtype, shape, shared_name, name, reduction_type
        _open(self, _DENSE, arguments, target, trackable)

    def apply_grad(
        self, grad: TensorLike, local_step: TensorLike | None = 0, name: str | None = None
    ) -> tf.Operation | None:
        """Apply a gradient. It is dropped as stale if `local_step` is below the accumulator's global step.

        ``local_step=None`` means the current step.

        Returns:
            The operation in a graph, otherwise None.

        Raises:
            ValueError: the static shape is wrong. The accumulator is unchanged.
            tf.errors.InvalidArgumentError: the shape is wrong. The accumulator is unchanged.
        """
        if self._shape.rank or tf.is_tensor(grad):
            # Check the shape and the dtype. A tensor of another dtype is rejected, because a cast could overflow.
            tf.convert_to_tensor(grad, self._dtype).shape.assert_is_compatible_with(self._shape)
        return _backend_of(self).apply((grad,), _as_local_step(local_step), name)

    def take_grad(self, num_required: TensorLike, name: str | None = None) -> tf.Tensor:
        """Wait for `num_required` gradients and return their mean (or sum), as a tensor.

        This method raises the same errors as the sparse `take_grad`.
        """
        (mean,) = _take(self, num_required, name)
        if self._shape.rank:
            mean.set_shape(self._shape)
        return mean


def _open(
    acc: ConditionalAccumulatorBase,
    forms: _Forms,
    arguments: tuple[Any, ...],
    target: TargetLike | None,
    trackable: bool,
) -> None:
    """Initialize either subclass. `arguments` holds the five arguments of TensorFlow's constructors."""
    if not isinstance(trackable, bool):
        raise TypeError(f"trackable: expected True or False, got {trackable!r}")
    dtype, given, shared_name, name, reduction_type = arguments
    shape = _as_shape(given)
    backend = _open_backend(forms, (dtype, shape, shared_name or None, name, reduction_type), target)
    ConditionalAccumulatorBase.__init__(acc, dtype, shape, backend.reference)
    op = getattr(backend.reference, "op", None)
    if op is not None:
        name = op.name
    elif isinstance(backend, OperationsBackend):  # in a graph, with a `gradquorum.Server`
        name = tf.compat.v1.get_default_graph().unique_name(name)
    acc._backend, acc._name = backend, name.rsplit("/", 1)[-1]  # noqa: SLF001
    if trackable and backend.checkpoint_state is not None and _compat.CHECKPOINTS.check():
        _compat.KERAS_CONTAINERS.check()
        _compat.WRAPPERS.check()
        _compat.RESTORES.check()
        _compat.track(acc, backend.checkpoint_state, STATE_NAME)
        backend.may_await_restore = True
    elif type(acc) in (SparseConditionalAccumulator, ConditionalAccumulator):  # A subclass may store its own state.
        trackable_ids.discard(id(acc))


def _backend_of(acc: ConditionalAccumulatorBase) -> AbstractBackend:
    """Return the backend. Raise if the accumulator was created in a graph and is used outside of one."""
    backend = acc._backend  # noqa: SLF001
    if not isinstance(backend, EagerBackend) and not _in_graph():
        with tensorflow_errors():
            raise InvalidArgumentError(
                f"{printable(acc.name)}: this accumulator was created in a TensorFlow 1 graph and cannot be used "
                "outside it; run the operation in a session of that graph, or create the accumulator in eager mode"
            )
    if backend.may_await_restore:
        restore_late_arrivals()
    return backend


def _take(acc: ConditionalAccumulatorBase, num_required: TensorLike, name: str | None) -> Sequence[tf.Tensor]:
    backend = _backend_of(acc)
    if not isinstance(backend, AbstractGatedBackend | OperationsBackend):  # Only these use a session's run tokens.
        return backend.take(num_required, name)
    with tf.control_dependencies([reject_debugger()]):
        return backend.take(num_required, name)


def _as_local_step(local_step: TensorLike | None) -> TensorLike | None:
    """Replace None, which an operation cannot take as input."""
    if local_step is None and not tf.executing_eagerly():
        return CURRENT_STEP
    return local_step


def _as_shape(shape: ShapeLike | None) -> tf.TensorShape:
    """Convert a shape as TensorFlow does for its operations, with the same error message."""
    try:
        return tf.TensorShape(shape)
    except (TypeError, ValueError) as error:
        kind = TypeError if isinstance(error, TypeError) else ValueError
        raise kind(f"Error converting shape to a TensorShape: {error}.") from error


def _in_graph() -> bool:
    """Return whether a TensorFlow 1 graph is being built, including a function or branch inside it."""
    with tf.init_scope():
        return not tf.executing_eagerly()


def _open_backend(forms: _Forms, arguments: tuple[Any, ...], target: TargetLike | None) -> AbstractBackend:
    """Create the backend that fits the current mode, the device and the target."""
    _, _, shared_name, name, _ = arguments
    if tf.inside_function() and shared_name is None:
        raise ValueError(
            "an accumulator created inside a tf.function would be recreated each time the function is traced; "
            "create it outside the function, or pass a shared_name"
        )
    is_graph = _in_graph()
    if target == GRAPH_TARGET:
        if not is_graph:
            with tensorflow_errors():
                raise InvalidArgumentError(
                    "target='graph': expected a TensorFlow 1 graph, got eager mode or a tf.function; create the "
                    "accumulator under tf.Graph().as_default(), or omit target"
                )
        return forms.in_cluster(*arguments)
    if is_graph and is_local(target):
        if target is None and is_in_cluster(device := current_device()):
            try:
                return forms.in_cluster(*arguments)
            except InvalidDTypeError:
                # Fall back to `forms.in_session`, which supports more dtypes. Its operations call Python functions of
                # this process, so they work only if the parameter server runs in this process too.
                is_here = is_served_here(device)
                if is_here is False:
                    raise
                if is_here is None:  # The parameter server may still be started in this process.
                    _logger.warning("%s: with this dtype, the server of %s must run in this process", name, device)
        return forms.in_session(*arguments)
    with contextlib.nullcontext() if is_graph else tensorflow_errors():
        accumulator = forms.ours(*arguments, target=target)
    options = {"sparse": forms is _SPARSE, "dtype": tf.as_dtype(accumulator.dtype)}
    if is_graph:
        return OperationsBackend(accumulator, ServerWait(), **options)
    return EagerBackend(accumulator, **options)


if _compat.CHECKPOINTS.is_available:
    hide_from_saved_models(ConditionalAccumulatorBase)
    if _compat.RESTORES.is_available:
        record_restores()
if _compat.KERAS_CONTAINERS.is_available:
    track_in_keras_layers()
if _compat.WRAPPERS.is_available:
    skip_untrackable_containers(ConditionalAccumulatorBase)
    warn_of_omissions()
