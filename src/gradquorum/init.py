"""Initializers for `Parameters`.

A random initial value depends only on the seed, the table's name, the row's id and the column.
"""

from gradquorum.tables.initializers import Initializer, Normal, Uniform

__all__ = ["Initializer", "Normal", "Uniform"]
