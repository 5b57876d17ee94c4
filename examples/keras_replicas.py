"""Keras 3 on TensorFlow: four replica threads train an Embedding, and no step waits for the slowest replica.

python examples/keras_replicas.py
"""

import threading

import keras
import numpy as np
import tensorflow as tf

import gradquorum.tensorflow as gqtf

REPLICAS, QUORUM, STEPS = 4, 3, 60
WORDS, DIM = 1000, 8

keras.utils.set_random_seed(7)
embedding = keras.layers.Embedding(WORDS, DIM)
embedding.build((None,))
table = embedding.trainable_variables[0]
target = tf.random.normal([WORDS, DIM])  # the values that the embedding should learn
optimizer = keras.optimizers.SGD(learning_rate=8.0)
acc = gqtf.SparseConditionalAccumulator(table.dtype, shape=table.shape)
shared = acc.accumulator_ref  # the underlying gradquorum accumulator, which can publish steps


def loss_of(ids):
    return tf.reduce_mean((embedding(ids) - tf.gather(target, ids)) ** 2)


def draw(rng, number):
    """Draw ids from a Zipf distribution, like the words in a text."""
    return tf.constant(np.minimum(rng.zipf(1.3, number), WORDS) - 1)


def replica(number):
    rng = np.random.default_rng(number)
    with shared.worker(number) as worker:
        for _ in worker:  # waits for new parameters; ends when `shared` is closed
            with tf.GradientTape() as tape:
                loss = loss_of(draw(rng, 256))
            (slices,) = tape.gradient(loss, embedding.trainable_variables)  # the ids are unsorted, and may repeat
            worker.apply_indexed_slices_grad(slices, wait=True)


held_out = draw(np.random.default_rng(99), 10_000)
before = float(loss_of(held_out))
threads = [threading.Thread(target=replica, args=(number,)) for number in range(REPLICAS)]
with shared:  # Closing it ends the replicas' loops, even after an error.
    for thread in threads:
        thread.start()
    for _ in range(STEPS):
        slices = acc.take_indexed_slices_grad(QUORUM)
        optimizer.apply_gradients([(slices, table)])
        shared.publish()
for thread in threads:
    thread.join()
after = float(loss_of(held_out))
print(f"{STEPS} steps of {QUORUM} of {REPLICAS} replicas: loss {before:.3f} -> {after:.3f}")
assert after < 0.6 * before
