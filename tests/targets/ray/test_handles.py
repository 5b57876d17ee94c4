"""Handles can be passed to tasks and actors, results match the local target, and closing frees everything."""

import pickle
import queue
import threading
import time

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.ray import Pipeline, Target
from gradquorum.targets.ray._compat import is_in_io_thread
from gradquorum.targets.ray.client import session
from tests.support import TIMEOUT, Call, assert_rows, assert_same_bits, look_into, wait_for_waiters, wait_until

pytestmark = [pytest.mark.ray, pytest.mark.slow]


def names(ray):
    from ray.util import list_named_actors

    return [actor["name"] for actor in list_named_actors(all_namespaces=True) if "gradquorum:ray-" in actor["name"]]


def test_handles_in_tasks_and_actors_share_one_accumulator(ray_cluster, make):
    acc = make()

    @ray_cluster.remote(num_cpus=0)
    def offer(acc, worker):
        return acc.apply_grad([worker, 50], [[1.0], [2.0]], worker=worker, sequence=0).status.name

    @ray_cluster.remote(num_cpus=0)
    class Taker:
        def take(self, acc):
            return acc.take_grad(2, timeout=30)

    assert ray_cluster.get([offer.remote(acc, worker) for worker in range(2)]) == ["ACCEPTED"] * 2
    result = ray_cluster.get(Taker.remote().take.remote(acc))
    assert_rows(result, [0, 1, 50], [1, 1, 4])
    assert result.workers == (0, 1)
    assert acc.global_step == 1


class Dropped:
    """A fake session with a dropped handle."""

    usable = True

    def __init__(self, error=None, gate=None):
        self.dropped, self.closed, self._error, self._gate = [], threading.Event(), error, gate

    def release(self):
        self.closed.set()
        if self._gate is not None:
            self._gate.wait(TIMEOUT)
        if self._error is not None:
            raise self._error


@pytest.mark.usefixtures("pooled")
@pytest.mark.parametrize("error", [SystemExit(0), gq.UnavailableError("gone"), gq.ClosedError("closed")], ids=repr)
def test_dropped_handle_is_closed_even_if_closing_an_earlier_one_failed(make, error):
    make()
    first, second = Dropped(error), Dropped()
    for dropped in (first, second):
        session.drop(dropped, 0)
    assert first.closed.wait(TIMEOUT)
    assert second.closed.wait(TIMEOUT)


@pytest.mark.usefixtures("pooled")
def test_name_is_reusable_as_soon_as_its_last_handle_is_dropped(name):
    acc = gq.SparseConditionalAccumulator("float32", (100, 1), name, target="ray")
    acc.apply_grad([1], [[1.0]])
    gate = threading.Event()
    busy = Dropped(gate=gate)
    session.drop(busy, 0)
    assert busy.closed.wait(TIMEOUT)  # The thread that closes dropped handles is now blocked.
    del acc
    with gq.SparseConditionalAccumulator("float64", (100, 1), name, target="ray") as again:
        assert again.num_accumulated() == 0
    gate.set()


@pytest.mark.usefixtures("pooled")
def test_attach_by_name_finds_the_spec_and_another_spec_is_rejected(make, name):
    acc = make()
    assert gq.attach(name, "ray").dtype == acc.dtype
    with pytest.raises(gq.InvalidArgumentError, match="float64"):
        gq.SparseConditionalAccumulator("float32", (100, 1), name, target="ray")


@pytest.mark.usefixtures("pooled")
def test_attach_to_an_unreachable_accumulator_raises_unavailable(make, name, monkeypatch):
    make()

    def fail(self, spec, deadline, options):
        raise session._GoneError("no answer")

    with monkeypatch.context() as patch:
        patch.setattr(session.Session, "open", fail)
        with pytest.raises(gq.UnavailableError, match="is shutting down") as caught:
            gq.attach(name, Target(start_timeout=0))
    assert caught.type is gq.UnavailableError


def test_close_for_all_ends_waiting_takes_and_removes_all_actors(ray_cluster, make, name):
    acc, other = make(), make()
    pickled = pickle.dumps(acc)
    take = Call(other.take_grad, 1)
    wait_for_waiters(acc, 1)
    acc.apply_grad([1], [[1.0]], local_step=-1)
    assert acc.close(for_all=True) == 0
    assert isinstance(take.error(), gq.CancelledError)
    wait_until(lambda: not names(ray_cluster), "the end of all actors")
    with pytest.raises(gq.ClosedError):
        other.num_accumulated()
    with pytest.raises(gq.ClosedError):
        pickle.loads(pickled)
    again = make()
    again.apply_grad([1], [[5.0]])
    assert_rows(again.take_grad(1, timeout=30), [1], [5])


def test_close_of_the_last_handle_removes_all_actors(ray_cluster, make):
    acc = make()
    acc.apply_grad([1], [[1.0]])
    assert acc.close() == 1
    wait_until(lambda: not names(ray_cluster), "the end of all actors")


def test_accumulator_ends_with_its_last_holder_while_a_former_holder_lives(ray_cluster, make):
    @ray_cluster.remote(num_cpus=0)
    class Holder:
        def hold(self, acc):
            self.acc = acc

        def count(self):
            return self.acc.num_accumulated()

    def skip_the_grace_period(coordinator):
        from gradquorum.targets.ray.coordinator import actor

        actor._GRACE_SECONDS = 0.0

    holder, acc = Holder.remote(), make(num_shards=1)
    ray_cluster.get(acc._client._session.coordinator.__ray_call__.remote(skip_the_grace_period))
    holder.hold.remote(acc)
    assert ray_cluster.get(holder.count.remote()) == 0
    acc.close()
    assert ray_cluster.get(holder.count.remote()) == 0
    ray_cluster.kill(holder)
    wait_until(lambda: not names(ray_cluster), "the end of all actors")


@pytest.mark.usefixtures("pooled")
def test_detached_accumulator_outlives_its_last_handle(name):
    acc = gq.SparseConditionalAccumulator("float64", (100, 1), name, target=Target(lifetime="detached"))
    acc.apply_grad([1], [[1.0]])
    assert acc.close() == 0
    again = gq.attach(name, "ray")
    assert_rows(again.take_grad(1, timeout=TIMEOUT), [1], [1])
    again.close(for_all=True)
    with pytest.raises(gq.InvalidArgumentError, match="no open accumulator has that name"):
        gq.attach(name, "ray")


@pytest.mark.usefixtures("ray_cluster")
def test_unrelated_attach_error_is_not_reported_as_a_missing_accumulator(name, monkeypatch):
    monkeypatch.setattr(session, "find_coordinator", {}.__getitem__)
    with pytest.raises(KeyError, match=name):
        gq.attach(name, "ray")


@pytest.mark.usefixtures("pooled")
def test_shards_free_delivered_rejected_and_discarded_gradients(ray_cluster, make, actors):
    acc = make()
    _, shards = actors(acc)

    def held():
        return sum([look_into(shard, lambda self: len(self._held)) for shard in shards])

    acc.apply_grad([1, 2, 3], [[1.0]] * 3, worker=1, sequence=0)
    assert held() > 0
    acc.apply_grad([1, 2, 3], [[1.0]] * 3, worker=1, sequence=0)  # This is a duplicate.
    acc.take_grad(1)
    acc.apply_grad([1, 2, 3], [[1.0]] * 3, local_step=-1, worker=1, sequence=1)  # This is stale.
    acc.apply_grad([1], [[1.0]], local_step=None)
    assert acc.discard() == 1
    acc.apply_grad([], np.zeros((0, 1)), local_step=None)
    acc.take_grad(1)
    acc.num_accumulated()  # Until this call, the last take could be given back.
    wait_until(lambda: (acc.num_undelivered, held()) == (0, 0), "empty shards")


@pytest.mark.usefixtures("pooled")
def test_repeated_ids_are_compacted_on_the_shards(ray_cluster, make, actors):
    acc = make(row=(64,))
    _, shards = actors(acc)
    rows = np.ones((100, 64))
    with Pipeline(acc) as pipeline:
        for _ in range(200):  # Without compaction, each shard would hold a part of all 200 gradients of 50 kB.
            pipeline.submit_apply(np.arange(100), rows, local_step=None)
    wait_until(lambda: max([look_into(shard, lambda self: len(self._held)) for shard in shards]) < 60, "merged logs")
    result = acc.take_grad(200, timeout=TIMEOUT)
    np.testing.assert_array_equal(result.values, 200 * rows)


def gradients(rng):
    """Yield worker, sequence, ids and values. Ids repeat, and the sums depend on the order of addition."""
    for sequence in range(3):
        for worker in range(5):
            ids = rng.integers(0, 60, 40)
            yield worker, sequence, ids, rng.normal(0, 10.0 ** rng.integers(-6, 6), (40, 3)).astype(np.float32)


@pytest.mark.usefixtures("pooled")
@pytest.mark.parametrize("dtype", ["float32", "float16"])
def test_order_by_worker_is_bitwise_identical_on_any_number_of_shards(ray_cluster, name, dtype):
    options = {"order": "worker", "reduction_type": "MEAN_BY_WEIGHT"}
    results = []
    for num_shards in (0, 1, 2, 4):
        rng = np.random.default_rng(7)
        offers = list(gradients(rng))
        np.random.default_rng(num_shards).shuffle(offers)
        target = Target(num_shards) if num_shards else "local"
        with gq.SparseConditionalAccumulator(dtype, (60, 3), f"{name}-{num_shards}", target=target, **options) as acc:
            for worker, sequence, ids, values in offers:
                weight = 1.0 + worker
                acc.apply_grad(ids, values.astype(dtype), worker=worker, sequence=sequence, weight=weight)
            results.append(acc.take_grad(len(offers)))
    for result in results[1:]:
        np.testing.assert_array_equal(result.indices, results[0].indices)
        np.testing.assert_array_equal(result.counts, results[0].counts)
        assert_same_bits(result.values, results[0].values)


@pytest.mark.usefixtures("pooled")
def test_bounds_put_ranges_of_ids_on_shards(ray_cluster, name, actors):
    target = Target(3, bounds=[10, 50])
    acc = gq.SparseConditionalAccumulator("float32", (100, 1), name, target=target)
    _, shards = actors(acc)
    acc.apply_grad([5, 9, 70], [[1.0], [2.0], [3.0]])
    assert [look_into(shard, lambda self: len(self._held)) for shard in shards] == [1, 0, 1]
    assert_rows(acc.take_grad(1), [5, 9, 70], [1, 2, 3])


@pytest.mark.parametrize(
    "arguments",
    [
        {"num_shards": 0},
        {"lifetime": "long"},
        {"durability": "disk"},
        {"resources": 3},
        {"start_timeout": -1},
        {"start_timeout": "long"},
        {"num_shards": 2, "bounds": []},
    ],
)
def test_target_rejects_invalid_arguments(arguments):
    with pytest.raises(gq.InvalidArgumentError):
        Target(**arguments)


def test_sessions_of_closed_accumulators_are_evicted(ray_cluster):
    for _ in range(2):
        acc = gq.SparseConditionalAccumulator("float32", target="ray")
        acc.close()
    before = session._sessions[acc._client.shared_name]
    wait_until(lambda: not before.usable, "the end of the round")
    gq.SparseConditionalAccumulator("float32", target="ray").close()
    assert before not in session._sessions.values()


@pytest.mark.linux
@pytest.mark.usefixtures("pooled")
def test_close_in_the_io_thread_of_ray_does_not_hang(make, tmp_path):
    acc, gate, closed = make(), tmp_path / "gate", queue.SimpleQueue()

    def wait_for_gate(_):
        while not gate.exists():
            time.sleep(0.01)

    def close(_):
        # If the thread is not recognized, a close would hang all later tests.
        closed.put(acc.close() if is_in_io_thread() else "not recognized")

    waiting = Call(acc.take_grad, 1, timeout=TIMEOUT)
    wait_for_waiters(acc, 1)
    reply = acc._client._session.shards[0].__ray_call__.remote(wait_for_gate)
    reply.future().add_done_callback(close)
    gate.touch()
    assert closed.get(timeout=TIMEOUT) == 0
    assert isinstance(waiting.error(), gq.CancelledError)
    wait_until(lambda: all(thread.name != "gradquorum-finalizer" for thread in threading.enumerate()))
