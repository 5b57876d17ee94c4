"""The process of one variant. It makes a single call of `model.fit`, which pauses between its turns."""

from __future__ import annotations

import re
import sys
import time
from multiprocessing.connection import Connection
from pathlib import Path

import keras
import tensorflow as tf

from benchmarks.harness.variants import OURS, TUNED
from benchmarks.keras_fit.cases import BATCH_SIZES, TEXT, Case, Dataset
from benchmarks.real_data.data import Examples

DIM, NUM_CATEGORIES = 32, 45
LEARNING_RATES = {"Adam": 0.003, "Adagrad": 10.0, "SGD": 0.1}
"""Adagrad's is large because a row's squared gradients stay far below the initial accumulator of 0.1."""


class TurnTaker(keras.callbacks.Callback):
    """Runs as many steps as the parent process asks for, and answers with their seconds."""

    def __init__(self, connection: Connection) -> None:
        super().__init__()
        self._connection = connection
        self._steps_left = 0
        self._start = 0.0

    def wait_for_turn(self) -> None:
        self._steps_left = self._connection.recv()
        if self._steps_left is None:  # The parent has given up.
            sys.exit()
        self._start = time.perf_counter()

    def end_turn(self) -> None:
        self._connection.send(time.perf_counter() - self._start)

    def on_train_batch_end(self, batch: int, logs: object = None) -> None:
        self._steps_left -= 1
        if self._steps_left == 0:
            self.end_turn()
            self.wait_for_turn()


def train(connection: Connection, case: Case, variant: str, dataset: Dataset) -> None:
    """Train in turns. A last turn without steps ends `fit`, and is followed by held-out metrics and peak memory."""
    model, batch_size = compiled_model(case, variant, dataset), BATCH_SIZES[case.data]
    batches, turn_taker = _batches(dataset.training, batch_size), TurnTaker(connection)
    connection.send("ready")
    turn_taker.wait_for_turn()
    model.fit(batches, shuffle=False, verbose=0, callbacks=[turn_taker])
    turn_taker.end_turn()
    result = {"peak_bytes": _peak_bytes()}
    if case.num_steps:
        result |= model.evaluate(*dataset.held_out, batch_size, verbose=0, return_dict=True)
        result["constant_accuracy"] = dataset.constant_accuracy()
    connection.send(result)


def compiled_model(case: Case, variant: str, dataset: Dataset) -> keras.Model:
    if variant == OURS:
        from gradquorum.keras import optimizers
    else:
        from keras import optimizers

    keras.utils.set_random_seed(0)
    ids = keras.Input(dataset.training.ids.shape[1:], dtype="int32")
    regularizer = None if case.l2 is None else keras.regularizers.L2(case.l2)
    tables = [
        keras.layers.Embedding(size, DIM, embeddings_regularizer=regularizer, mask_zero=case.data == TEXT)
        for size in dataset.table_sizes
    ]
    if case.data == TEXT:
        mean = keras.layers.GlobalAveragePooling1D()(tables[0](ids))
        output = keras.layers.Dense(NUM_CATEGORIES, "softmax")(mean)
        loss = "sparse_categorical_crossentropy"
    else:
        rows = keras.layers.Concatenate()([table(ids[:, field]) for field, table in enumerate(tables)])
        hidden = keras.layers.Dense(64, "relu")(rows)
        output = keras.layers.Dense(1, "sigmoid")(hidden)
        loss = "binary_crossentropy"
    model = keras.Model(ids, output)
    optimizer = getattr(optimizers, case.optimizer)(LEARNING_RATES[case.optimizer])
    model.compile(optimizer, loss, metrics=["accuracy"], jit_compile=variant == TUNED)
    return model


def _batches(examples: Examples, batch_size: int) -> tf.data.Dataset:
    # At the end of an epoch, tf.data sometimes waits for its autotuner, and for as long as the epoch took.
    options = tf.data.Options()
    options.autotune.enabled = False
    arrays = tuple(array.reshape(-1, batch_size, *array.shape[1:]) for array in examples)
    return tf.data.Dataset.from_tensor_slices(arrays).with_options(options)


def _peak_bytes() -> int:
    # `getrusage` would include the size of the parent process.
    return 1024 * int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1])
