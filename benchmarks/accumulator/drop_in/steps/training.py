"""A click model that several threads train in one session. Only the library of the synchronizing classes varies."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from types import ModuleType

import numpy as np
import tensorflow as tf
from numpy.typing import NDArray

import gradquorum.tensorflow as gqtf
from benchmarks.accumulator.drop_in.steps.benchmark import OPTIMIZER, OURS, STEPS_PER_CALL, Case

v1 = tf.compat.v1

NUM_WORKERS = 4
NUM_ROWS = 200_000
"""The rows of all tables together."""
HIDDEN_UNITS = 64
LEARNING_RATE = 0.01

Feed = dict[tf.Tensor, NDArray[np.generic]]


class Model:
    """Mean-pooled embeddings and two dense layers, in the default graph."""

    def __init__(self, case: Case) -> None:
        self._rng = np.random.default_rng(0)
        self._table_rows = NUM_ROWS // case.num_tables
        self._ids = v1.placeholder(tf.int64, [case.num_tables, case.batch_size, case.ids_per_example])
        self._labels = v1.placeholder(tf.float32, [case.batch_size])
        self.variables: list[tf.Variable] = []
        features = []
        for ids in tf.unstack(self._ids):
            table = self._variable(self._table_rows, case.width)
            features.append(tf.reduce_mean(tf.gather(table, ids), axis=1))
        hidden = tf.nn.relu(tf.concat(features, axis=1) @ self._variable(case.num_tables * case.width, HIDDEN_UNITS))
        logits = tf.squeeze(hidden @ self._variable(HIDDEN_UNITS, 1), axis=1)
        self.loss = tf.reduce_mean(tf.nn.sigmoid_cross_entropy_with_logits(self._labels, logits))

    def batch(self) -> Feed:
        """Return new examples with Zipf-distributed ids. A quarter of them are clicks."""
        ids = self._rng.zipf(1.1, self._ids.shape) % self._table_rows
        return {self._ids: ids, self._labels: (self._rng.random(self._labels.shape) < 0.25).astype(np.float32)}

    def _variable(self, *shape: int) -> tf.Variable:
        self.variables.append(tf.Variable(tf.random.stateless_normal(shape, [len(self.variables), 0], stddev=0.05)))
        return self.variables[-1]


class Training:
    """A session with its workers. Call `close` to end their threads."""

    def __init__(self, case: Case, api: str, library: str) -> None:
        self._name = f"{case.label}, {api}, {library}"
        self._num_steps = 0
        self._workers = ThreadPoolExecutor(NUM_WORKERS)
        self._coordinator = tf.train.Coordinator()
        self._update: tf.Operation | None = None
        """The chief's operation. `SyncReplicasOptimizer` runs its own in a thread."""
        with tf.Graph().as_default():
            self._model = Model(case)
            self._batches = [self._model.batch() for _ in range(NUM_WORKERS)]
            self._global_step = v1.train.get_or_create_global_step()
            self._session = v1.Session()
            optimizer = v1.train.AdagradOptimizer(LEARNING_RATE)
            if api == OPTIMIZER:
                self._start_optimizer(gqtf if library == OURS else v1.train, optimizer)
            else:
                self._start_accumulators(gqtf if library == OURS else v1, optimizer)
        self._first_loss = self._loss()
        self._first_values = self._session.run(self._model.variables)

    def _start_accumulators(self, classes: ModuleType, optimizer: v1.train.Optimizer) -> None:
        applies, means = [], []
        local_step = np.iinfo(np.int64).max  # The workers wait for each update, so no gradient is stale.
        for gradient, variable in optimizer.compute_gradients(self._model.loss, self._model.variables):
            if isinstance(gradient, tf.IndexedSlices):
                sparse = classes.SparseConditionalAccumulator(variable.dtype, variable.shape)
                applies.append(sparse.apply_indexed_slices_grad(gradient, local_step))
                means.append((sparse.take_indexed_slices_grad(NUM_WORKERS), variable))
            else:
                dense = classes.ConditionalAccumulator(variable.dtype, variable.shape)
                applies.append(dense.apply_grad(gradient, local_step))
                means.append((dense.take_grad(NUM_WORKERS), variable))
        self._work = tf.group(applies)
        self._update = tf.group(optimizer.apply_gradients(means, self._global_step))
        self._session.run(v1.global_variables_initializer())

    def _start_optimizer(self, classes: ModuleType, optimizer: v1.train.Optimizer) -> None:
        replicas = classes.SyncReplicasOptimizer(optimizer, replicas_to_aggregate=NUM_WORKERS)
        self._work = replicas.minimize(self._model.loss, self._global_step, self._model.variables)
        # Without initial tokens, each worker waits for the update of its own step.
        hook = replicas.make_session_run_hook(is_chief=True, num_tokens=0)
        hook.begin()
        self._session.run(v1.global_variables_initializer())
        self._session.run(v1.local_variables_initializer())
        hook.after_create_session(self._session, self._coordinator)

    def train(self) -> None:
        """Run `STEPS_PER_CALL` steps. In each, every worker submits a gradient, and the chief applies their mean."""
        for _ in range(STEPS_PER_CALL):
            calls = [self._workers.submit(self._session.run, self._work, batch) for batch in self._batches]
            if self._update is not None:
                self._session.run(self._update)
            for call in calls:
                call.result()
            self._num_steps += 1

    def check(self) -> None:
        """Raise `AssertionError` unless each step was one update, all variables have changed and the loss has fallen.

        The libraries' results cannot be compared, because TensorFlow's mean is wrong for unsorted or repeated ids.
        """
        num_updates, values = self._session.run([self._global_step, self._model.variables])
        if num_updates != self._num_steps:
            raise AssertionError(f"{self._name}: {self._num_steps} steps made {num_updates} updates")
        if any(map(np.array_equal, values, self._first_values)):
            raise AssertionError(f"{self._name}: a variable has not changed")
        if not (loss := self._loss()) < self._first_loss:
            raise AssertionError(f"{self._name}: the loss went from {self._first_loss} to {loss}")

    def close(self) -> None:
        self._coordinator.request_stop()
        self._session.close()  # This cancels the take in which the optimizer's chief waits.
        self._workers.shutdown()
        self._coordinator.join()

    def _loss(self) -> float:
        return float(np.mean([self._session.run(self._model.loss, batch) for batch in self._batches]))
