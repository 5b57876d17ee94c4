"""RMSprop without momentum or centering."""

import keras
import tensorflow as tf

from gradquorum.keras import _compat
from gradquorum.keras._compat import Gradient
from gradquorum.keras.functions import TableFunction
from gradquorum.keras.ops import Ref, Slices, float64
from gradquorum.keras.rules.base import Rule
from gradquorum.keras.state import Moment
from gradquorum.keras.table import Table


class RMSpropRule(Rule):
    slot_lists = moment_lists = (_compat.VELOCITIES,)

    def update(self, optimizer: keras.Optimizer, table: Table, gradient: Gradient, rate: tf.Tensor) -> None:
        assert isinstance(table.state, Moment)
        rho, epsilon = float64(optimizer.rho), table.scalar(optimizer.epsilon)
        rmsprop(table.ref, table.state, table.slices(gradient), rate, rho, epsilon, stock=rate.shape.rank != 0)


@TableFunction.with_native_kernel
def rmsprop(
    table: Ref, velocity: Moment, gradient: Slices, learning_rate: tf.Tensor, rho: tf.Tensor, epsilon: tf.Tensor
) -> None:
    """Update the touched rows with RMSprop."""
    ids, sums, squares = gradient.merge()
    velocity.make_room(squares)
    squares = velocity.update(ids, squares, rho) * velocity.factor()
    table.subtract(ids, learning_rate * sums / tf.sqrt(squares + epsilon))
