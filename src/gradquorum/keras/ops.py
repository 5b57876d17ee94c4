"""Building blocks for table functions, made of stock TensorFlow operations."""

import dataclasses
import weakref
from collections.abc import Callable
from typing import NamedTuple, Self

import tensorflow as tf

from gradquorum.keras import _compat

_FREEZING_ADVICE = "gradquorum_cannot_be_frozen__capture_a_copy_of_the_slot_or_train_with_the_optimizer_of_Keras"
"""Freezing fails at `DisableCopyOnRead`, and its error shows nothing of ours but the name of that operation."""


class _HiddenVariable(_compat.BaseResourceVariable):
    """A variable of a table's lazy state, which other code finds among a function's variables or in an export.

    That code sees the slots settled. So to it, this variable is a constant that fits settled slots, and ignores writes.
    Our updates use only the handle.
    """

    shown_shape: tf.TensorShape
    shown_value: int

    def __repr__(self) -> str:
        # TensorFlow shows this if an export lacks the variable.
        return "<the lazy state of an optimizer of gradquorum; attach that optimizer to the exported object>"

    def _read_variable_op(self, no_copy: bool = False) -> tf.Tensor:
        return tf.fill(self.shown_shape, tf.cast(self.shown_value, self.dtype))

    def _ignore_write(self, *args: object, **kwargs: object) -> Self:
        return self


for _name in _compat.WRITE_METHODS:
    setattr(_HiddenVariable, _name, _HiddenVariable._ignore_write)  # noqa: SLF001


@dataclasses.dataclass(frozen=True, eq=False)
class Ref:
    """A reference to a variable. Unlike a `tf.Variable`, it can be passed to a function traced for any shape."""

    handle: tf.Tensor
    dtype: tf.DType
    variable: Callable[[], tf.Variable | None] = lambda: None
    """Returns the variable itself, outside of table functions."""

    @classmethod
    def to(cls, variable: tf.Variable) -> Self:
        """Return a reference that keeps only the variable's memory alive, because a watched slot refers back to us."""
        return cls(variable.handle, variable.dtype, weakref.ref(variable))

    @classmethod
    def create(cls, value: tf.Tensor, shape: tf.TensorShape | None = None, shown_value: int = 0) -> Self:
        """Return a reference to a new variable. Other code, such as an export, finds it filled with `shown_value`."""
        variable = tf.Variable(value, trainable=False, shape=shape)
        variable.shown_shape, variable.shown_value = value.shape, shown_value
        variable.__class__ = _HiddenVariable
        return cls(variable.handle, variable.dtype, lambda: variable)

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

    def subtract(self, ids: tf.Tensor, rows: tf.Tensor) -> tf.Operation:
        """Subtract from the rows of distinct ids."""
        return self.scatter(ids, self.gather(ids) - rows)

    def nonzero_rows(self) -> tf.Tensor:
        """Return for each row whether one of its elements is not zero."""
        return ~all_in_row(tf.equal(self.read(), 0))

    def disable_copy_on_read(self) -> tf.Operation:
        """Undo a side effect of `gather` and `scatter`: TensorFlow would copy the variable whenever it is read."""
        return tf.raw_ops.DisableCopyOnRead(resource=self.handle, name=_FREEZING_ADVICE)


class Slices(NamedTuple):
    """A sparse gradient, whose ids may repeat."""

    ids: tf.Tensor
    """The int64 ids."""
    rows: tf.Tensor
    """One row for each id, in the table's dtype."""

    def merge(self, skip_negative: bool = False) -> tuple[tf.Tensor, tf.Tensor, tf.Tensor]:
        """Return the distinct ids, and for each the sum of its rows and the sum of their squares.

        Keras skips negative ids wherever it makes a gradient dense. With `skip_negative`, they add zero to row 0.
        """
        ids, places = tf.unique(tf.maximum(self.ids, 0) if skip_negative else self.ids)
        if skip_negative:
            places = tf.where(self.ids < 0, -1, places)
        sums = tf.math.unsorted_segment_sum(self.rows, places, tf.size(ids))
        return ids, sums, tf.math.unsorted_segment_sum(tf.square(self.rows), places, tf.size(ids))


class Penalized(NamedTuple):
    """A dense gradient in two parts: `slices + factor * weights`."""

    slices: Slices
    factor: tf.Tensor

    def apply(self, table: Ref, sparse: Callable[[Slices], None], dense: Callable[[tf.Tensor], None]) -> None:
        """Pass the merged slices to `sparse` if the factor is 0, and otherwise the whole gradient to `dense`."""
        ids, sums, _ = self.slices.merge(skip_negative=True)

        def apply_dense() -> None:
            table.disable_copy_on_read()
            dense(tf.tensor_scatter_nd_add(self.factor * table.read(), tf.expand_dims(ids, 1), sums))

        tf.cond(tf.equal(self.factor, 0), lambda: sparse(Slices(ids, sums)), apply_dense)


def variables_of(structure: object) -> list[tf.Variable]:
    """Return the variables of the `Ref`s in nested tuples."""
    found = (leaf.variable() for leaf in tf.nest.flatten(structure) if isinstance(leaf, Ref))
    return [variable for variable in found if variable is not None]


def record_use(structure: object) -> None:
    """Add the variables of `Ref`s to those of the function that is being traced. Keras exports only those."""
    if tf.inside_function() and not tf.executing_eagerly():
        for variable in variables_of(structure):
            tf.compat.v1.get_default_graph().watch_variable(variable)


def when(condition: tf.Tensor, action: Callable[[], None]) -> None:
    """Run an action if a condition holds."""
    tf.cond(condition, action, lambda: None)


def nonzero(flags: tf.Tensor) -> tf.Tensor:
    """Return the places at which a vector is true."""
    return tf.squeeze(tf.where(flags), [1])


def all_in_row(flags: tf.Tensor) -> tf.Tensor:
    """Return for each row whether all its elements are true."""
    return tf.reduce_all(flags, tf.range(1, tf.rank(flags)))


def float64(value: float) -> tf.Tensor:
    """Return a constant that keeps all digits of a Python number."""
    return tf.constant(float(value), tf.float64)
