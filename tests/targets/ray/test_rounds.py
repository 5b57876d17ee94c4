"""A round on one shard takes few calls, frees its rows, and is kept if a merge fails."""

import collections
import os

import numpy as np
import pytest

import gradquorum as gq
import gradquorum.ray as gqr
from gradquorum.targets.ray.client.calls import Caller
from tests.support import TIMEOUT, Call, assert_rows, look_into, wait_until
from tests.targets.ray.support import name_of, num_held

pytestmark = [pytest.mark.ray, pytest.mark.slow]

WIDE = 1 << 17
"""The width of a float64 row that Ray would send through its object store."""


@pytest.fixture
def calls(monkeypatch):
    """Return a list that receives the method's name of each call from this process to an actor."""
    made, submit = [], Caller.submit

    def record(self, method, *arguments):
        made.append(name_of(method))
        return submit(self, method, *arguments)

    monkeypatch.setattr(Caller, "submit", record)
    return made


def coordinator_of(acc):
    return acc._client._session.coordinator


@pytest.mark.usefixtures("pooled")
@pytest.mark.parametrize(
    ("num_shards", "expected"),
    [
        (1, {"put": 3, "offer": 3, "control": 1, "take": 1, "merge": 1, "deliver": 1}),
        (2, {"put": 6, "offer": 3, "control": 1, "take": 1, "merge": 2, "deliver": 1}),
    ],
)
def test_round_takes_these_calls(make, calls, num_shards, expected):
    acc = make(num_shards)
    rounds = acc.rounds(3, timeout=TIMEOUT)
    for step in range(2):
        calls.clear()
        for _ in range(3):
            acc.apply_grad(np.arange(100), np.ones((100, 1)), local_step=step)
        assert_rows(next(rounds), range(100), [3] * 100)
    assert collections.Counter(calls) == expected
    assert acc.published_step == 1


@pytest.mark.usefixtures("pooled")
def test_take_shards_returns_the_merged_rows(ray_cluster, make):
    acc = make(1)
    for ids in ([5, 1], [5]):
        acc.apply_grad(ids, np.ones((len(ids), 1)))
    (((ids, rows, counts),),) = ray_cluster.get(gqr.take_shards(acc, 2).parts)
    assert (ids.tolist(), rows.tolist(), counts.tolist()) == ([1, 5], [[1], [2]], [1, 2])


@pytest.mark.usefixtures("pooled")
def test_rows_of_stale_and_refused_offers_are_freed(make):
    acc, closed = make(1), make(1)
    acc.set_global_step(1)
    with pytest.warns(gq.StaleGradientWarning):
        assert not acc.apply_grad([1], [[1.0]], local_step=0)
    client, number = acc._client._session, closed._client._number
    client.close(number, for_all=False)  # The object does not know, so its offer reaches the coordinator.
    with pytest.raises(gq.ClosedError):
        closed.apply_grad([1], [[1.0]], local_step=1)
    wait_until(lambda: num_held(acc) == 0, "the rows to be freed")


def test_rows_of_a_dead_client_are_taken_and_then_freed(ray_cluster, make):
    acc = make(1, (WIDE,))

    @ray_cluster.remote(num_cpus=0, max_retries=0)
    def apply_and_die(acc):
        acc.apply_grad([1], np.ones((1, WIDE)))
        os._exit(1)

    with pytest.raises(ray_cluster.exceptions.WorkerCrashedError):
        ray_cluster.get(apply_and_die.remote(acc))
    wait_until(lambda: look_into(coordinator_of(acc), lambda self: len(self._sessions)) == 1, "the end of its session")
    assert Call(acc.take_grad, 1).result().values.sum() == WIDE  # The main thread could still undo its take.
    wait_until(lambda: num_held(acc) == 0, "the rows to be freed")


@pytest.mark.usefixtures("pooled")
def test_repeated_ids_are_compacted(make):
    acc = make(1, (64,))
    with gqr.Pipeline(acc) as pipeline:
        for _ in range(200):
            pipeline.submit_apply(np.arange(100), np.ones((100, 64)), local_step=None)
    wait_until(lambda: num_held(acc) < 60, "a compaction")
    result = acc.take_grad(200, timeout=TIMEOUT)
    assert (set(result.values.flat), set(result.counts)) == ({200}, {200})


def fail_next_merge(acc):
    def patch(shard):
        def fail(logs):
            del shard._merged
            raise MemoryError

        shard._merged = fail

    look_into(acc._client._session.shards[0], patch)


@pytest.mark.usefixtures("pooled")
def test_failed_merge_keeps_its_round(make):
    acc = make(1)
    acc.apply_grad([1], [[2.0]])
    fail_next_merge(acc)
    with pytest.raises(gq.ResourceExhaustedError, match="nothing is lost"):
        acc.take_grad(1)
    assert_rows(acc.take_grad(1, timeout=TIMEOUT), [1], [2])


# Parameters


@pytest.fixture
def table(pooled):
    """Return a group with a keyed table of wide rows, and its parameters."""
    members = {"emb": gq.SparseSpec("float64", (None, WIDE), "SUM", keyed=True)}
    with gq.AccumulatorGroup(members, target="ray") as group, gq.Parameters(group, gq.optim.SGD(1.0)) as params:
        group.apply({"emb": ([-5], np.ones((1, WIDE)))})
        yield group, params


def check_round_is_kept(group, params, words):
    with pytest.raises(gq.ResourceExhaustedError, match=words):
        params.update(1, timeout=TIMEOUT)
    assert params.step == 0
    assert params.update(1, timeout=TIMEOUT).step == 0
    assert set(params.lookup({"emb": [-5]})["emb"].flat) == {-1}
    wait_until(lambda: num_held(group) == 0, "the rows to be freed")


def test_update_keeps_its_round_if_a_keyed_table_cannot_grow(table):
    def patch(self):
        emb = self._tables._tables["emb"]

        def fail(count):
            del emb.reserve
            raise MemoryError(f"{count} rows")

        emb.reserve = fail

    look_into(table[0]._client._session.shards[0], patch)
    check_round_is_kept(*table, "1 rows")


@pytest.mark.usefixtures("pooled")
@pytest.mark.parametrize("dtype", ["float32", "float64"])
@pytest.mark.parametrize("width", [3, 100_000])
@pytest.mark.parametrize("max_norm", [None, 0.5])
def test_update_is_bitwise_identical_to_one_process(dtype, width, max_norm):
    members = {"emb": gq.SparseSpec(dtype, (4, width)), "bias": gq.DenseSpec(dtype, (2,))}
    rows, results = np.random.default_rng(0).normal(size=(2, width)).astype(members["emb"].dtype), []
    for target in ("local", "ray"):
        with (
            gq.AccumulatorGroup(members, target=target) as group,
            gq.Parameters(group, gq.optim.Adagrad(0.1), max_norm=max_norm) as params,
        ):
            for ids in ([0, 2], [2, 3]):
                group.apply({"emb": (ids, rows), "bias": rows[0, :2]})
            params.update(2, timeout=TIMEOUT)
            results.append([params.export(name).tobytes() for name in members])
    assert results[0] == results[1]


def test_rounds_continue_if_the_coordinator_dies_between_two_takes(ray_cluster, make):
    acc = make(1)
    acc.apply_grad([1], [[1.0]])
    rounds = acc.rounds(1, timeout=TIMEOUT)
    next(rounds)
    keepalive = acc._client._session._keepalive
    ray_cluster.kill(coordinator_of(acc).actor, no_restart=False)
    ray_cluster.wait([keepalive], timeout=TIMEOUT)
    second = Call(next, rounds)
    assert acc.wait_published(1, timeout=TIMEOUT) == 1
    acc.apply_grad([1], [[2.0]], local_step=1)
    assert_rows(second.result(), [1], [2])
