"""A stopped shard hangs no call and loses nothing. A busy shard makes no call fail."""

import contextlib
import functools
import math

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.ray import Pipeline, Target
from gradquorum.targets.ray.client import reader, take
from tests.support import TIMEOUT, look_into, wait_until
from tests.targets.ray import paths
from tests.targets.ray.support import num_held, stopped

pytestmark = [pytest.mark.ray, pytest.mark.slow, pytest.mark.usefixtures("path")]

IDS = np.arange(8)
ONES = {"emb": (IDS, np.ones((8, 1)))}


@pytest.fixture(params=["direct", "through Ray"])
def path(request):
    with paths.only(direct=request.param == "direct"):
        yield


@pytest.fixture
def group(request, path, pooled, name):
    def connect(shards, never=math.inf):
        """Connect now and never again, because `connect_at_once` would block on a stopped shard."""
        for shard in shards:
            for _ in range(2):
                shard.pool._connect()
            shard.pool._connect_at = never

    members = {"emb": gq.SparseSpec("float64", (8, 1), "SUM")}
    with gq.AccumulatorGroup(members, name, target=Target(2), **getattr(request, "param", {})) as group:
        session = group._client._session
        connect(session.shards)
        look_into(session.coordinator, lambda self: connect(self.recovery.actors))
        yield group


@pytest.fixture
def params(group):
    with gq.Parameters(group, gq.optim.SGD(1.0)) as params:
        yield params


@pytest.fixture
def fails(group, impatient, run_thread):
    """Return a function that stops shard 1, and returns a call's error. `at` delays the stop until a method runs."""

    def fails(call, at=None):
        with contextlib.ExitStack() as stack, impatient() as patch:
            stop = functools.partial(stack.enter_context, stopped(group._client._session.shards[1]))
            if at is None:
                stop()
            else:
                method = getattr(*at)
                patch.setattr(*at, lambda *arguments, **options: (stop(), method(*arguments, **options))[1])
            with pytest.raises(gq.UnavailableError, match=r"shard 1 of 'ray-\d+' has not answered for 1 s") as caught:
                run_thread(call).result()
        return caught.value

    return fails


def taken(group):
    return group.take(1, timeout=TIMEOUT)["emb"].values.ravel().tolist()


def rows_of(params):
    return params.lookup({"emb": IDS})["emb"].ravel().tolist()


def test_apply_raises_and_its_gradient_does_not_count(group, fails):
    assert fails(lambda: group.apply(ONES, timeout=0.1)).outcome_known
    wait_until(lambda: num_held(group) == 0)
    group.apply(ONES)
    assert taken(group) == [1] * 8


def test_pipelined_apply_raises_after_one_wait(group, fails, monkeypatch):
    monkeypatch.setattr(group._client._sender, "call_with_retry", lambda *_: pytest.fail("it would wait again"))
    with Pipeline(group, 8) as pipeline:
        assert fails(lambda: pipeline.submit_apply(ONES, worker=0, sequence=0).result()).outcome_known
    assert group.num_accumulated() == 0
    wait_until(lambda: num_held(group) == 0)


def test_apply_that_waits_for_the_next_step_raises_and_its_retry_counts_once(group, fails):
    worker = group.worker(0)
    assert not fails(lambda: worker.apply(ONES, wait=True), at=(group._client._sender, "_offer")).outcome_known
    worker.apply(ONES)
    assert taken(group) == [1] * 8


@pytest.mark.parametrize(
    ("call", "step"),
    [
        (lambda group: group.take(1, timeout=0.1), "_merge"),
        (lambda group: group.take(1, timeout=0.1), "_deliver"),
        (lambda group: group.submit_take(1).result(), "_deliver"),
        (lambda group: group._client.take_shards(1, 0.1), "_deliver"),
    ],
    ids=["merge", "delivery", "delivery to a future", "delivery of shards"],
)
def test_take_raises_and_keeps_its_round(group, fails, call, step):
    group.apply(ONES)
    fails(lambda: call(group), at=(take.Taker, step))
    assert taken(group) == [1] * 8
    assert (group.num_accumulated(), group.num_undelivered) == (0, 0)


@pytest.mark.parametrize("group", [{"expected_workers": 1, "max_per_worker": 1}], indirect=True, ids=["one worker"])
def test_run_raises_and_training_goes_on(group, params, fails):
    sync = gq.SyncReplicas(group, 1, num_workers=1, update=params)
    group.apply(ONES, local_step=0, worker=0)
    fails(lambda: sync.run(1, timeout=0.1))
    wait_until(lambda: rows_of(params) == [-1] * 8)
    group.apply(ONES, local_step=1, worker=0)
    assert sync.run(1, timeout=TIMEOUT) == 1
    assert (params.step, rows_of(params)) == (2, [-2] * 8)


@pytest.mark.parametrize("timeout", [None, 3600.0])
def test_lookup_raises(params, fails, timeout):
    fails(lambda: params.lookup({"emb": IDS}, timeout=timeout))
    assert rows_of(params) == [0] * 8


def test_lookup_with_a_short_timeout_names_the_shard(group, params, monkeypatch):
    monkeypatch.setattr(reader, "_ANSWER_SECONDS", 1.0)
    with stopped(group._client._session.shards[1]), pytest.raises(gq.DeadlineExceededError, match="shard 1 of"):
        params.lookup({"emb": IDS}, timeout=0.1)


@pytest.mark.parametrize("is_paused", [False, True])
def test_save_raises_after_one_wait_and_updates_resume(group, params, fails, tmp_path, is_paused):
    error = fails(lambda: params.save(tmp_path), at=(params._store, "_write") if is_paused else None)
    assert error.__context__ is None
    group.apply(ONES)
    params.update(1, timeout=TIMEOUT)
    params.save(tmp_path)
    params.load(tmp_path)
    assert rows_of(params) == [-1] * 8


def test_call_that_needs_no_shard_keeps_its_own_timeout(group, impatient):
    with stopped(group._client._session.shards[1]), impatient(), pytest.raises(gq.DeadlineExceededError):
        group.take(1, timeout=0.5)


def test_update_that_blocks_a_shard_for_long_succeeds(ray_cluster, name, impatient):
    def slow_down(shard):
        update = shard._tables.update
        shard._tables.update = lambda *arguments: (__import__("time").sleep(3), update(*arguments))

    members = {"emb": gq.SparseSpec("float64", (8, 1), "SUM")}
    with (
        gq.AccumulatorGroup(members, name, target=Target(1)) as group,
        gq.Parameters(group, gq.optim.SGD(1.0)) as params,
    ):
        look_into(group._client._session.shards[0], slow_down)
        group.apply(ONES)
        with impatient():
            params.update(1, timeout=0.1)
        assert rows_of(params) == [-1] * 8
