"""Rows of four values, and accumulators for them."""

import numpy as np

import gradquorum as gq

ROWS = np.ones((1000, 4), np.float32)


def sparse(address, **options):
    return gq.SparseConditionalAccumulator("float32", (None, 4), target=address, **options)
