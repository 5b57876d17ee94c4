"""`stats()`: the totals, the phases of a step and the workers, slowest first. Exact times are in tests/core."""

import dataclasses
import pickle
import time

import numpy as np
import pytest

import gradquorum as gq
from tests.support import accept, apply

PAUSE = 0.02


def test_stats_count_each_status_in_total_and_per_worker(make):
    acc = make.sparse("float32", (5, 1), on_nonfinite="skip", max_per_worker=1)
    acc.set_global_step(3)
    accept(acc, [0], [1.0], worker="a", sequence=0, local_step=3)
    for _ in range(2):
        apply(acc, [0], [1.0], worker="a", sequence=0, local_step=3)
    for _ in range(3):
        apply(acc, [0], [1.0], worker="a", local_step=3)
    for _ in range(4):
        apply(acc, [0], [np.nan], worker=7, local_step=3)
    for _ in range(5):
        apply(acc, [0], [1.0], worker=7, local_step=2)
    stats = acc.stats()
    assert dataclasses.astuple(stats)[:6] == (1, 5, 2, 4, 3, 0)
    assert [field.name for field in dataclasses.fields(stats)][:6] == [status.value for status in gq.ApplyStatus]
    assert stats.stale_share == 5 / 13
    assert {name: (w.accepted, w.stale, w.other) for name, w in stats.workers.items()} == {"a": (1, 0, 5), 7: (0, 5, 4)}


def test_stats_count_anonymous_gradients_only_in_the_totals(make):
    group = make.group({"w": gq.DenseSpec("float32", (1,))}, staleness=gq.Defer())
    group.set_global_step(2)
    for step in (2, 1, 1):
        group.apply({"w": np.ones(1, "float32")}, local_step=step)
    stats = group.stats()
    assert (stats.accepted, stats.deferred, dict(stats.workers), stats.slowest) == (1, 2, {}, None)


def test_stats_name_the_worker_whose_gradient_came_last(acc):
    acc.set_global_step(1)
    acc.publish()
    accept(acc, [0], [1.0], worker="fast", local_step=1)
    acc.take_grad(1)
    time.sleep(PAUSE)
    acc.publish()
    apply(acc, [0], [1.0], worker="slow", local_step=1)
    stats = acc.stats()
    slow, fast = stats.workers.values()
    assert (slow.name, slow.stale, fast.name, stats.slowest) == ("slow", 1, "fast", slow)
    assert slow.median_delay >= fast.median_delay + PAUSE
    assert fast.last_heard >= slow.last_heard + PAUSE
    assert (stats.num_takes, stats.merge_seconds > 0, stats.update_seconds > 0) == (1, True, True)
    assert stats.merge_seconds + stats.update_seconds >= PAUSE
    assert [line.split()[0] for line in str(stats).splitlines()[-3:]] == ["worker", "slow", "fast"]


def test_stats_keep_any_worker_name_and_print_it_safely(acc):
    names = [1, "1", 2**70, "\x1b[2J\n", "w\udcff", "", "x" * 1000]
    for name in names:
        accept(acc, [0], [1.0], worker=name)
    stats = acc.stats()
    assert set(stats.workers) == set(names)
    rows = str(stats).split("\n")[3:]
    assert len({row.split()[0] for row in rows}) == len(rows) == len(names)
    assert all(row.isprintable() and len(row) < 120 for row in rows)


def test_stats_are_an_immutable_picklable_snapshot(acc):
    accept(acc, [0], [1.0], worker="a")
    stats = acc.stats()
    accept(acc, [0], [1.0], worker="a")
    assert (stats.accepted, stats.workers["a"].accepted) == (1, 1)
    assert pickle.loads(pickle.dumps(stats)) == stats
    with pytest.raises(AttributeError):
        stats.accepted = 0
    with pytest.raises(TypeError):
        stats.workers["b"] = stats.workers["a"]


def test_stats_and_report_are_available_after_sync_replicas_closes(make, tmp_path):
    acc = make.sparse("float32", (5, 1), expected_workers=1, max_per_worker=1)
    with gq.SyncReplicas(acc, 1, num_workers=1, update=lambda gradient: None) as sync:
        sync.worker(0).apply(([0], [[1.0]]))
        sync.run(1)
    sync.close()
    acc.save_report(tmp_path / "run.html")
    assert (acc.closed, acc.stats().num_takes, acc.stats().workers[0].accepted) == (True, 1, 1)
    assert "<svg" in (tmp_path / "run.html").read_text()
