"""Row optimizers for `Parameters`: immutable settings. For PyTorch's own tensors, see `gradquorum.torch.optim`."""

from gradquorum.tables.optimizers import SGD, Adagrad, RowOptimizer, RowWiseAdagrad, SparseAdam

__all__ = ["SGD", "Adagrad", "RowOptimizer", "RowWiseAdagrad", "SparseAdam"]
