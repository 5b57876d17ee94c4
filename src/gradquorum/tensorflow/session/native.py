"""The sparse backend with the native store, whose applies and takes run no Python.

`cpp/bind/session.cpp` has the kernels, and documents their inputs and outputs. We define no operation, because a graph
with one could not be imported without gradquorum. Instead, each kernel serves the stock `PyFunc` for one value of its
attribute ``token``. In another process, such an operation fails only if it runs, as `tf.numpy_function` does.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import logging
import platform
import secrets
from collections.abc import Callable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
import tensorflow as tf
from numpy.typing import NDArray
from tensorflow.core.framework.kernel_def_pb2 import KernelDef

from gradquorum.api.argument_types import TensorLike
from gradquorum.core.engine import engine_name
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.specs import Reduction, SparseSpec
from gradquorum.core.system.cores import num_cores
from gradquorum.core.system.locks import new_lock
from gradquorum.core.system.support import is_linux
from gradquorum.tensorflow import _compat
from gradquorum.tensorflow.backend import GradientTensors, as_step_tensor
from gradquorum.tensorflow.callbacks.delivery import check_running
from gradquorum.tensorflow.session.gated import GATE_DTYPE, AbstractGatedBackend, Location, as_number
from gradquorum.tensorflow.session.tickets import check_offer
from gradquorum.tensorflow.session.tracking import once_on_device, stored_number

DTYPES = "float32", "float64"
_REDUCTIONS: tuple[Reduction, ...] = "SUM", "MEAN", "MEAN_BY_COUNT", "MEAN_BY_WEIGHT"
"""The reductions in the order of the C++ enum."""
_KERNELS = "open", "open_shared", "offer", "settle", "note_step", "begin", "merge", "deliver"
_OFFERED = tf.int64, GATE_DTYPE, tf.int64
"""The dtypes of the outputs of the kernel ``offer``."""
_SECRET = secrets.token_hex(8)
"""A part of each token, so that a graph from another process never reaches our kernels."""
_STORES = ("gradquorum/native stores",)  # The key is not a string, so graph exports skip this collection.

_new_keys = itertools.count(1)
_shared_keys: dict[tuple[str, str, SparseSpec], int] = {}
_definition_lock = new_lock()

_logger = logging.getLogger("gradquorum")

Array = tuple[list[int], list[int]]
"""The shape and the elements of an integer tensor."""


class _Settings(NamedTuple):
    """What a kernel is created from. Its attribute ``_settings`` has these fields, followed by the declared shape."""

    key: int
    dtype: int
    reduction: int
    num_threads: int
    has_shape: bool = False
    has_unsigned_ids: bool = False


class NativeStore:
    """Names the C++ stores of one accumulator. Each session has one of its own."""

    def __init__(self, spec: SparseSpec, location: Location) -> None:
        self.spec = spec
        self._key = next(_new_keys)
        if location.shared_name:  # The sessions of an in-process server share a named gate, even across graphs.
            self._key = _shared_keys.setdefault((location.container, location.shared_name, spec), self._key)

    def expose(self) -> None:
        """Record that the program may set the gate's step unseen."""
        from gradquorum._native import expose_gate

        expose_gate(self._key)

    def call(
        self,
        kernel: str,
        inputs: Sequence[tf.Tensor],
        dtypes: Sequence[tf.DType],
        name: str | None = None,
        *,
        op_type: str = "PyFunc",
        **options: bool,
    ) -> tf.Operation:
        """Add a call of a kernel to the graph. `options` are the optional fields of `_Settings`."""
        spec, attr = self.spec, tf.compat.v1.AttrValue
        dtype, reduction = tf.as_dtype(spec.dtype).as_datatype_enum, _REDUCTIONS.index(spec.reduction_type)
        settings = _Settings(self._key, dtype, reduction, num_cores(), **options)
        shape = [-1 if size is None else size for size in spec.shape]
        input_types = [one.dtype.base_dtype for one in inputs]
        attrs = {
            "token": attr(s=_token(kernel)),
            "Tin": attr(list={"type": [one.as_datatype_enum for one in input_types]}),
            "Tout": attr(list={"type": [one.as_datatype_enum for one in dtypes]}),
            "_settings": attr(list={"i": [*map(int, settings), *shape]}),
        }
        graph = tf.compat.v1.get_default_graph()
        return graph.create_op(op_type, list(inputs), input_types=input_types, name=name or kernel, attrs=attrs)


class NativeBackend(AbstractGatedBackend):
    """Connects the gate to the native store.

    A run owns its ticket and its take through their tensors, so the store learns when a run ends early.
    """

    def __init__(self, store: NativeStore, location: Location, name: str) -> None:
        super().__init__(store.spec, location.shared_name, name)
        self._store, self._graph = store, location.graph
        if location.shared_name:
            self._session = stored_number(self.reference, "native", self._open_shared, is_shared=True)
        else:
            self._session = once_on_device(self.reference, "native", self._open)

    def apply(self, gradient: Sequence[object], local_step: TensorLike | None, name: str | None) -> tf.Operation:
        indices, values, shape, has_shape = GradientTensors.of(gradient, self._dtype)
        step = as_step_tensor("local_step", local_step)
        with self._scope(name or "SparseAccumulatorApplyGradient") as scope:
            inputs = [self._session, tf.cast(indices, tf.int64), values, shape, step]
            options = {"has_shape": has_shape, "has_unsigned_ids": indices.dtype.is_unsigned}
            ticket, row, step = self._store.call("offer", inputs, _OFFERED, **options).outputs
            return self._store.call("settle", [self._session, ticket, *self._pass_gate(ticket, row, step)], [], scope)

    def take(self, num_required: TensorLike, name: str | None) -> Sequence[tf.Tensor]:
        call, session, dtypes = self._store.call, self._session, [tf.int64, self._dtype, tf.int64]
        with self._scope(name or "SparseAccumulatorTakeGradient") as scope:
            take, has_round = call("begin", [session, as_number(num_required)], [tf.int64, tf.bool]).outputs
            tickets = self._await_tickets(num_required, has_round, take)
            merged = call("merge", [session, take, tickets], dtypes, "reduce")
            with tf.control_dependencies([merged]):
                is_running = check_running()
            with tf.control_dependencies([is_running]):
                return list(call("deliver", [session, take, *merged.outputs], dtypes, scope).outputs)

    def expose(self) -> None:
        self._store.expose()

    def _note_step(self, step: tf.Tensor) -> tf.Operation:
        return self._store.call("note_step", [self._session, step], [])

    @contextlib.contextmanager
    def _scope(self, name: str) -> Iterator[str]:
        """Enter a name scope on the gate's device. Another device could get a copy of a tensor, which owns nothing."""
        stores = self._graph.get_collection_ref(_STORES)
        if self._store not in stores:
            stores.append(self._store)  # The spec of a shared name is known for as long as its operations exist.
        colocated = tf.compat.v1.get_default_graph().colocate_with(self.reference.op, ignore_existing=True)
        with colocated, tf.compat.v1.name_scope(name) as scope:
            yield scope

    def _open(self) -> tf.Tensor:
        return self._store.call("open", [], [tf.int64]).outputs[0]

    def _open_shared(self, found: tf.Tensor) -> Sequence[tf.Tensor]:
        return list(self._store.call("open_shared", [found], [tf.int64, tf.int64]).outputs)


def why_unavailable() -> str | None:
    """Return why sessions use the store in Python, or None. The first call defines and checks the kernels."""
    with _definition_lock:
        return _define_kernels()


@functools.cache
def _define_kernels() -> str | None:
    if not is_linux() or platform.machine() != "x86_64":
        return "the native store needs Linux on x86-64"
    if engine_name != "native":
        return "gradquorum was installed without a C++ compiler"
    if not _compat.NATIVE_STORE.check():
        return _compat.NATIVE_STORE.why_unavailable()
    from gradquorum._native import define_session_kernel

    try:
        for op_type, kernel in itertools.product(("PyFunc", "PyFuncStateless"), _KERNELS):
            constraint = {"name": "token", "allowed_values": {"list": {"s": [_token(kernel)]}}}
            definition = KernelDef(op=op_type, device_type="CPU", constraint=[constraint], priority=1)
            define_session_kernel(kernel, definition.SerializeToString(), _explain)
    except RuntimeError as error:
        return f"TensorFlow {tf.__version__} {error}"
    if _passes_self_check():
        return None
    reason = f"the native store failed its self-check with TensorFlow {tf.__version__}"
    _logger.warning("%s, so sparse accumulators in sessions are slower", reason)
    return reason


def _passes_self_check() -> bool:
    """Return whether the kernels average a round correctly.

    A session would fix the sizes of TensorFlow's thread pools before the program has set them. So this evaluates a
    constant instead, which must consist of stateless operations, and thus has no gate.
    """
    with tf.Graph().as_default():
        store = NativeStore(SparseSpec("float32", (5, 1), "MEAN"), Location.current(None))
        call: Callable[..., tf.Operation] = functools.partial(store.call, op_type="PyFuncStateless")
        step = tf.constant(0, tf.int64)
        session = call("open", [step], [tf.int64]).outputs[0]  # An operation without an input is no constant.
        tickets = []
        for ids, rows in ([3, 1, 3], [[1.0], [2.0], [4.0]]), ([3], [[7.0]]):
            inputs = [session, tf.constant(ids, tf.int64), tf.constant(rows), step, step]
            tickets.append(call("offer", inputs, _OFFERED).outputs[0])
        take = call("begin", [session, tf.constant(2)], [tf.int64, tf.bool]).outputs[0]
        dtypes = [tf.int64, tf.float32, tf.int64]
        merged = call("merge", [session, take, tf.concat(tickets, 0)], dtypes).outputs
        result = call("deliver", [session, take, *merged], dtypes).outputs
        flat = tf.concat([tf.reshape(tf.cast(one, tf.float32), [-1]) for one in result], 0)
        try:
            return bool(np.array_equal(_compat.evaluate_constant(flat), [1, 3, 2, 6, 5, 1]))
        except tf.errors.OpError:
            return False


def _token(kernel: str) -> bytes:
    return f"gradquorum_{_SECRET}_{kernel}".encode()


def _explain(
    numbers: list[int], ids: Array, values_shape: list[int], shape: Array, step: Array, row_shape: list[int] | None
) -> str:
    """Return the error of a gradient that the kernel has rejected. `row_shape` is that of the round, if known."""
    num_fields = len(_Settings._fields)
    settings = _Settings._make(numbers[:num_fields])
    dtype = np.dtype(tf.as_dtype(settings.dtype).as_numpy_dtype)
    spec = SparseSpec(dtype, [None if size == -1 else size for size in numbers[num_fields:]])
    try:
        check_offer(
            spec,
            _as_array(ids).view(np.uint64 if settings.has_unsigned_ids else np.int64),
            np.broadcast_to(np.zeros((), dtype), values_shape),  # No check reads the values.
            _as_array(shape) if settings.has_shape else None,
            _as_array(step),
            lambda: None if row_shape is None else tuple(row_shape),
        )
    except InvalidArgumentError as error:
        return f"{type(error).__name__}: {error}"
    return "the gradient has changed while it was applied; do not write to a fed array during its run"


def _as_array(array: Array) -> NDArray[np.int64]:
    return np.array(array[1], np.int64).reshape(array[0])[()]  # A callback gets a scalar in place of a 0-d array.
