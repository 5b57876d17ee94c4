"""For each of Keras's optimizers: which slots it has, and which kernel applies a gradient."""

import abc
from typing import ClassVar

import keras
import tensorflow as tf

from gradquorum.keras import updates
from gradquorum.keras.kernels import Ref
from gradquorum.keras.state import AdamState, Moment
from gradquorum.keras.table import Gradient, Table

_ROW_COST, _ELEMENT_COST = 100, 7
"""A row in motion costs as much as this many elements in a pass over the table: a fixed part, and one per element."""


class Rule(abc.ABC):
    """An optimizer's update of a table."""

    moment_lists: ClassVar[tuple[str, ...]] = ()
    """The optimizer's attributes that hold the slots which decay in every step."""

    def supports_dense(self, optimizer: keras.Optimizer, table: Table) -> bool:
        """Return whether `update` also takes dense gradients."""
        return False

    @abc.abstractmethod
    def update(self, optimizer: keras.Optimizer, table: Table, gradient: Gradient, rate: tf.Tensor) -> None:
        """Apply a gradient. `rate` is the learning rate, in the table's dtype."""


class SGDRule(Rule):
    def update(self, optimizer: keras.Optimizer, table: Table, gradient: Gradient, rate: tf.Tensor) -> None:
        updates.sgd(table.ref, table.slices(gradient), rate)


class AdagradRule(Rule):
    def update(self, optimizer: keras.Optimizer, table: Table, gradient: Gradient, rate: tf.Tensor) -> None:
        accumulator = Ref.to(optimizer._accumulators[optimizer._get_variable_index(table.weights)].value)
        updates.adagrad(table.ref, accumulator, table.slices(gradient), rate, table.cast(optimizer.epsilon))


class RMSpropRule(Rule):
    moment_lists = ("_velocities",)

    def update(self, optimizer: keras.Optimizer, table: Table, gradient: Gradient, rate: tf.Tensor) -> None:
        assert isinstance(table.state, Moment)
        rho, epsilon = _float64(optimizer.rho), table.cast(optimizer.epsilon)
        updates.rmsprop(table.ref, table.state, table.slices(gradient), rate, rho, epsilon)


class AdamRule(Rule):
    moment_lists = ("_momentums", "_velocities")

    def supports_dense(self, optimizer: keras.Optimizer, table: Table) -> bool:
        # TensorFlow's fused operation rounds beta before it subtracts it from 1, and Keras afterwards.
        return bool(table.weights.dtype == tf.float64 or optimizer.beta_2 <= 0.999)

    def update(self, optimizer: keras.Optimizer, table: Table, gradient: Gradient, rate: tf.Tensor) -> None:
        assert isinstance(table.state, AdamState)
        dtype = table.weights.dtype
        step = tf.cast(optimizer.iterations + 1, dtype)
        power_1, power_2 = (tf.cast(beta, dtype) ** step for beta in (optimizer.beta_1, optimizer.beta_2))
        rate = tf.reshape(rate, []) * tf.sqrt(1 - power_2) / (1 - power_1)
        betas = _float64(optimizer.beta_1), _float64(optimizer.beta_2)
        options = updates.AdamOptions(rate, table.cast(optimizer.epsilon), *betas)
        if isinstance(gradient, tf.IndexedSlices):
            size = table.weights.shape.num_elements()
            row_cost = _ROW_COST + _ELEMENT_COST * size // table.weights.shape[0]
            max_moving = tf.constant(size // row_cost)
            updates.sparse_adam(table.ref, table.state, table.slices(gradient), options, max_moving)
        else:
            updates.dense_adam(table.ref, table.state, table.cast(gradient), options)


def _float64(value: float) -> tf.Tensor:
    return tf.constant(float(value), tf.float64)
