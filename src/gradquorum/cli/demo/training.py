"""Word vectors trained by many workers: each computes gradients, a chief takes a quorum and updates.

This is the part of the demo to read first: `Worker` is all that a worker does, `Training.run` all that the chief does.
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
MAX_HELD_OUT = 4096  # pairs
_NEVER = 2**63 - 1  # a step that nobody publishes


@dataclass(frozen=True)
class Settings:
    """Training settings.

    Attributes:
        workers: threads or processes that compute gradients.
        required: the quorum, gradients that a step waits for.
        straggler: seconds that the last worker sleeps before each of its gradients.
        dim: numbers in a word vector.
        seed: of everything drawn at random.
        engine: the gradquorum engine, None for the best there is.
        batch_size: pairs in a gradient; in a short text less.
        learning_rate: of Adagrad.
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
    """Training and held-out examples of a text, shared by the trainings that are compared.

    Attributes:
        corpus: the text.
        pairs: what is trained on `[num_pairs, 2]`.
        sampler: draws their negatives.
        held_out: pairs never trained on, with fixed negatives: the loss on them is comparable.
    """

    corpus: Corpus
    pairs: Ids
    sampler: NegativeSampler
    held_out: Batch

    @property
    def words_per_pair(self) -> float:
        """Words of the text for each pair of an epoch."""
        return len(self.corpus.ids) / len(self.pairs)

    @classmethod
    def from_corpus(cls, corpus: Corpus, seed: int) -> Examples:
        """Draw pairs from the text and set some of them aside."""
        rng = np.random.default_rng(seed)
        sampler = NegativeSampler(corpus.counts)
        pairs = corpus.skip_gram_pairs(rng)
        num_held_out = min(MAX_HELD_OUT, len(pairs) // 10)
        return cls(corpus, pairs[num_held_out:], sampler, sampler.batch(pairs[:num_held_out], rng))


@dataclass(frozen=True)
class Progress:
    """How far a training has got."""

    steps: int = 0
    pairs: int = 0
    words: float = 0.0  # of text gone through: the same share of an epoch as the pairs
    accepted: int = 0  # gradients that came in time
    stale: int = 0  # gradients dropped, because their step had been made without them
    seconds: float = 0.0

    @property
    def stale_share(self) -> float:
        """Stale gradients per gradient computed."""
        return self.stale / max(self.accepted + self.stale, 1)


@dataclass(frozen=True)
class Worker:
    """One worker, to be called where it works: in a thread of the chief's process, or unpickled in its own.

    Attributes:
        index: which worker this is.
        settings: how to train.
        examples: of which it has every `settings.workers`-th.
        params: the tables, which the chief updates.
        sync: tells it when to compute, and takes its gradients.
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
            for _ in worker:  # waits for the tables of a step that this worker can still count for
                if self.index == self.settings.workers - 1:
                    self._straggle()
                if worker.apply(model.gradients(batch, self.params.lookup(batch.ids))):
                    batch = next(batches)  # else it was stale, and is tried again on the newer tables

    def _straggle(self) -> None:
        """Sleep, but not longer than the training lasts."""
        with contextlib.suppress(gq.DeadlineExceededError):
            self.sync.group.wait_published(_NEVER, timeout=self.settings.straggler)


def make_group(num_words: int, dim: int, **options: Any) -> gq.AccumulatorGroup:
    """Return a group for both tables."""
    spec = gq.SparseSpec(np.float32, (num_words, dim), "MEAN_BY_COUNT")
    return gq.AccumulatorGroup({"input": spec, "output": spec}, order="worker", **options)


def make_parameters(group: gq.AccumulatorGroup, dim: int, learning_rate: float, seed: int) -> gq.Parameters:
    """Return the tables as word2vec begins them: small random centers, and neighbours of zeros."""
    init = {"input": gq.init.Uniform(-0.5 / dim, 0.5 / dim)}
    return gq.Parameters(group, gq.optim.Adagrad(learning_rate), init=init, seed=seed)


class Training:
    """Trains word vectors on `examples` with a chief and `settings.workers` workers.

    Without a server the workers are threads. With one they are processes: the group is the server's, and the tables
    are in shared memory. The chief is in the server's process. With "ray" in its place the workers are actors of a Ray
    cluster on this machine, where others hold the group and the tables. The end of a `with` block frees the tables.

    Both tables are members of one group, so a gradient counts for both or for neither.

    The reduction is MEAN_BY_COUNT: a row's sum divided by the number of gradients in the round, which is the
    gradient of the mean loss over all pairs of the round, however many gradients made it. MEAN, which divides
    by the gradients that touched *that row*, would give a word seen by one worker of four the same weight as
    a word seen by all four; Adagrad would undo such a factor only if it were the same in every round.

    The chief updates the tables in place while slow workers still read them. That is safe: the step has
    advanced before the chief has the gradients in hand, so what is computed from half-updated tables carries
    an older step, and is dropped as stale.

    With `order="worker"` a round's rows are added in the order of the workers, not of arrival. When all
    workers are required, a seed therefore gives the same vectors to the last bit, wherever the workers run.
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
        """The group to which the workers send. It is closed when `run` returns."""
        return self._group

    @property
    def vectors(self) -> WordVectors:
        """A copy of the vectors as they are now."""
        return WordVectors(self._params.export("input"))

    def held_out_loss(self) -> float:
        """Return the loss on the pairs that were set aside."""
        return model.loss(self._params.lookup(self._examples.held_out.ids))

    def run(
        self,
        *,
        num_pairs: int | None = None,
        seconds: float | None = None,
        on_step: Callable[[Progress], None] | None = None,
    ) -> Progress:
        """Make steps until `num_pairs` have been learned from or `seconds` have passed; then end the workers.

        The clock starts when all workers have. It can be run once.

        Raises:
            Exception: whatever a worker failed with. All threads and processes have ended by then.
        """
        settings, progress = self._settings, Progress()
        sync = gq.SyncReplicas(self._group, settings.required, num_workers=settings.workers, update=self._params)
        workers = [Worker(index, settings, self._examples, self._params, sync) for index in range(settings.workers)]
        with launch_workers(workers, self._place, self._group, seconds):
            start = time.perf_counter()
            with contextlib.suppress(gq.ClosedError, gq.CancelledError):  # the time is over, or a worker has failed
                while (num_pairs is None or progress.pairs < num_pairs) and sync.run(1):
                    progress = self._progress(time.perf_counter() - start)
                    if on_step:
                        on_step(progress)
        return replace(progress, seconds=time.perf_counter() - start)

    def _progress(self, seconds: float) -> Progress:
        stats = self._group.stats()
        # Gradients of the next step may have come by now. If all are required, that must not decide the last step.
        accepted = min(stats.accepted, stats.num_takes * self._settings.workers)
        pairs = accepted * self._settings.batch_size
        return Progress(stats.num_takes, pairs, pairs * self._examples.words_per_pair, accepted, stats.stale, seconds)
