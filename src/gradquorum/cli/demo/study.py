"""`gradquorum demo --study`: compares waiting for all workers, waiting for a quorum, and asynchronous training.

A `Trial` is one training run. Its seed determines all randomness: in every regime, worker i sees the same batches, and
its k-th gradient has the same delay. Only the delays are simulated: the threads, the waiting and the wall time are
real.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

import numpy as np

import gradquorum as gq
from gradquorum.cli.demo import model
from gradquorum.cli.demo.model import Batch
from gradquorum.cli.demo.training import Engine, Examples, make_group, make_parameters

NUM_POINTS = 40  # The number of points on a learning curve.


@dataclass(frozen=True)
class Regime:
    """A synchronization regime: the rule for when the parameters are updated.

    Attributes:
        required: the quorum. None means asynchronous training, where a step uses whatever has arrived, however old.
    """

    name: str
    required: int | None


@dataclass(frozen=True)
class Stragglers:
    """A delay model: each gradient takes `base` extra seconds, and with `probability` a further `more` seconds."""

    name: str
    base: float
    probability: float = 0.0
    more: float = 0.0

    def delays(self, seed: int, worker: int) -> Iterator[float]:
        """Yield the delay of each of a worker's gradients, in seconds."""
        rng = np.random.default_rng([seed, worker, 1])
        while True:
            yield self.base + (self.more if rng.random() < self.probability else 0.0)

    @property
    def words(self) -> str:
        """A description of the delays."""
        base = f"each gradient takes {self.base * 1000:.0f} ms"
        if not self.probability:
            return base
        return f"{base}, one in {1 / self.probability:.0f} takes {self.more * 1000:.0f} ms more"


@dataclass(frozen=True)
class StudySettings:
    """Settings shared by all trials.

    `required` is the quorum, and `seconds` is the duration of a trial. Each gradient is delayed by `base` seconds.
    With `probability`, it is delayed by a further `straggler` seconds. `engine` selects the C++ or the NumPy code.
    """

    workers: int
    required: int
    seconds: float
    straggler: float
    dim: int = 64
    seed: int = 0
    num_seeds: int = 3
    base: float = 0.02
    probability: float = 0.1
    batch_size: int = 256
    learning_rate: float = 0.05
    engine: Engine | None = None

    @property
    def regimes(self) -> list[Regime]:
        """The regimes that are compared."""
        return [
            Regime(f"all {self.workers}", self.workers),
            Regime(f"{self.required} of {self.workers}", self.required),
            Regime("async", None),
        ]

    @property
    def stragglers(self) -> list[Stragglers]:
        """The delay models under which the regimes are compared."""
        return [
            Stragglers("none", self.base),
            Stragglers("tail", self.base, self.probability, self.straggler),
        ]

    @property
    def seeds(self) -> range:
        """The seeds. Each regime runs one trial per seed."""
        return range(self.seed, self.seed + self.num_seeds)


@dataclass
class Curve:
    """The learning curve and the totals of one trial.

    Attributes:
        seconds: for each point, the time since the workers started.
        gradients: for each point, the number of gradients used so far.
        losses: for each point, the loss on held-out (word, context word) pairs.
        steps: the total number of steps.
        stale: the total number of gradients that were dropped as stale.
        lag: the mean number of steps between reading the parameters and using the resulting gradient.
    """

    stragglers: str
    regime: str
    seed: int
    seconds: list[float] = field(default_factory=list)
    gradients: list[int] = field(default_factory=list)
    losses: list[float] = field(default_factory=list)
    steps: int = 0
    stale: int = 0
    lag: float = 0.0


class Trial:
    """One time-limited training run of word vectors."""

    def __init__(self, examples: Examples, settings: StudySettings, stragglers: Stragglers, regime: Regime, seed: int):
        self._examples, self._settings, self._stragglers = examples, settings, stragglers
        self._seed = seed
        self._curve = Curve(stragglers.name, regime.name, seed)
        self._regime = regime
        membership: dict[str, Any] = {}
        if regime.required is not None:
            membership = {"expected_workers": settings.workers, "max_per_worker": 1}
        self._group = make_group(len(examples.corpus.words), settings.dim, engine=settings.engine, **membership)
        """The accumulator for the gradients of the two word2vec tables, "input" and "output"."""
        self._params = make_parameters(self._group, settings.dim, settings.learning_rate, seed)
        self._snapshots: list[model.Rows] = []
        self._used = 0  # The number of gradients that updates have used.
        self._stale = [0] * settings.workers  # Each entry of `_stale` and `_lags` is written only by its own worker.
        self._lags = [(0, 0)] * settings.workers  # For each worker: its number of used gradients, and their total lag.
        self._ended = threading.Event()
        self._start = 0.0

    def run(self) -> Curve:
        """Train, and return the learning curve. Losses are computed afterwards, so they do not use training time.

        Raises:
            Exception: any exception from a worker. All threads have ended by then.
        """
        workers = self._settings.workers
        with ThreadPoolExecutor(workers) as pool, self._time_limit():
            self._add_curve_point()
            if self._regime.required is None:
                futures = [pool.submit(self._work_asynchronously, index) for index in range(workers)]
            else:
                sync = gq.SyncReplicas(self._group, self._regime.required, num_workers=workers, update=None)
                futures = [pool.submit(self._work, sync, index) for index in range(workers)]
            # The loop ends with one of these errors when the time is up, or when workers have failed. A worker's own
            # exception is raised below, by `future.result`.
            with suppress(gq.ClosedError, gq.CancelledError, gq.UnavailableError):
                while True:
                    self._record(self._params.update(self._regime.required or 1).num_gradients)
        for future in futures:
            future.result()
        return self._finish()

    def _work(self, sync: gq.SyncReplicas, index: int) -> None:
        """Run one worker of a regime with a quorum."""
        with suppress(gq.ClosedError), sync.worker(index) as worker:
            for (batch, delay), _ in zip(self._tasks(index), worker, strict=False):
                gradients = model.gradients(batch, self._params.lookup(batch.ids))
                if self._ended.wait(delay):
                    return
                receipt = worker.apply(gradients)
                self._account(index, receipt.step - worker.step, used=bool(receipt))

    def _work_asynchronously(self, index: int) -> None:
        """Run one asynchronous worker: it never waits, and no gradient is stale."""
        with suppress(gq.ClosedError):  # The accumulator is closed when the time is up.
            for batch, delay in self._tasks(index):
                step = self._group.published_step
                gradients = model.gradients(batch, self._params.lookup(batch.ids))
                if self._ended.wait(delay):
                    return
                receipt = self._group.apply(gradients, local_step=None, worker=index)
                self._account(index, receipt.step - step, used=True)

    def _tasks(self, index: int) -> Iterator[tuple[Batch, float]]:
        """Yield a worker's batches with their delays. Both are the same in every regime."""
        settings = self._settings
        per_epoch = self._examples.batches_per_epoch(settings.batch_size, settings.workers)
        numbers = itertools.count(index, settings.workers)
        batches = (self._examples.batch(number, per_epoch, self._seed) for number in numbers)
        return zip(batches, self._stragglers.delays(self._seed, index), strict=False)

    def _account(self, index: int, lag: int, *, used: bool) -> None:
        """Count a worker's gradient as stale, or as used `lag` steps after its parameters were read."""
        if used:
            count, total = self._lags[index]
            self._lags[index] = count + 1, total + lag
        else:
            self._stale[index] += 1

    def _record(self, num_gradients: int) -> None:
        """Count a step, and add a point to the learning curve if one is due."""
        self._used += num_gradients
        self._curve.steps += 1
        if self._elapsed() >= len(self._snapshots) * self._settings.seconds / NUM_POINTS:
            self._add_curve_point()

    def _elapsed(self) -> float:
        return time.perf_counter() - self._start

    def _add_curve_point(self) -> None:
        self._snapshots.append(self._params.lookup({"input": None, "output": None}))
        self._curve.seconds.append(self._elapsed())
        self._curve.gradients.append(self._used)

    def _finish(self) -> Curve:
        curve = self._curve
        if curve.gradients[-1] < self._used:
            self._add_curve_point()
        ids = self._examples.held_out.ids
        curve.losses = [model.loss({name: tables[name][ids[name]] for name in ids}) for tables in self._snapshots]
        curve.stale = sum(self._stale)
        counts, totals = (sum(column) for column in zip(*self._lags, strict=True))
        curve.lag = totals / max(counts, 1)
        return curve

    @contextmanager
    def _time_limit(self) -> Iterator[None]:
        """Close the accumulator and wake the sleeping workers, either when the time is up or when the context exits."""

        def end() -> None:
            self._ended.set()
            self._group.close(for_all=True)

        timer = threading.Timer(self._settings.seconds, end)
        self._start = time.perf_counter()
        timer.start()
        try:
            yield
        finally:
            timer.cancel()
            end()


def run_study(
    examples: Examples, settings: StudySettings, on_trial: Callable[[Curve], None] | None = None
) -> list[Curve]:
    """Run all trials. Regimes are interleaved within a seed, so that a slow period of the machine affects them all."""
    curves = []
    for stragglers in settings.stragglers:
        for seed in settings.seeds:
            for regime in settings.regimes:
                curves.append(Trial(examples, settings, stragglers, regime, seed).run())
                if on_trial:
                    on_trial(curves[-1])
    return curves


@dataclass(frozen=True)
class Spread:
    """The median and the range of a measurement across seeds."""

    median: float
    least: float
    most: float

    @classmethod
    def of(cls, numbers: Sequence[float]) -> Spread:
        """Return the spread of `numbers`, which has one value per seed."""
        return cls(float(np.median(numbers)), float(min(numbers)), float(max(numbers)))
