"""The timing of a step's phases, tested with a fake clock."""

import pickle
import types

import pytest

import gradquorum as gq
from gradquorum.pool import stats

NOW = types.SimpleNamespace(clock=0.0, cpu=0.0)


@pytest.fixture(autouse=True)
def _clock(monkeypatch):
    monkeypatch.setattr(stats, "perf_counter", lambda: NOW.clock)
    monkeypatch.setattr(stats, "thread_time", lambda: NOW.cpu)


class SlowToPack:
    def __reduce__(self):
        NOW.clock += 2
        return int, ()


def loader():
    while True:
        NOW.clock += 1
        yield SlowToPack()


def gradient_of(batch):
    NOW.clock += 20
    return {}


@pytest.mark.parametrize("prefetch", [False, True])
def test_stats_time_each_phase_and_exclude_the_time_between_loops(prefetch):
    group = gq.AccumulatorGroup({"w": gq.DenseSpec("float32", (1,))}, order="worker", max_per_worker=1)
    with gq.WorkerPool(group, 0, batches_per_step=4) as pool:
        assert str(pool.stats()).startswith("no step has been timed yet")
        for last in [2] if prefetch else [2, 4]:
            NOW.clock += 1000
            for step in pool.apply(gradient_of, loader(), prefetch=prefetch):
                group.take(4)
                NOW.clock += 8
                if step.number == last:
                    break
    found = pickle.loads(pickle.dumps(pool.stats()))
    assert found.seconds == {"loader": 4, "computing": 80, "moving": 8, "body": 8}
    assert pool.step == (3 if prefetch else 5)
    assert (found.num_steps, dict(found)) == (1 if prefetch else 2, {})
    assert "80%" in str(found)
    assert "in a step, at most 5.0" in str(found)


@pytest.mark.parametrize(
    ("num_workers", "cpu", "prefetched", "expected"),
    [(2, 0, 0, (2.5, 5)), (8, 0, 0, (1, 5)), (5, 5, 0, (100 / 60, 4)), (2, 30, 0, (2, 2)), (2, 0, 10, (2.5, 100 / 30))],
)
def test_max_speedup_is_limited_by_the_batches_and_the_chief(num_workers, cpu, prefetched, expected):
    clock = stats.StepClock(num_workers)
    for _ in range(2):
        clock.enter("computing")
        NOW.clock += 80 - prefetched
        NOW.cpu += cpu
        clock.enter("loader")
        NOW.clock += prefetched
        clock.enter("computing")
        clock.enter("body")
        NOW.clock += 20
        clock.end(8)
    found = clock.stats({})
    assert (found.max_speedup, found.max_speedup_if_split) == pytest.approx(expected)
