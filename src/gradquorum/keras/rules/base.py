"""The interface of a rule."""

import abc
from typing import ClassVar

import keras
import tensorflow as tf

from gradquorum.keras._compat import Gradient
from gradquorum.keras.ops import Penalized
from gradquorum.keras.table import Table


class Rule(abc.ABC):
    """An optimizer's update of a table."""

    slot_lists: ClassVar[tuple[str, ...]] = ()
    """The optimizer's attributes that hold its slots."""
    moment_lists: ClassVar[tuple[str, ...]] = ()
    """Those whose slots decay in every step."""

    def supports_dense(self, optimizer: keras.Optimizer, table: Table) -> bool:
        """Return whether `update` also takes dense gradients."""
        return False

    def supports_penalty(self, optimizer: keras.Optimizer, table: Table) -> bool:
        """Return whether `update` also takes `Penalized` gradients."""
        return self.supports_dense(optimizer, table)

    @abc.abstractmethod
    def update(self, optimizer: keras.Optimizer, table: Table, gradient: Gradient | Penalized, rate: tf.Tensor) -> None:
        """Apply a gradient. `rate` is the learning rate: a scalar, or a row, which needs the stock operations."""
