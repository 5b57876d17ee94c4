"""Keras 3 on TensorFlow: four replica threads train an Embedding in epochs, and no step waits for a slow replica.

python examples/keras_replicas.py
"""

from concurrent.futures import ThreadPoolExecutor

import keras
import numpy as np
import tensorflow as tf

import gradquorum as gq

REPLICAS, EPOCHS, BATCHES = 4, 4, 60
WORDS, DIM = 1000, 8

keras.utils.set_random_seed(7)
embedding = keras.layers.Embedding(WORDS, DIM)
embedding.build((None,))
table = embedding.trainable_variables[0]
target = tf.random.normal([WORDS, DIM])  # the values that the embedding should learn
optimizer = keras.optimizers.SGD(learning_rate=8.0)
words = np.minimum(np.random.default_rng(0).zipf(1.3, (BATCHES + 40, 256)), WORDS) - 1  # like the words in a text
data, held_out = words[:BATCHES], words[BATCHES:]


def loss_of(ids):
    return tf.reduce_mean((embedding(ids) - tf.gather(target, ids)) ** 2)


@tf.function
def gradient_of(ids):
    return tf.gradients(loss_of(ids), table.value)[0]  # IndexedSlices, whose ids are unsorted and may repeat


def replica(index):
    with sync.worker(index) as worker:
        for batch in worker.batches():  # numbers from one queue; ends when `sync` is closed
            worker.apply(gradient_of(data[batch % BATCHES]), wait=True)


def update(mean):
    slices = tf.IndexedSlices(mean.values, mean.indices, mean.shape)
    optimizer.apply_gradients([(slices, table)])


acc = gq.SparseConditionalAccumulator(table.dtype, table.shape, expected_workers=REPLICAS, max_per_worker=1)
print(f"before: loss {loss_of(held_out):.3f}")
with ThreadPoolExecutor(REPLICAS) as threads, gq.SyncReplicas(acc, "auto", num_workers=REPLICAS, update=update) as sync:
    threads.map(replica, range(REPLICAS))
    for epoch in range(EPOCHS):
        sync.run(batches=(epoch + 1) * BATCHES)
        print(f"after {acc.num_batches} batches: loss {loss_of(held_out):.3f}")
