"""Input checks that run in a graph and raise `tf.errors.InvalidArgumentError`.

Given invalid input, TensorFlow's accumulator kernels may accept it or crash the process, so these checks run first.
docs/guarantees.md lists all checks and their order under "Checks".
"""

from __future__ import annotations

from collections.abc import Sequence

import tensorflow as tf

from gradquorum.tensorflow.backend import GradientTensors

UNKNOWN = -1
"""The marker for an unknown size."""


class Checks:
    """A chain of checks. They run in order, so the first failing check determines the error.

    Args:
        where: the prefix of each message.

    Attributes:
        passed: the operations that succeed only if all checks pass. Use them as control dependencies.
    """

    def __init__(self, where: str = "") -> None:
        self._where = where
        self.passed: list[tf.Operation] = []

    def require(self, condition: tf.Tensor, message: str, *figures: tf.Tensor) -> None:
        """Add a check. Each ``{}`` in the message is replaced by the value of the next tensor in `figures`."""
        first, *pieces = message.split("{}")
        parts = [self._where + first]
        for figure, piece in zip(figures, pieces, strict=True):
            parts += [_as_text(figure), piece]
        text = tf.strings.join(parts)
        with tf.control_dependencies(self.passed):
            self.passed = [tf.raw_ops.Assert(condition=condition, data=[text])]

    def scalar(self, what: str, number: tf.Tensor) -> tf.Tensor:
        """Require that `number` is a scalar, and return it. `what` is its name in the error message."""
        if number.shape.rank is not None:  # The operation that uses `number` rejects a wrong static rank.
            return number
        self.require(tf.equal(tf.rank(number), 0), what + " must be scalar, got shape {}", tf.shape(number))
        with tf.control_dependencies(self.passed):
            return tf.reshape(number, [])

    def shape(self, tensor: tf.Tensor, expected: tf.Tensor) -> None:
        """Require that `tensor` has exactly the expected shape."""
        actual = tf.shape(tensor, tf.int64)
        rank = tf.size(expected)
        is_same = tf.equal(tf.size(actual), rank) & tf.reduce_all(tf.equal(_resized(actual, rank), expected))
        self.require(is_same, "Shape mismatch: expected {}, got {}", expected, actual)

    def ids_in_range(self, ids: tf.Tensor, num_rows: tf.Tensor) -> None:
        """Require that all int64 ids are valid row numbers of the table. `num_rows` may be `UNKNOWN`."""
        self._forbid(
            (ids >= num_rows) & tf.not_equal(num_rows, UNKNOWN),
            "Shape mismatch: index of slice {} exceeded limits of shape; index is {} exceeded {}",
            ids,
            tf.fill(tf.shape(ids), num_rows),
        )
        self._forbid(ids < 0, "index of slice {} is negative: {}", ids)

    def sparse(self, gradient: GradientTensors, declared: Sequence[int]) -> None:
        """Add the checks of a sparse gradient. `declared` is the table shape that the accumulator was given.

        The gradient may have a table shape of its own, `gradient.shape`, which the user passes as `grad_shape`.
        These checks report rows that do not fit `grad_shape`. TensorFlow's kernel reports rows that do not fit
        `declared` or the gradients accumulated so far.
        """
        ids = tf.reshape(gradient.indices, [-1])
        dims = tf.shape(gradient.values, tf.int64)
        num_ids = tf.size(ids, tf.int64)
        num_values = _resized(dims, 1)[0]
        self.require(
            tf.equal(tf.rank(gradient.indices), 1),
            "Input indices should be vector but received shape: {}",
            tf.shape(gradient.indices),
        )
        self.require(tf.size(dims) > 0, "Values cannot be 0-dimensional.")
        self.require(tf.equal(num_ids, num_values), "Expected {} non-empty input values, got {}", num_ids, num_values)
        num_rows = tf.constant(declared[0] if declared else UNKNOWN, tf.int64)
        if not gradient.has_shape:
            self.ids_in_range(ids, num_rows)
            return
        given = self._grad_shape(gradient.shape, declared)
        self.ids_in_range(ids, tf.maximum(num_rows, _resized(given, 1)[0]))
        expected = _resized(tf.concat([[UNKNOWN], given[1:]], 0), tf.size(dims))
        # If the rows do not fit the declared shape, leave the error to the kernel.
        is_wrong = _differ(expected, dims) & has_declared_rows(gradient.values, declared)
        # A rank mismatch alone is accepted. If a size is wrong too, report the rank mismatch as the likely cause.
        ranks = tf.size(given), tf.size(dims)
        self.require(
            tf.equal(*ranks) | ~tf.reduce_any(is_wrong), "Shape mismatch: expected values rank {}, got {}", *ranks
        )
        self._forbid(is_wrong, "Shape mismatch: expected values dim {} to be {}, got {}", expected, dims)

    def _grad_shape(self, shape: tf.Tensor, declared: Sequence[int]) -> tf.Tensor:
        """Compare `grad_shape` with the declared shape, and return `grad_shape` as a vector."""
        is_valid = tf.equal(tf.rank(shape), 1) & tf.reduce_all(shape >= UNKNOWN)
        self.require(is_valid, "grad_shape: expected a vector of sizes or -1, got {}", shape)
        given = tf.reshape(shape, [-1])
        rank = tf.constant(len(declared))
        length = tf.size(given)
        self.require(length >= rank, "Shape mismatch: expected shape rank at least {}, got {}", rank, length)
        expected = tf.constant(declared, tf.int64)
        got = _resized(given, rank)
        self._forbid(_differ(expected, got), "Shape mismatch: expected shape dim {} to be {}, got {}", expected, got)
        return given

    def _forbid(self, is_wrong: tf.Tensor, message: str, *vectors: tf.Tensor) -> None:
        """Require that `is_wrong` is all False.

        The message is formatted with the first True index, followed by the element of each vector at that index.
        """
        place = tf.where(is_wrong)[:1, 0]
        figures = [place, *(tf.gather(vector, place) for vector in vectors)]
        # Each figure has one element, or none if the check passes. `reduce_sum` makes it a scalar in both cases.
        self.require(tf.equal(tf.size(place), 0), message, *map(tf.reduce_sum, figures))


def has_declared_rows(values: tf.Tensor, declared: Sequence[int]) -> tf.Tensor:
    """Return whether the rows of a gradient fit the declared shape of its table."""
    dims = _resized(tf.shape(values, tf.int64), len(declared))
    is_wrong = _differ(tf.constant(declared[1:], tf.int64), dims[1:])
    return (tf.rank(values) >= len(declared)) & ~tf.reduce_any(is_wrong)


def without_static_shape(tensor: tf.Tensor) -> tf.Tensor:
    """Hide a tensor's static shape, so that a wrong shape fails in our checks instead of while the graph is built."""
    return tf.compat.v1.placeholder_with_default(tensor, None)


def _as_text(figure: tf.Tensor) -> tf.Tensor:
    """Format a scalar or a shape as TensorFlow's kernels do."""
    if figure.dtype == tf.string:
        return figure
    if figure.shape.rank == 0:
        return tf.as_string(figure)
    return tf.strings.join(["[", tf.strings.reduce_join(tf.as_string(figure), separator=","), "]"])


def _resized(dims: tf.Tensor, length: tf.Tensor | int) -> tf.Tensor:
    """Truncate a vector of sizes to `length`, or pad it with `UNKNOWN`."""
    return tf.pad(dims, [[0, length]], constant_values=UNKNOWN)[:length]


def _differ(left: tf.Tensor, right: tf.Tensor) -> tf.Tensor:
    """Return a mask of the positions where both sizes are known and differ."""
    return tf.not_equal(left, right) & (tf.minimum(left, right) > UNKNOWN)
