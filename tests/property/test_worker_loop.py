"""Seeded random programs drive the workers' loops, beside a small model of the rounds and of who may begin."""

import collections
import math
import random

import pytest

import gradquorum as gq
from gradquorum.core.rounds import pacing
from tests.loops import Training, interrupted

Status = gq.ApplyStatus

NUM_WORKERS, NUM_ACTIONS = 3, 120
POLICIES = {
    "strict": ("strict", 0),
    "window": (gq.Window(1), 1),
    "weighted": (gq.Weighted("inverse"), float("inf")),
    "defer": (gq.Defer(), 0),
}
"""Each policy, and the largest lag that it accepts."""

BODIES = {
    ("plain",): 5,
    ("wait",): 3,
    (): 1,
    ("plain", "plain"): 1,
    ("wait", "wait"): 1,
    ("named",): 2,
    ("named", "named"): 1,
    ("named", "plain"): 1,
    ("plain", "named"): 1,
    ("interrupted",): 2,
    ("plain", "interrupted"): 1,
    ("retried",): 2,
}
"""The applies of one iteration, and how often each kind occurs. "named" applies to the accumulator itself."""

Gradient = collections.namedtuple("Gradient", "worker value")


class Model:
    """The open round and the deferred gradients. Each gradient is judged by the step that its body began with."""

    def __init__(self, policy, limit):
        self.policy, self.limit = policy, limit
        self.step = self.published = 0
        self.open, self.deferred = [], []
        self.rewound_from = -math.inf
        self.readers, self.outdated = set(), {}
        """The workers that have not read a step since it was lowered, each with the lowest step since then."""

    def count(self, worker, log):
        return sum(gradient.worker == worker for gradient in log)

    def apply(self, worker, body_step, value):
        latest_valid = self.outdated.pop(worker, math.inf)
        if self.step < body_step <= self.rewound_from or body_step > latest_valid:
            return Status.STALE
        lag, log, status = max(self.step - body_step, 0), self.open, Status.ACCEPTED
        if lag > POLICIES[self.policy][1]:
            if self.policy != "defer":
                return Status.STALE
            log, status = self.deferred, Status.DEFERRED
        if self.limit and self.count(worker, log) >= self.limit:
            return Status.REFUSED
        log.append(Gradient(worker, value / (1 + lag) if self.policy == "weighted" else value))
        return status

    def take(self):
        taken, self.open, self.deferred = self.open, self.deferred, []
        self.step += 1
        return sum(gradient.value for gradient in taken)

    def lower(self, step):
        self.rewound_from = max(self.rewound_from, self.step, self.published)
        self.outdated = {worker: min(step, self.outdated.get(worker, step)) for worker in self.readers}
        self.step = step

    def has_room_for(self, worker):
        return self.count(worker, self.open) < (self.limit or 1)


class WouldBlock(Exception):
    """The loop would wait. This ends its generator, as Ctrl-C in that wait does."""


class Program:
    """One thread plays the chief and the workers, so each seed is one fixed interleaving."""

    def __init__(self, make, monkeypatch, seed, kind, policy):
        self.random = random.Random(seed)
        limit = self.random.choice([1, 2] if kind == "replicas" else [None, 1, 2])
        self.model = Model(policy, limit)
        self.training = Training(make, kind, NUM_WORKERS, staleness=POLICIES[policy][0], max_per_worker=limit)
        self.acc = self.training.acc
        self.workers = [self.training.worker(index) for index in range(NUM_WORKERS)]
        self.loops = [iter(worker) for worker in self.workers]
        self.body_steps = [None] * NUM_WORKERS
        """The step that each worker's body began with, or None while its loop waits."""
        self.awaited = [None] * NUM_WORKERS
        """The step at which each worker's latest apply may have ended its wait. The loop then asks no more."""

        def would_block(since):
            raise WouldBlock

        monkeypatch.setattr(pacing, "REPEAT_SECONDS", 0.0)
        monkeypatch.setattr("gradquorum.targets.futures.FIRST_LOG_SECONDS", 0.0)
        monkeypatch.setattr("gradquorum.api.pacer.LongWait", would_block)

    def run(self):
        for _ in range(NUM_ACTIONS):
            if self.random.random() < 0.7:
                self.work(self.random.randrange(NUM_WORKERS))
            else:
                self.random.choices([self.take, self.publish, self.discard, self.lower], [5, 6, 1, 1])[0]()
            model = self.model
            assert (self.acc.num_accumulated(), self.acc.num_deferred) == (len(model.open), len(model.deferred))

    def work(self, index):
        if self.body_steps[index] is None:
            self.begin(index)
        else:
            ways = self.random.choices(list(BODIES), list(BODIES.values()))[0]
            self.num_accepted = 0
            for way in ways:
                self.apply(index, way)
            self.body_steps[index] = None

    def begin(self, index):
        model, pacer = self.model, self.pacer(index)
        reads_step = pacer.ready is None or pacer.is_outdated
        try:
            step = next(self.loops[index])
        except WouldBlock:
            self.loops[index] = iter(self.workers[index])
            assert model.published < model.step or not model.has_room_for(index), "the round needs this worker"
            return
        if step != self.awaited[index]:
            assert step == model.published
            is_unlimited = model.policy == "defer" and model.limit is None  # A deferred gradient is then an extra one.
            assert model.has_room_for(index) or is_unlimited, "the worker exceeds its quota"
        if reads_step:
            model.readers.add(index)
            model.outdated.pop(index, None)
        self.body_steps[index], self.awaited[index] = step, None

    def pacer(self, index):
        return getattr(self.workers[index], "_worker", self.workers[index])._pacer

    def apply(self, index, how):
        worker, step, value = self.workers[index], self.body_steps[index], float(self.random.randrange(1, 10**6))
        if how in ("interrupted", "retried"):
            when = self.random.choice(["before", "after"])
            with interrupted(worker, when):
                self.training.apply(worker, value, wait=True)
            status = self.model.apply(index, step, value) if when == "after" else None
            if how == "interrupted":
                return
            if status is not None:
                receipt = self.training.apply(worker, value)
                assert (receipt.status, receipt.first_status) == (Status.DUPLICATE, status)
                return
        has_waited = how != "named" and self.pacer(index).ready is not None
        expected = self.model.apply(index, step, value)
        is_surplus = self.num_accepted >= (self.model.limit or 1)
        if is_surplus and (expected is Status.REFUSED or (expected is Status.STALE and has_waited)):
            with pytest.raises(gq.InvalidArgumentError, match="max_per_worker"):
                self.submit(index, how, value)
        else:
            receipt = self.submit(index, how, value)
            assert (receipt.step, receipt.lag) == (self.model.step, max(self.model.step - step, 0))
            assert receipt.status is expected
            self.num_accepted += expected is Status.ACCEPTED
        if how == "wait" and self.model.has_room_for(index):
            self.awaited[index] = self.model.published

    def submit(self, index, how, value):
        if how == "named":
            return self.training.apply(self.acc, value, local_step=self.body_steps[index], worker=index)
        return self.training.apply(self.workers[index], value, wait=how == "wait", timeout=0)

    def take(self):
        if self.model.open:
            assert self.training.take(len(self.model.open)) == pytest.approx(self.model.take(), rel=1e-12)

    def publish(self):
        self.model.published = self.acc.publish()

    def discard(self):
        assert self.acc.discard() == len(self.model.open) + len(self.model.deferred)
        self.model.open, self.model.deferred = [], []

    def lower(self):
        self.discard()
        self.model.lower(self.model.step - self.random.randint(1, 3))
        self.acc.set_global_step(self.model.step)
        if self.random.random() < 0.7:
            self.publish()


@pytest.mark.no_ray
@pytest.mark.filterwarnings("ignore::gradquorum.StaleGradientWarning")
@pytest.mark.parametrize("kind", ["sparse", "group", "replicas"])
@pytest.mark.parametrize("policy", POLICIES)
def test_each_gradient_counts_once_with_the_step_of_its_body(make, monkeypatch, repeats, kind, policy):
    for seed in range(repeats(150)):
        print("seed", seed)
        Program(make, monkeypatch, seed, kind, policy).run()
