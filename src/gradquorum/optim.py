"""Optimizers for `gradquorum.Parameters`.

These optimizers update only the rows that a gradient touches. For PyTorch models, see `gradquorum.torch.optim`.
"""

from gradquorum.tables.optimizers import SGD, Adagrad, AdamW, RowOptimizer, RowWiseAdagrad, SparseAdam

__all__ = ["SGD", "Adagrad", "AdamW", "RowOptimizer", "RowWiseAdagrad", "SparseAdam"]
