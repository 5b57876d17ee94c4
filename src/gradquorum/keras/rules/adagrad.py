"""Adagrad, whose accumulator does not decay, and so needs no lazy state."""

import keras
import tensorflow as tf

from gradquorum.keras import _compat
from gradquorum.keras._compat import Gradient
from gradquorum.keras.functions import TableFunction
from gradquorum.keras.ops import Penalized, Ref, Slices
from gradquorum.keras.rules.base import Rule
from gradquorum.keras.table import Table


class AdagradRule(Rule):
    slot_lists = (_compat.ACCUMULATORS,)

    def supports_penalty(self, optimizer: keras.Optimizer, table: Table) -> bool:
        return True

    def update(self, optimizer: keras.Optimizer, table: Table, gradient: Gradient | Penalized, rate: tf.Tensor) -> None:
        accumulator = Ref.to(_compat.unwrap(_compat.slot_of(optimizer, _compat.ACCUMULATORS, table.weights)))
        epsilon = table.scalar(optimizer.epsilon)
        if isinstance(gradient, Penalized):
            penalized_adagrad(table.ref, accumulator, gradient, rate, epsilon)
        else:
            adagrad(table.ref, accumulator, table.slices(gradient), rate, epsilon, stock=rate.shape.rank != 0)


@TableFunction.with_native_kernel
def adagrad(table: Ref, accumulator: Ref, gradient: Slices, learning_rate: tf.Tensor, epsilon: tf.Tensor) -> None:
    """Update the touched rows with Adagrad."""
    ids, sums, squares = gradient.merge()
    squares += accumulator.gather(ids)
    accumulator.scatter(ids, squares)
    table.subtract(ids, learning_rate * sums / tf.sqrt(squares + epsilon))


@TableFunction.with_native_kernel
def penalized_adagrad(table: Ref, accumulator: Ref, gradient: Penalized, rate: tf.Tensor, epsilon: tf.Tensor) -> None:
    """Apply a gradient with an L2 penalty."""

    def apply_dense(dense: tf.Tensor) -> None:
        tf.raw_ops.AssignAddVariableOp(resource=accumulator.handle, value=tf.square(dense))
        delta = dense / tf.sqrt(accumulator.read() + epsilon)
        tf.raw_ops.ResourceApplyGradientDescent(var=table.handle, alpha=rate, delta=delta)

    gradient.apply(table, lambda slices: adagrad.body(table, accumulator, slices, rate, epsilon), apply_dense)
