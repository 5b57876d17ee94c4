"""SGD without momentum."""

import keras
import tensorflow as tf

from gradquorum.keras._compat import Gradient
from gradquorum.keras.functions import TableFunction
from gradquorum.keras.ops import Ref, Slices
from gradquorum.keras.rules.base import Rule
from gradquorum.keras.table import Table


class SGDRule(Rule):
    def update(self, optimizer: keras.Optimizer, table: Table, gradient: Gradient, rate: tf.Tensor) -> None:
        sgd(table.ref, table.slices(gradient), rate, stock=rate.shape.rank != 0)


@TableFunction.with_native_kernel
def sgd(table: Ref, gradient: Slices, learning_rate: tf.Tensor) -> None:
    """Update the touched rows with SGD."""
    ids, sums, _ = gradient.merge()
    table.subtract(ids, learning_rate * sums)
