"""Building blocks for kernels: functions of stock TensorFlow operations, which all tables share."""

import contextlib
import dataclasses
from collections.abc import Callable
from typing import Generic, Self, TypeVar, TypeVarTuple

import tensorflow as tf

_Arguments = TypeVarTuple("_Arguments")
_Result = TypeVar("_Result")

_NUM_LOCKS = 17
"""TensorFlow keeps a thread for each lock until the process ends, so the tables share a few. The number is prime."""


@dataclasses.dataclass(frozen=True, eq=False)
class Ref:
    """A reference to a variable. Unlike a `tf.Variable`, it can be passed to a function traced for any shape."""

    handle: tf.Tensor
    dtype: tf.DType
    variable: tf.Variable | None = None
    """The variable itself, outside of kernels."""

    @classmethod
    def to(cls, variable: tf.Variable) -> Self:
        """Return a reference to a variable."""
        return cls(variable.handle, variable.dtype, variable)

    @classmethod
    def create(cls, value: tf.Tensor, shape: list[None] | None = None) -> Self:
        """Return a reference to a new variable."""
        return cls.to(tf.Variable(value, trainable=False, shape=shape))

    def read(self) -> tf.Tensor:
        """Return the value. This copies it only if `gather` or `scatter` followed the last `disable_copy_on_read`."""
        return tf.raw_ops.ReadVariableOp(resource=self.handle, dtype=self.dtype)

    def assign(self, value: tf.Tensor | float) -> tf.Operation:
        """Replace the value."""
        return tf.raw_ops.AssignVariableOp(resource=self.handle, value=tf.convert_to_tensor(value, self.dtype))

    def gather(self, ids: tf.Tensor) -> tf.Tensor:
        """Return rows. An id out of range raises."""
        return tf.raw_ops.ResourceGather(resource=self.handle, indices=ids, dtype=self.dtype)

    def scatter(self, ids: tf.Tensor, rows: tf.Tensor | float) -> tf.Operation:
        """Overwrite rows. Even with a `gather`, this is twice as fast as TensorFlow's `scatter_add`."""
        rows = tf.convert_to_tensor(rows, self.dtype)
        return tf.raw_ops.ResourceScatterUpdate(resource=self.handle, indices=ids, updates=rows)

    def disable_copy_on_read(self) -> tf.Operation:
        """Undo a side effect of `gather` and `scatter`: TensorFlow would copy the variable whenever it is read."""
        return tf.raw_ops.DisableCopyOnRead(resource=self.handle)


class Kernel(Generic[*_Arguments, _Result]):
    """A function that is traced once for each dtype, and runs under the lock of its table.

    The arguments are tensors, `Ref`s and tuples of them, and the first one is the table. A copy of the function for
    each table would take longer to trace than the rest of a model. The lock lets another thread save or train.
    """

    def __init__(self, body: Callable[[*_Arguments], _Result]) -> None:
        self._body = body
        self._traces: dict[tuple[tf.DType, ...], Callable[..., _Result]] = {}

    def __call__(self, *arguments: *_Arguments) -> _Result:
        """Run the function, or add a call of it to the function that is being traced."""
        leaves = tf.nest.flatten(arguments)
        tensors = [leaf.handle if isinstance(leaf, Ref) else leaf for leaf in leaves]
        key = tuple(leaf.dtype for leaf in leaves)
        if key not in self._traces:
            self._traces[key] = self._trace(arguments, [tf.TensorSpec(None, one.dtype) for one in tensors])
        table = leaves[0].variable
        with tf.device(table.device), _without_gradient_tapes():
            mutex = tf.raw_ops.MutexV2(shared_name=f"gradquorum_{id(table) % _NUM_LOCKS}")
            return self._traces[key](mutex, *tensors)

    def _trace(self, arguments: tuple[*_Arguments], specs: list[tf.TensorSpec]) -> Callable[..., _Result]:
        # The trace is kept, so it must not hold on to the arguments.
        structure = tf.nest.map_structure(lambda leaf: leaf.dtype, arguments)

        def run(mutex: tf.Tensor, *tensors: tf.Tensor) -> _Result:
            dtypes = tf.nest.flatten(structure)
            leaves = [
                Ref(one, dtype) if one.dtype == tf.resource else one for one, dtype in zip(tensors, dtypes, strict=True)
            ]
            variables = [leaf for leaf in leaves if isinstance(leaf, Ref)]
            lock = tf.raw_ops.MutexLock(mutex=mutex)
            with tf.control_dependencies([lock]):
                result = self._body(*tf.nest.pack_sequence_as(structure, leaves))
                # TensorFlow orders the operations on each variable, so these come last.
                done = list(map(Ref.disable_copy_on_read, variables))
            with tf.control_dependencies(done):
                tf.raw_ops.ConsumeMutexLock(mutex_lock=lock)
            return result

        run.__name__ = f"gradquorum_{self._body.__name__}"
        # A function that is not inlined starts once all its arguments are ready. So a step that fails before the
        # gradient exists leaves the table alone.
        function = tf.function(run, autograph=False, experimental_attributes={"_noinline": True})
        with tf.init_scope():
            trace: Callable[..., _Result] = function.get_concrete_function(tf.TensorSpec(None, tf.resource), *specs)
        return trace


def _without_gradient_tapes() -> contextlib.AbstractContextManager[None]:
    """Pause all tapes, which would differentiate a kernel. The import is here so that the self-check sees it fail."""
    from tensorflow.python.eager import record  # noqa: TID251 - the public API pauses only one's own tape

    pause: contextlib.AbstractContextManager[None] = record.stop_recording()
    return pause


def when(condition: tf.Tensor, action: Callable[[], None]) -> None:
    """Run an action if a condition holds."""
    tf.cond(condition, action, lambda: None)


def nonzero(flags: tf.Tensor) -> tf.Tensor:
    """Return the places at which a vector is true."""
    return tf.squeeze(tf.where(flags), [1])


def all_in_row(flags: tf.Tensor) -> tf.Tensor:
    """Return for each row whether all its elements are true."""
    return tf.reduce_all(flags, tf.range(1, tf.rank(flags)))
