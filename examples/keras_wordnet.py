"""Accumulate an embedding's sparse gradients in Keras's `model.fit`, and update only the touched rows.

    python examples/keras_wordnet.py [--plain]

The model reads a noun's definition, and predicts its category, such as animal or food.
docs/keras.md explains this program. The data's license is at the top of its file:
WordNet 3.0 Copyright 2006 by Princeton University. All rights reserved.
"""

import argparse
import itertools
import re
import time
import weakref
import zlib
from pathlib import Path

import keras
import numpy as np
import tensorflow as tf

import gradquorum.tensorflow as gqtf

WORDNET = Path("/usr/share/wordnet/data.noun")
ROWS, DIM, WORDS, CATEGORIES = 1_000_000, 32, 8, 26
BATCH_SIZE, HELD_OUT = 256, 8192


@keras.saving.register_keras_serializable()
class SparseEmbedding(keras.Layer):
    """An embedding that accumulates its own gradients, and updates the touched rows with Adagrad."""

    def __init__(self, rows, dim, **kwargs):
        super().__init__(**kwargs)
        if self.compute_dtype != self.dtype:
            raise ValueError(f"SparseEmbedding does not support mixed precision, got {self.dtype_policy.name}")
        self.table = self.add_weight(shape=(rows, dim), initializer="uniform")
        self.squares = self.add_weight(shape=(rows, dim), initializer="zeros", trainable=False)
        self.accumulator = gqtf.SparseConditionalAccumulator(self.dtype, (rows, dim), reduction_type="MEAN_BY_COUNT")
        self.optimizers = []  # Weak references to those that have trained the table. The state is the last one's.

    def call(self, ids):
        return tf.gather(self.table.value, tf.cast(ids, "int64"))  # Keras's own lookup would copy the table.

    def accumulate(self, gradient, adagrad, batch):
        tf.cond(batch == 0, self.reset, lambda: None)  # A new optimizer must not inherit the state of the last one.
        self.accumulator.apply_indexed_slices_grad(gradient, local_step=None)
        is_due = (batch + 1) % adagrad.gradient_accumulation_steps == 0
        tf.cond(is_due, lambda: self.update(adagrad), lambda: None)

    def reset(self):
        # `assign` would allocate a full-size tensor of zeros.
        self.squares.value.scatter_update(tf.IndexedSlices(0.0, tf.range(self.squares.shape[0])))
        tf.cond(self.accumulator.num_accumulated() > 0, lambda: tf.group(self.accumulator.take_grad(1)), tf.no_op)

    def update(self, adagrad):
        # This takes all gradients. Requiring a full round would block after `load_weights`, which restores none.
        ids, mean, _ = self.accumulator.take_grad(num_required=1)
        self.squares.value.scatter_add(tf.IndexedSlices(tf.square(mean), ids))
        squares = tf.gather(self.squares.value, ids) + adagrad.initial_accumulator_value
        change = adagrad.learning_rate * mean / tf.sqrt(squares + adagrad.epsilon)
        self.table.value.scatter_sub(tf.IndexedSlices(change, ids))


@keras.saving.register_keras_serializable()
class SparseModel(keras.Model):
    """A model that hands each `SparseEmbedding` its gradient. Keras's optimizer trains the other layers."""

    def sparse_embeddings(self):
        # `self.layers` would miss those inside another layer.
        return [layer for layer in self._flatten_layers() if isinstance(layer, SparseEmbedding) and layer.trainable]

    @property
    def trainable_weights(self):
        """Leave out the tables, for which Keras's optimizer would allocate and update full-size state."""
        tables = {id(layer.table) for layer in self.sparse_embeddings()}
        return [weight for weight in super().trainable_weights if id(weight) not in tables]

    trainable_variables = trainable_weights

    def check_optimizer(self):
        if not isinstance(self.optimizer, keras.optimizers.Adagrad) or not self.optimizer.gradient_accumulation_steps:
            raise ValueError("SparseModel needs Adagrad with gradient_accumulation_steps, and no mixed precision")
        for option in "clipnorm", "clipvalue", "global_clipnorm", "weight_decay", "use_ema", "loss_scale_factor":
            if getattr(self.optimizer, option):
                raise ValueError(f"SparseModel needs Adagrad without {option}")
        optimizer = weakref.ref(self.optimizer)
        for layer in self.sparse_embeddings():
            if optimizer in layer.optimizers[:-1]:
                raise ValueError(f"another optimizer has reset the state of {layer.name}; use one optimizer per table")
            if optimizer not in layer.optimizers:
                layer.optimizers.append(optimizer)

    def make_train_function(self, force=False):
        self.check_optimizer()  # Each `fit` and `train_on_batch` gets here, whereas `train_step` is traced only once.
        return super().make_train_function(force)

    def train_step(self, data):
        self.check_optimizer()
        x, y, sample_weight = keras.utils.unpack_x_y_sample_weight(data)
        with tf.GradientTape() as tape:
            predictions = self(x, training=True)
            loss = self.compute_loss(x, y, predictions, sample_weight)
        embeddings = self.sparse_embeddings()
        sparse, dense = tape.gradient(loss, [[layer.table for layer in embeddings], self.trainable_weights])
        batch = self.optimizer.variables[0].value  # This counts the batches, and `iterations` counts the updates.
        for layer, gradient in zip(embeddings, sparse, strict=True):
            if gradient is not None:
                layer.accumulate(gradient, self.optimizer, batch)
        if dense:
            self.optimizer.apply(dense, self.trainable_weights)
        else:
            batch.assign_add(1)  # `apply` would not count the batch.
        self.metrics[0].update_state(loss, tf.shape(keras.tree.flatten(x)[0])[0])  # The first metric is the mean loss.
        return self.compute_metrics(x, y, predictions, sample_weight)


def build_model(model_class=SparseModel, embedding_class=SparseEmbedding, rows=ROWS, jit_compile=False):
    ids = keras.Input([2 * WORDS], dtype="int64")
    features = keras.layers.GlobalAveragePooling1D()(embedding_class(rows, DIM)(ids))
    model = model_class(ids, keras.layers.Dense(CATEGORIES, "softmax")(features))
    adagrad = keras.optimizers.Adagrad(0.3, initial_accumulator_value=1e-6, gradient_accumulation_steps=8)
    model.compile(adagrad, "sparse_categorical_crossentropy", metrics=["accuracy"], jit_compile=jit_compile)
    return model


def ids_of(definition):
    """Hash the first words of a definition, and their bigrams, to rows of the table."""
    words = (re.findall(r"\w+", definition.lower()) + [""] * WORDS)[:WORDS]
    bigrams = map(" ".join, itertools.pairwise(["", *words]))
    return [zlib.crc32(text.encode()) % ROWS for text in (*words, *bigrams)]


def read_nouns(path):
    """Return the ids and the category of each noun, shuffled."""
    lines = path.read_text(encoding="utf-8").splitlines()
    nouns = [line for line in lines if not line.startswith(" ")]  # The license text is indented.
    np.random.default_rng(0).shuffle(nouns)
    ids = [ids_of(noun.partition("|")[2]) for noun in nouns]
    categories = [int(noun.split()[1]) - 3 for noun in nouns]  # WordNet numbers the nouns' categories from 3.
    return np.array(ids), np.array(categories)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=WORDNET, help="WordNet's data.noun (default: %(default)s)")
    parser.add_argument("--epochs", type=int, default=3, help="number of epochs (default: %(default)s)")
    parser.add_argument("--plain", action="store_true", help="train the same model with Keras's own classes")
    args = parser.parse_args()
    if not args.data.is_file():
        parser.error(f"{args.data} is missing: run `apt-get install wordnet-base`, or give your data.noun as --data")

    keras.utils.set_random_seed(0)
    ids, categories = read_nouns(args.data)
    model = build_model(keras.Model, keras.layers.Embedding) if args.plain else build_model()
    started = time.perf_counter()
    model.fit(ids[HELD_OUT:], categories[HELD_OUT:], BATCH_SIZE, args.epochs, shuffle=False, verbose=2)
    seconds = time.perf_counter() - started
    _, accuracy = model.evaluate(ids[:HELD_OUT], categories[:HELD_OUT], BATCH_SIZE, verbose=0)
    print(f"trained in {seconds:.1f} s; held-out accuracy {accuracy:.3f}")


if __name__ == "__main__":
    main()
