"""The model of examples/keras_wordnet.py, with each way to accumulate its gradients."""

from __future__ import annotations

import time

import keras
import numpy as np
import tensorflow as tf

from examples.keras_wordnet import BATCH_SIZE, SparseEmbedding, build_model


class StockAccumulator:
    """The methods that the example needs of an accumulator, built from stock operations for a single thread."""

    def __init__(self, dim: int) -> None:
        self._ids = tf.Variable(tf.zeros([0], tf.int64), shape=[None])
        self._rows = tf.Variable(tf.zeros([0, dim]), shape=[None, dim])
        self._count = tf.Variable(0.0)

    def apply_indexed_slices_grad(self, grad: tf.IndexedSlices, local_step: None) -> tf.Tensor:
        self._ids.assign(tf.concat([self._ids, grad.indices], 0))
        self._rows.assign(tf.concat([self._rows, grad.values], 0))
        return tf.identity(self._count.assign_add(1))

    def num_accumulated(self) -> tf.Tensor:
        return self._count.read_value()

    def take_grad(self, num_required: int) -> tuple[tf.Tensor, tf.Tensor, tf.Tensor]:
        ids, places = tf.unique(self._ids)
        mean = tf.math.unsorted_segment_sum(self._rows, places, tf.size(ids)) / self._count
        self._ids.assign(self._ids[:0])
        self._rows.assign(self._rows[:0])
        self._count.assign(0)
        return ids, mean, tf.shape(mean)


class StockEmbedding(SparseEmbedding):
    def __init__(self, rows: int, dim: int) -> None:
        super().__init__(rows, dim)
        self.accumulator = StockAccumulator(dim)


_PLAIN = {"model_class": keras.Model, "embedding_class": keras.layers.Embedding}
_ARGUMENTS = {
    "keras": _PLAIN,
    "xla": _PLAIN | {"jit_compile": True},
    "stock": {"embedding_class": StockEmbedding},
    "ours": {},
}


def model_of(variant: str, rows: int) -> keras.Model:
    keras.utils.set_random_seed(0)
    return build_model(rows=rows, **_ARGUMENTS[variant])


def timed_fit(model: keras.Model, ids: np.ndarray, categories: np.ndarray) -> dict[str, float]:
    """Train for one epoch. Return its loss, and the seconds per batch without the time that `fit` needs to start."""
    starts, ends = [], []
    clock = keras.callbacks.LambdaCallback(
        on_train_batch_begin=lambda batch, logs: starts.append(time.perf_counter()),
        on_train_batch_end=lambda batch, logs: ends.append(time.perf_counter()),
    )
    history = model.fit(ids, categories, BATCH_SIZE, shuffle=False, verbose=0, callbacks=[clock]).history
    return {"seconds": (ends[-1] - starts[0]) / len(ends), "loss": history["loss"][0]}
