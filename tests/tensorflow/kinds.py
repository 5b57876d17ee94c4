"""One interface for the sparse and the dense accumulator, in which a gradient is a single number."""

import numpy as np
import pytest


class Kind:
    def __init__(self, gqtf, name):
        self.name = name
        self._class = {"sparse": gqtf.SparseConditionalAccumulator, "dense": gqtf.ConditionalAccumulator}[name]

    def make(self, dtype="float32", shape=(1, 1), **options):
        return self._class(dtype, shape, **options)

    def apply(self, acc, value, local_step=None):
        """Apply a gradient, and return nothing, because a `tf.function` cannot return an operation."""
        self.apply_op(acc, value, local_step)

    def apply_op(self, acc, value, local_step=None):
        rows = np.full((1, 1), value, acc.dtype.as_numpy_dtype)
        if self.name == "sparse":
            return acc.apply_grad([0], rows, local_step=local_step)
        return acc.apply_grad(rows, local_step=local_step)

    def take(self, acc, num_required):
        mean = acc.take_grad(num_required)
        if self.name == "sparse":
            mean = mean.values
        return mean[0, 0]

    def drain(self, acc):
        """Return the global step, the number of gradients and their mean, without blocking."""
        step, count = acc.accumulator_ref.global_step, int(acc.num_accumulated())
        return step, count, self.take(acc, count).numpy() if count else None


@pytest.fixture(params=["dense", "sparse"])
def kind(request, gqtf):
    return Kind(gqtf, request.param)
