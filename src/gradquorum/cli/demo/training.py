"""Trains word vectors with many workers. The chief updates the vectors after a quorum of gradients.

Read this part of the demo first: `Worker` has all the code of a worker, and `Training.run` has the chief's loop.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, Literal, Self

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
        required: the quorum, which is the number of gradients that a step waits for.
        straggler: how long the last worker sleeps before each gradient, in seconds.
        dim: the size of a word vector.
        seed: the seed for all random numbers.
        engine: "native" computes the means in C++, and "reference" in NumPy. None picks the fastest available.
        batch_size: the number of pairs per gradient. It is reduced for a short text.
        learning_rate: the learning rate of Adagrad.
    """

    workers: int
    required: int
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

    @property
    def words_per_pair(self) -> float:
        """The number of words of text per training pair."""
        return len(self.corpus.ids) / len(self.pairs)

    @classmethod
    def from_corpus(cls, corpus: Corpus, seed: int) -> Examples:
        """Sample pairs from the text, and hold some of them out."""
        rng = np.random.default_rng(seed)
        sampler = NegativeSampler(corpus.counts)
        pairs = corpus.skip_gram_pairs(rng)
        num_held_out = min(MAX_HELD_OUT, len(pairs) // 10)
        return cls(corpus, pairs[num_held_out:], sampler, sampler.batch(pairs[:num_held_out], rng))


@dataclass(frozen=True)
class Progress:
    """The progress of a training run."""

    steps: int = 0
    pairs: int = 0
    words: float = 0.0  # The words of text processed, estimated from the number of pairs.
    accepted: int = 0  # The gradients that arrived in time.
    stale: int = 0  # The gradients that were dropped because their step was over.
    seconds: float = 0.0

    @property
    def stale_share(self) -> float:
        """The fraction of computed gradients that were stale."""
        return self.stale / max(self.accepted + self.stale, 1)


@dataclass(frozen=True)
class Worker:
    """One worker. Call it in a thread of the chief's process, or unpickle it and call it in another process.

    Attributes:
        index: the worker's index.
        settings: the training settings.
        examples: all examples. This worker uses every `settings.workers`-th pair.
        params: the tables, which the chief updates.
        sync: tells the worker when to compute, and receives its gradients.
    """

    index: int
    settings: Settings
    examples: Examples
    params: gq.Parameters
    sync: gq.SyncReplicas

    def __call__(self) -> None:
        """Compute gradients for this worker's part of the pairs until the group is closed."""
        part = self.examples.pairs[self.index :: self.settings.workers]
        rng = np.random.default_rng([self.settings.seed, self.index])
        batches = self.examples.sampler.batches(part, self.settings.batch_size, rng)
        with contextlib.suppress(gq.ClosedError, gq.CancelledError):
            worker, batch = self.sync.worker(self.index), next(batches)
            # Each apply waits until the tables are ready for a step that this worker can still contribute to.
            for _ in worker:
                if self.index == self.settings.workers - 1:
                    self._straggle()
                if worker.apply(model.gradients(batch, self.params.lookup(batch.ids)), wait=True):
                    batch = next(batches)  # Advance only if the gradient was accepted. A stale batch is retried.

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

    With `order="worker"`, a round's rows are summed in worker order rather than in arrival order. If every step waits
    for all workers, a given seed therefore produces bitwise identical vectors, wherever the workers run.
    """

    def __init__(self, examples: Examples, settings: Settings, place: Place = None) -> None:
        self._examples = examples
        self._settings = settings = replace(
            settings, batch_size=min(settings.batch_size, len(examples.pairs) // settings.workers)
        )
        self._place = place
        options = {"engine": settings.engine, "expected_workers": settings.workers, "max_per_worker": 1}
        self._group = make_group(len(examples.corpus.words), settings.dim, target=place or "local", **options)
        self._params = make_parameters(self._group, settings.dim, settings.learning_rate, settings.seed)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._params.close()

    @property
    def group(self) -> gq.AccumulatorGroup:
        """The group that receives the workers' gradients. It is closed when `run` returns."""
        return self._group

    @property
    def vectors(self) -> WordVectors:
        """A copy of the current vectors."""
        return WordVectors(self._params.export("input"))

    def held_out_loss(self) -> float:
        """Return the loss on the held-out pairs."""
        return model.loss(self._params.lookup(self._examples.held_out.ids))

    def run(
        self,
        *,
        num_pairs: int | None = None,
        seconds: float | None = None,
        on_step: Callable[[Progress], None] | None = None,
    ) -> Progress:
        """Train until `num_pairs` pairs have been used or `seconds` have passed, then stop the workers.

        The clock starts once all workers have started. This method can be called only once.

        Raises:
            Exception: any exception from a worker. All threads and processes have ended by then.
        """
        settings, progress = self._settings, Progress()
        sync = gq.SyncReplicas(self._group, settings.required, num_workers=settings.workers, update=self._params)
        workers = [Worker(index, settings, self._examples, self._params, sync) for index in range(settings.workers)]
        with launch_workers(workers, self._place, self._group, seconds):
            start = time.perf_counter()
            # These errors mean that the time is up, or that a worker has failed.
            with contextlib.suppress(gq.ClosedError, gq.CancelledError):
                while (num_pairs is None or progress.pairs < num_pairs) and sync.run(1):
                    progress = self._progress(time.perf_counter() - start)
                    if on_step:
                        on_step(progress)
        return replace(progress, seconds=time.perf_counter() - start)

    def _progress(self, seconds: float) -> Progress:
        stats = self._group.stats()
        # `num_takes` is the number of finished steps. Do not count gradients that have already arrived for the next
        # step. Their number depends on timing, so two runs that wait for all workers could stop at different steps.
        accepted = min(stats.accepted, stats.num_takes * self._settings.workers)
        pairs = accepted * self._settings.batch_size
        return Progress(stats.num_takes, pairs, pairs * self._examples.words_per_pair, accepted, stats.stale, seconds)
