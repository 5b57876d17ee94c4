"""No result depends on the order in which calls on different connections, or through Ray, arrive."""

import threading
import time

import pytest

import gradquorum as gq
from gradquorum.ray import Pipeline, Target
from gradquorum.targets.ray.coordinator import actor
from gradquorum.targets.ray.direct.handle import _Pool
from gradquorum.targets.ray.direct.listener import Listener
from tests.support import TIMEOUT, look_into, num_waiting, wait_until
from tests.targets.ray.direct.cluster import IDS, ONES, connect, counting, num_held, step_until
from tests.targets.ray.direct.relay import REQUEST

pytestmark = pytest.mark.ray


def delay(pipe):
    """Let later calls overtake a request."""
    time.sleep(0.2)


@pytest.mark.parametrize("for_all", [False, True])
def test_close_that_overtakes_the_wait_of_a_take_ends_that_take(relays, for_all):
    acc = counting()
    between = relays(acc)
    connect(acc)
    ended = threading.Event()
    reached = between.coordinator.halfway("await_take", REQUEST, lambda pipe: ended.wait(TIMEOUT))
    future = acc.submit_take(1)
    future.add_done_callback(lambda _: ended.set())
    assert reached.wait(TIMEOUT)
    acc.close(for_all=for_all)
    assert isinstance(future.exception(TIMEOUT), gq.CancelledError)


def test_closed_coordinator_stays_until_a_slow_caller_has_fetched_its_error(ray_cluster, run_thread, monkeypatch):
    def slow(self, method, *arguments):
        if method is Listener.finish:
            time.sleep(5 * actor._END_SECONDS)
        return ask_ray(self, method, *arguments)

    acc, ask_ray = counting(), _Pool.ask_ray
    connect(acc)
    monkeypatch.setattr(_Pool, "ask_ray", slow)
    take = run_thread(acc.take_grad, 1)
    wait_until(lambda: num_waiting(acc) == 1)
    acc.close(for_all=True)
    with pytest.raises(gq.CancelledError):
        take.result()


def test_kept_error_of_a_refused_gradient_does_not_keep_its_rows(ray_cluster):
    with gq.SparseConditionalAccumulator("float64", target="ray", on_nonfinite="raise") as acc:
        connect(acc)
        with pytest.raises(gq.InvalidArgumentError):
            acc.apply_grad(IDS, ONES * float("nan"))
        wait_until(lambda: num_held(acc) == 0, "the rows to be freed")


def test_shard_remembers_that_an_update_was_skipped(ray_cluster):
    group = gq.AccumulatorGroup({"emb": gq.SparseSpec("float64", (16, 2))}, target="ray")
    with group, gq.Parameters(group, gq.optim.SGD(1.0), max_norm=1.0) as params:
        connect(group)
        for _ in range(20):
            group.apply({"emb": (IDS, ONES * float("nan"))}, local_step=None)
            with pytest.raises(gq.GradQuorumError):
                params.update(1)
        (shard,) = group._client._session.shards
        assert look_into(shard, lambda self: self._tables.status.last_update[1]).is_skipped


def test_cancel_that_overtakes_the_wait_of_a_take_loses_no_round(relays):
    with counting() as acc:
        between = relays(acc)
        connect(acc)
        reached = between.coordinator.halfway("await_take", REQUEST, delay)
        future = acc.submit_take(1)
        assert reached.wait(TIMEOUT)
        assert future.cancel()
        acc.apply_grad(IDS, ONES, local_step=None)
        time.sleep(0.3)
        assert acc.take_grad(1, timeout=10).values.tolist() == ONES.tolist()


def test_calls_that_overtake_a_shards_update_neither_free_its_rows_nor_read_old_ones(relays, run_thread):
    def work(index):
        with sync.worker(index) as worker:
            for step in worker:
                found = params.lookup({"emb": IDS})
                assert (found["emb"] <= -step).all()
                worker.apply({"emb": (IDS, ONES)})

    members = {"emb": gq.SparseSpec("float64", (16, 2), "MEAN")}
    with gq.AccumulatorGroup(members, target=Target(2), expected_workers=3, max_per_worker=1) as group:
        between = relays(group)
        with gq.Parameters(group, gq.optim.SGD(1.0)) as params:
            # The third worker's gradients are stale, so the coordinator frees rows at any time.
            with gq.SyncReplicas(group, 2, num_workers=3, update=params) as sync:
                workers = [run_thread(work, index) for index in range(3)]
                for method in ["update", "free", "put", "lookup"] * 2:
                    step_until(between.shards[0].halfway(method, REQUEST, delay), lambda: sync.run(1, timeout=TIMEOUT))
                    sync.run(3, timeout=TIMEOUT)
            for worker in workers:
                worker.result()
            assert (params.export("emb") == -params.step).all()


@pytest.mark.parametrize("with_sequences", [False, True])
def test_pipelines_offers_that_overtake_each_other_all_count_once(relays, with_sequences):
    with counting() as acc:
        between = relays(acc)
        with Pipeline(acc) as pipeline:
            for first in range(0, 24, 8):
                connect(acc)
                reached, futures = between.coordinator.halfway("offer", REQUEST, delay), []
                for i in range(first, first + 8):
                    options = {"worker": 0, "sequence": i} if with_sequences else {}
                    futures.append(pipeline.submit_apply(IDS, 2**i * ONES, local_step=None, **options))
                    assert reached.wait(TIMEOUT)
                assert sorted(future.result(TIMEOUT).num_accumulated for future in futures) == list(range(1, 9))
                assert (acc.take_grad(8).values == 255 << first).all()
        wait_until(lambda: not acc.num_accumulated() and num_held(acc) <= 8, "the freeing of all but the last round")
