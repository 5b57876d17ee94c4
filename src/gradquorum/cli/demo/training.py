"""Trains word vectors with many workers. The chief updates the vectors after a quorum of gradients.

Read this part of the demo first: `Worker` has all the code of a worker, and `Training.run` has the chief's loop.
"""

from __future__ import annotations

import contextlib
import functools
import math
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, Self

import numpy as np

import gradquorum as gq
from gradquorum.cli.demo import model
from gradquorum.cli.demo.corpus import Corpus, Ids
from gradquorum.cli.demo.model import Batch, NegativeSampler, WordVectors
from gradquorum.cli.launch import Place, launch_workers

Engine = Literal["native", "reference"]
MAX_HELD_OUT = 4096  # The maximum number of held-out pairs.
_NEVER = 2**63 - 1  # Training never reaches this step, so a wait for it lasts until a timeout or `close`.


@dataclass(frozen=True)
class Settings:
    """Training settings.

    Attributes:
        workers: the number of threads or processes that compute gradients.
        required: the quorum, as in `gq.SyncReplicas`: a number of gradients, "auto" or "all".
        straggler: how long the last worker sleeps before each gradient, in seconds.
        dim: the size of a word vector.
        seed: the seed for all random numbers.
        engine: "native" computes the means in C++, and "reference" in NumPy. None picks the fastest available.
        batch_size: the maximum number of pairs per gradient.
        learning_rate: the learning rate of Adagrad.
    """

    workers: int
    required: int | str
    straggler: float = 0.0
    dim: int = 64
    seed: int = 0
    engine: Engine | None = None
    batch_size: int = 1024
    learning_rate: float = 0.05


@dataclass(frozen=True)
class Examples:
    """The training and held-out examples of a text. Several training runs can share them.

    Attributes:
        corpus: the text.
        pairs: the training pairs `[num_pairs, 2]`.
        sampler: samples the *negatives*, random words that serve as wrong context words.
        held_out: pairs that are never trained on. Their negatives are fixed, so losses on them are comparable.
    """

    corpus: Corpus
    pairs: Ids
    sampler: NegativeSampler
    held_out: Batch

    @classmethod
    def from_corpus(cls, corpus: Corpus, seed: int) -> Examples:
        """Sample pairs from the text, and hold some of them out."""
        rng = np.random.default_rng(seed)
        sampler = NegativeSampler(corpus.counts)
        pairs = corpus.skip_gram_pairs(rng)
        num_held_out = min(MAX_HELD_OUT, len(pairs) // 10)
        return cls(corpus, pairs[num_held_out:], sampler, sampler.batch(pairs[:num_held_out], rng))

    def batches_per_epoch(self, batch_size: int, workers: int) -> int:
        """Return how many batches hold all pairs. Even a short text has one for each worker."""
        return max(math.ceil(len(self.pairs) / batch_size), workers)

    def batch(self, number: int, per_epoch: int, seed: int) -> Batch:
        """Return a batch, which is the same for any worker. Each epoch shuffles all pairs into `per_epoch` batches."""
        epoch, index = divmod(number, per_epoch)
        pairs = self.pairs[_shuffled(len(self.pairs), epoch, seed)[index::per_epoch]]
        return self.sampler.batch(pairs, np.random.default_rng([seed, number, 3]))


@functools.lru_cache(maxsize=2)  # A slow worker may still be in the previous epoch.
def _shuffled(num_pairs: int, epoch: int, seed: int) -> Ids:
    return np.random.default_rng([seed, epoch, 2]).permutation(num_pairs)


class Epoch(NamedTuple):
    """The end of an epoch: the time since training began, and the held-out loss."""

    seconds: float
    loss: float


@dataclass(frozen=True)
class Worker:
    """One worker. Call it in a thread of the chief's process, or unpickle it and call it in another process.

    Attributes:
        index: the worker's index.
        settings: the training settings.
        examples: all examples. Any worker may get any batch.
        params: the tables, which the chief updates.
        sync: tells the worker which batch to compute, and receives its gradients.
    """

    index: int
    settings: Settings
    examples: Examples
    params: gq.Parameters
    sync: gq.SyncReplicas

    def __call__(self) -> None:
        """Compute gradients for batches from the queue until the group is closed."""
        settings = self.settings
        per_epoch = self.examples.batches_per_epoch(settings.batch_size, settings.workers)
        with contextlib.suppress(gq.ClosedError, gq.CancelledError):
            worker = self.sync.worker(self.index)
            for number in worker.batches():  # If a gradient is too late, its batch goes back into the queue.
                if self.index == settings.workers - 1:
                    self._straggle()
                batch = self.examples.batch(number, per_epoch, settings.seed)
                worker.apply(model.gradients(batch, self.params.lookup(batch.ids)), wait=True)

    def _straggle(self) -> None:
        """Sleep for the straggler delay, but wake up if training ends."""
        with contextlib.suppress(gq.DeadlineExceededError):
            self.sync.group.wait_published(_NEVER, timeout=self.settings.straggler)


def make_group(num_words: int, dim: int, **options: Any) -> gq.AccumulatorGroup:
    """Return an accumulator group for the center (`input`) and context (`output`) tables."""
    spec = gq.SparseSpec(np.float32, (num_words, dim), "MEAN_BY_COUNT")
    return gq.AccumulatorGroup({"input": spec, "output": spec}, order="worker", **options)


def make_parameters(group: gq.AccumulatorGroup, dim: int, learning_rate: float, seed: int) -> gq.Parameters:
    """Return the tables, initialized as in word2vec: small random center vectors, and zero context vectors."""
    init = {"input": gq.init.Uniform(-0.5 / dim, 0.5 / dim)}
    return gq.Parameters(group, gq.optim.Adagrad(learning_rate), init=init, seed=seed % 2**63)  # It takes an int64.


class Training:
    """Trains word vectors on `examples` with a chief and `settings.workers` workers.

    `place` decides where the workers run. With None, they are threads. With a `gq.Server`, they are processes: the
    server hosts the group in the chief's process, and the tables are in shared memory. With "ray", they are actors of a
    local Ray cluster, and other actors hold the group and the tables. Leaving a `with` block frees the tables.

    The group accepts a worker's gradient for both tables or for neither.

    The group averages with MEAN_BY_COUNT, which divides each row's sum by the number of gradients in the round. That
    gives the gradient of the mean loss over all pairs of the round. The default, MEAN, divides by the number of
    gradients that touched *that row*. If only one of four workers saw a word, that word's gradient would be four times
    too large. Adagrad would not cancel this factor, because the factor varies from round to round.

    The chief updates the tables in place while slow workers may still be reading them. This is safe, because the
    group's step counter advances before the update begins. A gradient computed from half-updated tables is therefore
    for an earlier step, and is dropped as stale.

    With `order="worker"`, a round's rows are summed in batch order rather than in arrival order. If every step waits
    for all workers, a given seed therefore produces bitwise identical vectors, wherever the workers run.
    """

    def __init__(self, examples: Examples, settings: Settings, place: Place = None) -> None:
        self._examples, self._settings, self._place = examples, settings, place
        options = {"engine": settings.engine, "expected_workers": settings.workers, "max_per_worker": 1}
        self.group = make_group(len(examples.corpus.words), settings.dim, target=place or "local", **options)
        """The group that receives the workers' gradients. It is closed when `run` returns."""
        self._params = make_parameters(self.group, settings.dim, settings.learning_rate, settings.seed)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._params.close()

    @property
    def vectors(self) -> WordVectors:
        """A copy of the current vectors."""
        return WordVectors(self._params.export("input"))

    def held_out_loss(self) -> float:
        """Return the loss on the held-out pairs."""
        return model.loss(self._params.lookup(self._examples.held_out.ids))

    def run(
        self, epochs: int, *, seconds: float | None = None, on_step: Callable[[float], None] | None = None
    ) -> list[Epoch]:
        """Train for `epochs`, but for at most `seconds`. Stop the workers, and return the epochs that were finished.

        The clock starts once all workers have started. `on_step` gets the number of epochs so far, such as 1.5. This
        method can be called only once.

        Raises:
            Exception: any exception from a worker. All threads and processes have ended by then.
        """
        settings = self._settings
        per_epoch = self._examples.batches_per_epoch(settings.batch_size, settings.workers)
        sync = gq.SyncReplicas(self.group, settings.required, num_workers=settings.workers, update=self._params)
        workers = [Worker(index, settings, self._examples, self._params, sync) for index in range(settings.workers)]
        finished: list[Epoch] = []
        ended = contextlib.suppress(gq.ClosedError, gq.CancelledError)  # The time is up, or a worker has failed.
        with launch_workers(workers, self._place, self.group, seconds), sync, ended:
            start, num_batches = time.perf_counter(), 0
            for epoch in range(1, epochs + 1):
                for update in sync.rounds(batches=epoch * per_epoch):
                    num_batches += update.num_gradients
                    if on_step:
                        on_step(num_batches / per_epoch)
                if num_batches == epoch * per_epoch:
                    finished.append(Epoch(time.perf_counter() - start, self.held_out_loss()))
        return finished
