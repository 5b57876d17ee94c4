"""Table functions: traced functions that all tables share, and that a native kernel may replace."""

from collections.abc import Callable
from typing import Generic, Self, TypeVar, TypeVarTuple, cast

import tensorflow as tf

from gradquorum._version import __version__
from gradquorum.keras import _compat, native, support
from gradquorum.keras.ops import Ref, record_use

_Arguments = TypeVarTuple("_Arguments")
_Result = TypeVar("_Result")

_NUM_LOCKS = 17
"""TensorFlow keeps a thread for each lock until the process ends, so the tables share a few. The number is prime."""
_XLA_ADVICE = "gradquorum_was_traced_without_XLA__define_the_inner_tf.function_anew"
"""XLA rejects the lock, and its error shows nothing of ours but the name of that operation."""


class TableFunction(Generic[*_Arguments, _Result]):
    """A function of stock operations that is traced once for each dtype, and runs under the lock of its table.

    The arguments are tensors, `Ref`s and tuples of them, and the first one is the table. A copy of the function for
    each table would take longer to trace than the rest of a model. The lock lets another thread save or train.

    A graph never names a native kernel, so that it loads without gradquorum. It calls the stock function, and
    TensorFlow swaps in the native one, which has the same `api_implements`, when it runs the graph.

    In a `tf.py_function`, the same operations run one by one, because a traced function may find no free thread.
    """

    def __init__(self, body: Callable[[*_Arguments], _Result], has_native_kernel: bool = False) -> None:
        self.body = body
        self._has_native_kernel = has_native_kernel
        self._traces: dict[tuple[object, ...], Callable[..., _Result]] = {}
        self._context: object | None = None

    @classmethod
    def with_native_kernel(cls, body: Callable[[*_Arguments], _Result]) -> Self:
        """Decorate a function whose name and arguments are those of a kernel in `cpp/bind/keras.cpp`."""
        return cls(body, has_native_kernel=True)

    def __call__(self, *arguments: *_Arguments, stock: bool = False) -> _Result:
        """Run the function, or add a call of it to the current trace. `stock` rules out the native kernel."""
        leaves = tf.nest.flatten(arguments)
        tensors = [leaf.handle if isinstance(leaf, Ref) else leaf for leaf in leaves]
        table = leaves[0].variable()
        record_use(leaves)
        with tf.device(table.device), _compat.without_gradient_tapes():
            is_native = self._has_native_kernel and native.is_enabled and not stock
            if is_native:
                tensors.append(native.key_of(table))
            if _compat.is_in_callback():
                run = self._with_lock(arguments, is_native)
            elif is_native:
                # This name is global to the process, which may load the SavedModels of other releases.
                name = f"gradquorum_{__version__}_{self.body.__name__}_{table.dtype.name}"
                run = self._trace(arguments, tensors, api_implements=name, api_preferred_device="CPU")
                if not tf.executing_eagerly():  # TensorFlow swaps no eager call.
                    run = self._trace(arguments, tensors, api_implements=name)
            else:
                run = self._trace(arguments, tensors)
            # A paused function could never release the table's lock.
            lock = "paused" if support.blocks_all_functions() else id(table) % _NUM_LOCKS
            return run(tf.raw_ops.MutexV2(shared_name=f"gradquorum_{lock}", name=_XLA_ADVICE), *tensors)

    def _trace(
        self, arguments: tuple[*_Arguments], tensors: list[tf.Tensor], **attributes: str
    ) -> Callable[..., _Result]:
        """Return the trace with these attributes. It is the native one if they name a preferred device."""
        dtypes = [leaf.dtype for leaf in tf.nest.flatten(arguments)]
        key = *dtypes, *attributes, _compat.has_op_callbacks()
        if (context := _compat.eager_context()) is not self._context:  # A trace is valid only in its own context.
            self._context, self._traces = context, {}
        if key in self._traces:
            return self._traces[key]
        run = self._with_lock(arguments, is_native="api_preferred_device" in attributes)
        # A function that is not inlined starts once all its arguments are ready. So a step that fails before the
        # gradient exists leaves the table alone.
        function = tf.function(run, autograph=False, experimental_attributes={"_noinline": True, **attributes})
        specs = [tf.TensorSpec(None, one.dtype) for one in tensors]
        with tf.init_scope():
            trace = function.get_concrete_function(tf.TensorSpec(None, tf.resource), *specs)
        return self._traces.setdefault(key, trace)

    def _with_lock(self, arguments: tuple[*_Arguments], is_native: bool) -> Callable[..., _Result]:
        """Return a function of a mutex and of the flattened arguments, which can be traced or run eagerly."""
        dtypes = [leaf.dtype for leaf in tf.nest.flatten(arguments)]
        structure = tf.nest.pack_sequence_as(arguments, dtypes)  # A trace must not hold on to the arguments.

        def run(mutex: tf.Tensor, *inputs: tf.Tensor) -> _Result:
            leaves = [
                Ref(one, dtype) if one.dtype == tf.resource else one for one, dtype in zip(inputs, dtypes, strict=False)
            ]
            variables = [leaf for leaf in leaves if isinstance(leaf, Ref)]
            slots = [one for one in variables[1:] if one.dtype == dtypes[0]]  # No other code uses the rest.
            lock = tf.raw_ops.MutexLock(mutex=mutex)
            try:
                with tf.control_dependencies([lock]):  # TensorFlow keeps the order of the operations on each variable.
                    if is_native:
                        # The table comes last, so that another thread's `gather` can hardly undo this and cause a copy.
                        with tf.control_dependencies(list(map(Ref.disable_copy_on_read, slots))):
                            variables[0].disable_copy_on_read()
                        result = cast(_Result, None)
                        done = [native.add_operation(self.body.__name__, dtypes[0], inputs)]
                    else:
                        result = self.body(*tf.nest.pack_sequence_as(structure, leaves))
                        done = list(map(Ref.disable_copy_on_read, variables))
                with tf.control_dependencies(done):
                    tf.raw_ops.ConsumeMutexLock(mutex_lock=lock)
            finally:
                del lock  # An eager lock is held as long as its tensor lives, and an error's traceback would keep that.
            return result

        run.__name__ = f"gradquorum_{self.body.__name__}"
        return run
