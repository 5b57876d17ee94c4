"""Ray-specific behavior of `Parameters`: sharding, chiefs that attach and leave, and actor failures."""

import collections
import gc
import itertools
import shutil
import signal
from pathlib import Path

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.optim import SGD, Adagrad, SparseAdam
from gradquorum.ray import Target
from gradquorum.targets.ray.client import calls, reader
from gradquorum.targets.ray.cluster import find_actor
from gradquorum.targets.ray.coordinator.binding import Binding
from gradquorum.targets.ray.protocol.parameters import TableStatus, Version
from tests.sending import received
from tests.support import TIMEOUT, look_into, wait_for_waiters, wait_until
from tests.tables import test_checkpoints, test_keyed_checkpoints, training
from tests.targets.ray.support import name_of

pytestmark = pytest.mark.ray

MEMBERS = {"emb": gq.SparseSpec("float64", (6, 1), "MEAN_BY_COUNT"), "bias": gq.DenseSpec("float64", (1,))}
ONES = {"emb": (range(6), np.ones((6, 1))), "bias": [1.0]}
GOLDEN = Path(test_checkpoints.__file__).parent / "golden" / "format-1-shards"
"""Written once by ``test_checkpoints.trained(3, target=Target(2)).save(GOLDEN)``, and never changed."""


def train(target, run_thread, num_steps, *, dtype="float32", load=None, save=None, **options):
    """Train with three workers, and return the tables."""
    group = gq.AccumulatorGroup(
        training.members(dtype), target=target, expected_workers=3, max_per_worker=1, order="worker"
    )
    optimizers = {"user": SparseAdam(0.05), "item": gq.optim.RowWiseAdagrad(0.1), "bias": Adagrad(0.1)}
    with gq.Parameters(group, optimizers, init=gq.init.Normal(0, 0.3), **options) as params:
        if load is not None:
            params.load(load)
        with gq.SyncReplicas(group, 3, num_workers=3, update=params) as sync:
            workers = [run_thread(training.work, sync, params, index) for index in range(3)]
            sync.run(num_steps, timeout=TIMEOUT)
        assert [worker.result() for worker in workers] == [None] * 3
        if save is not None:
            params.save(save)
        return np.concatenate([params.export(name).ravel() for name in optimizers])


@pytest.mark.one_case
@pytest.mark.usefixtures("pooled")
@pytest.mark.parametrize(
    "shards",
    [*(pytest.param(Target(count), marks=pytest.mark.soak) for count in (1, 2)), Target(4), Target(2, bounds=[11])],
    ids=["1", "2", "4", "range"],
)
def test_result_is_bitwise_identical_on_all_targets_and_across_saves(server, run_thread, tmp_path, shards):
    expected = train("local", run_thread, 12).tobytes()
    assert train(server.address, run_thread, 12).tobytes() == expected
    assert train(shards, run_thread, 12).tobytes() == expected
    train(server.address, run_thread, 3, save=tmp_path)
    train(shards, run_thread, 3, load=tmp_path, save=tmp_path, seed=1)
    train(Target(2), run_thread, 3, load=tmp_path, save=tmp_path, seed=2)
    assert train("local", run_thread, 3, load=tmp_path, seed=3).tobytes() == expected


@pytest.mark.usefixtures("pooled")
def test_max_norm_uses_the_norm_over_all_shards(run_thread):
    expected = train("local", run_thread, 8, dtype="float64", max_norm=0.05)
    assert np.abs(expected - train("local", run_thread, 8, dtype="float64")).max() > 1e-3
    got = train(Target(4), run_thread, 8, dtype="float64", max_norm=0.05)
    np.testing.assert_allclose(got, expected, rtol=0, atol=1e-12)


@pytest.mark.usefixtures("pooled")
@pytest.mark.parametrize("target", ["local", Target(2), Target(3)], ids=["local", "2", "3"])
def test_format_1_checkpoint_written_by_shards_loads(target):
    with test_checkpoints.trained(0, target=target, seed=9) as params, params._group:
        params.load(GOLDEN)
        assert test_checkpoints.future_of(params) == test_checkpoints.future_of(test_checkpoints.trained(3))


@pytest.mark.usefixtures("pooled")
@pytest.mark.parametrize("num_shards", [1, 2, 3])
def test_format_2_checkpoint_loads_on_any_number_of_shards(num_shards):
    test_keyed_checkpoints.check_golden(target=Target(num_shards))


@pytest.mark.usefixtures("pooled")
def test_keyed_member_rejects_bounds():
    members = {"emb": gq.SparseSpec("float32", (None, 2), keyed=True)}
    with (
        gq.AccumulatorGroup(members, target=Target(2, bounds=[5])) as group,
        pytest.raises(gq.InvalidArgumentError, match="use a Target without bounds="),
    ):
        gq.Parameters(group, SGD())


@pytest.fixture
def group(pooled):
    with gq.AccumulatorGroup(MEMBERS, target=Target(2), expected_workers=1, max_per_worker=1) as group:
        yield group


def step(params, times=1):
    for _ in range(times):
        assert params._group.apply(ONES, params.step, worker=0)
        params.update(1, timeout=TIMEOUT)


def test_whole_tables_are_transferred_in_chunks(group, monkeypatch):
    monkeypatch.setattr(reader, "_PIECE_BYTES", 32)
    with gq.Parameters(group, SGD(), init={"emb": np.arange(6.0)[:, None]}) as params:
        params.assign("emb", [5, 1, 2, 5, 0], [[-1.0], [-2.0], [-3.0], [-4.0], [-5.0]])
        assert params.export("emb").ravel().tolist() == [-5, -2, -3, 3, 4, -4]


def test_training_step_makes_only_the_expected_actor_calls(group, monkeypatch):
    made, submit = collections.Counter(), calls.Caller.submit

    def counting(self, method, *arguments):
        made[name_of(method)] += 1
        return submit(self, method, *arguments)

    with gq.Parameters(group, SGD()) as params, gq.SyncReplicas(group, 1, num_workers=1, update=params) as sync:
        worker = sync.worker(0)
        worker.begin()
        monkeypatch.setattr(calls.Caller, "submit", counting)
        params.lookup({"emb": [0, 1, 2, 3, 3], "bias": None})
        worker.apply(ONES)
        params.update(1)
        assert worker.begin() == 1
        assert made == {"lookup": 2, "put": 2, "offer": 1, "update": 1, "wait_published": 1}
        assert [look_into(shard, lambda self: len(self._held)) for shard in group._client._session.shards] == [0, 0]


def test_one_large_gradient_leaves_the_coordinator_idle(pooled):
    with gq.SparseConditionalAccumulator("float32", (None, 64), target="ray") as acc:
        coordinator = acc._client._session.coordinator
        look_into(
            coordinator, lambda self: setattr(self._threads, "submit", lambda *call: setattr(self, "was_busy", 1))
        )
        acc.apply_grad(np.arange(8192), np.ones((8192, 64), np.float32))
        assert not look_into(coordinator, lambda self: vars(self).pop("was_busy", None))


def test_interrupted_update_completes_and_close_saves_it(group, tmp_path, monkeypatch):
    def get_and_interrupt(*arguments, get=calls.Caller.get):
        monkeypatch.undo()
        get(*arguments)
        raise KeyboardInterrupt

    with gq.Parameters(group, SGD(1.0), checkpoint=tmp_path) as params:
        params.save(tmp_path)
        group.apply(ONES, worker=0)
        monkeypatch.setattr(calls.Caller, "get", get_and_interrupt)
        with pytest.raises(KeyboardInterrupt):
            params.update(1)
        assert (params.step, group.published_step, group.num_undelivered) == (1, 1, 0)
    saved = gq.Parameters(gq.AccumulatorGroup(MEMBERS), SGD(), checkpoint=tmp_path)
    assert (saved.step, saved.export("emb").tolist()) == (1, [[-1]] * 6)


def test_second_parameters_attach_and_the_tables_last_until_both_have_closed(group):
    first = gq.Parameters(group, SGD(1.0))
    step(first)
    with pytest.raises(gq.InvalidArgumentError, match="emb: expected SGD, as in this group's existing Parameters"):
        gq.Parameters(group, Adagrad())
    second, handle = gq.Parameters(group, SGD(2.0), init=gq.init.Uniform(5, 6)), received(first)
    first.close()
    step(second)
    assert (handle.step, handle.export("emb").tolist()) == (2, [[-3]] * 6)
    second.close()
    with pytest.raises(gq.ClosedError, match="closed by the process that created them"):
        handle.lookup({"emb": [0]})
    with gq.Parameters(group, Adagrad()) as third:
        assert (third.step, third.export("emb").tolist()) == (2, [[0]] * 6)


def test_every_process_may_construct_parameters_and_reads_the_same_tables(ray_cluster, name):
    def construct_and_read(group):
        with gq.Parameters(group, SGD(1.0)) as params:
            return params.export("bias").tolist()

    with gq.AccumulatorGroup(MEMBERS, name, target="ray") as group, gq.Parameters(group, SGD(1.0)) as params:
        for expected in -1, -2:
            step(params)
            assert ray_cluster.get(ray_cluster.remote(construct_and_read).remote(group), timeout=TIMEOUT) == [expected]


def test_multiprocessing_sends_parameters_on_ray_beside_those_on_a_server(group):
    with gq.Server() as server, gq.Parameters(server.group(MEMBERS), SGD()), gq.Parameters(group, SGD(1.0)) as params:
        step(params)
        assert received(params).export("bias").tolist() == [-1]


def test_tables_survive_when_their_creator_is_garbage_collected(group):
    step(gq.Parameters(group, SGD(1.0)))
    gc.collect()
    with gq.Parameters(group, SGD()) as params:
        assert params.export("bias").tolist() == [-1]


def test_attached_chief_keeps_saving_to_the_same_folder(group, tmp_path):
    first = gq.Parameters(group, SGD(1.0), checkpoint=tmp_path, checkpoint_every=2)
    step(first, 3)
    del first
    gc.collect()
    gq.Parameters(group, SGD(1.0), checkpoint=tmp_path).close()
    assert gq.Parameters(gq.AccumulatorGroup(MEMBERS), SGD(), checkpoint=tmp_path).step == 3


def test_chunked_lookup_restarts_after_a_load(group, tmp_path, monkeypatch):
    def fetch(*arguments, calls=itertools.count(), real=reader.ShardReader._fetch):  # noqa: B008
        if next(calls) == 2:
            params.load(tmp_path)
        return real(*arguments)

    with gq.Parameters(group, SGD(1.0)) as params:
        params.save(tmp_path)
        step(params)
        monkeypatch.setattr(reader, "_PIECE_BYTES", 32)
        monkeypatch.setattr(reader.ShardReader, "_fetch", fetch)
        rows = params.lookup({"emb": None})
        assert (rows.step, rows["emb"].tolist()) == (0, [[0]] * 6)


def test_save_during_concurrent_updates_is_a_consistent_snapshot(group, run_thread, tmp_path):
    with gq.Parameters(group, SGD(1.0)) as params:
        steps = run_thread(step, params, 40)
        for number in range(5):
            params.save(tmp_path / str(number))
        steps.result()
    for number in range(5):
        saved = gq.Parameters(gq.AccumulatorGroup(MEMBERS), SGD(), checkpoint=tmp_path / str(number))
        assert {*saved.export("emb").ravel(), *saved.export("bias")} == {-saved.step}


def test_damaged_checkpoint_is_rejected_before_any_shard_loads(group, tmp_path):
    with gq.Parameters(group, SGD(1.0)) as params:
        params.save(tmp_path)
        step(params)
        file = max(tmp_path.glob("rows-*"))
        file.write_bytes(file.read_bytes()[:-1] + b"\1")
        with pytest.raises(gq.InvalidArgumentError, match=file.name):
            params.load(tmp_path)
        step(params)
        assert (params.step, params.export("emb").tolist()) == (2, [[-2]] * 6)


def test_save_to_an_unshared_folder_raises_and_keeps_the_old_checkpoint(group, tmp_path, monkeypatch):
    ours, theirs = tmp_path / "ours", tmp_path / "theirs"
    with gq.Parameters(group, SGD()) as params:
        params.save(ours)
        before, write = test_checkpoints.files_in(ours), params._store._shard_calls.ask
        shutil.copytree(ours, theirs)
        monkeypatch.setattr(params._store._shard_calls, "ask", lambda method, *_: write(method, str(theirs)))
        with pytest.raises(OSError, match="must be shared by the chief and all shards"):
            params.save(ours)
        monkeypatch.undo()
    assert test_checkpoints.files_in(ours) == before


def test_autosave_raises_if_the_shards_cannot_reach_the_folder(group, tmp_path, monkeypatch):
    with gq.Parameters(group, SGD(), checkpoint=tmp_path, checkpoint_every=5) as params, monkeypatch.context() as patch:
        ask = params._store._shard_calls.ask
        patch.setattr(params._store._shard_calls, "ask", lambda method, *_: ask(method, str(tmp_path / "absent")))
        with pytest.raises(OSError, match="all nodes must reach the folder"):
            step(params)


def lose_tables(group):
    """Make the next update fail partway on one shard."""

    def fail_once(shard):
        def fail(*arguments):
            del shard._tables._allocated()["emb"].update
            raise MemoryError

        shard._tables._allocated()["emb"].update = fail

    look_into(group._client._session.shards[1], fail_once)


def test_rollback_never_loads_the_checkpoint_of_another_run(group, tmp_path):
    with gq.Parameters(group, SGD(1.0), checkpoint=tmp_path, checkpoint_every=1) as params:
        step(params)
        gq.Parameters(gq.AccumulatorGroup(MEMBERS), SGD(), init={"bias": [9.0]}).save(tmp_path)
        lose_tables(group)
        for call in (lambda: step(params), lambda: params.export("bias")):
            with pytest.raises(gq.UnavailableError, match=r"no longer has this training run's checkpoint.* of step 0"):
                call()
        params.load(tmp_path)
        assert params.export("bias").tolist() == [9]


def test_rollback_restores_extra_even_if_it_changed_before_the_report(group, tmp_path):
    with gq.Parameters(group, SGD(1.0), checkpoint=tmp_path) as params:
        params.extra["steps"] = 0
        step(params)
        look_into(group._client._session.shards[1], lambda shard: shard._tables._set(version=None))
        assert params.lookup({"emb": None}, timeout=TIMEOUT).step == 0  # A lookup rolls back without a report.
        params.extra["steps"] += 1
        with pytest.raises(gq.UnavailableError, match="checkpoint of step 0"):
            step(params)
        assert params.extra == {"steps": 0}


def test_chief_that_finds_live_tables_gets_the_extra_of_the_last_checkpoint(group, tmp_path, caplog, monkeypatch):
    with gq.Parameters(group, SGD(1.0), checkpoint=tmp_path) as first:
        first.extra["steps"] = 0
        step(first)
        first.extra["steps"] += 1
        monkeypatch.setattr("gradquorum.api.autosave._open", set())  # A chief in another process cannot save `first`.
        second = gq.Parameters(group, SGD(1.0), checkpoint=tmp_path)
        assert (second.step, second.extra) == (1, {"steps": 0})
        second.close()
        next(tmp_path.glob("rest-*")).unlink()
        with gq.Parameters(group, SGD(1.0), checkpoint=tmp_path) as third:
            assert (third.step, third.extra) == (1, {})
        assert "extra starts empty" in caplog.text


def test_failed_shard_update_rolls_back_and_lookups_still_work(group, tmp_path):
    with gq.Parameters(group, SGD(1.0), checkpoint=tmp_path) as params:
        step(params)
        lose_tables(group)
        with pytest.raises(gq.UnavailableError, match="checkpoint of step 0"):
            step(params)
        assert group.published_step == 0
        assert params.lookup({"emb": range(6)}, timeout=TIMEOUT)["emb"].tolist() == [[0]] * 6


def test_waiting_update_raises_if_its_parameters_are_closed(group, run_thread, tmp_path):
    params = gq.Parameters(group, SGD(), checkpoint=tmp_path, checkpoint_every=100)
    step(params)
    update = run_thread(params.update, 1)
    wait_for_waiters(group, 1)
    params.close()
    group.apply(ONES, 1, worker=0)
    assert isinstance(update.error(), gq.ClosedError)
    assert (group.published_step, group.num_undelivered) == (1, 1)


def test_signal_handler_can_save_during_an_export(group, tmp_path, monkeypatch):
    def lookup_and_signal(*arguments):
        monkeypatch.undo()
        signal.raise_signal(signal.SIGUSR1)
        return reader.ShardReader.lookup(*arguments)

    with gq.Parameters(group, SGD()) as params:
        before = signal.signal(signal.SIGUSR1, lambda *_: params.save(tmp_path))
        try:
            monkeypatch.setattr(reader.ShardReader, "lookup", lookup_and_signal)
            params.export("emb")
        finally:
            signal.signal(signal.SIGUSR1, before)
    assert (tmp_path / "manifest.safetensors").exists()


@pytest.mark.parametrize("restarted", [0, 1])
def test_lost_parameters_stay_lost_when_another_shard_restarts(restarted):
    binding, statuses = Binding(), [TableStatus(is_bound=True, is_recoverable=True)] * 2
    statuses[restarted] = TableStatus()
    binding.learn(statuses)
    assert binding.is_lost and binding.status.is_recoverable


def test_update_is_not_reported_as_done_if_all_shards_died():
    binding = Binding()
    binding.learn([TableStatus(is_bound=True, version=Version(b"", 1, True), last_update=((b"", 0), None))])
    binding.learn([TableStatus()])
    assert binding.is_lost and binding.status.last_update is None


# Tests that start their own actors


def have_ended(names):
    return all(find_actor(name) is None for name in names)


def test_shards_outlive_their_group_until_the_parameters_are_closed(ray_cluster, name, tmp_path):
    group = gq.AccumulatorGroup(MEMBERS, name, target="ray")
    params = gq.Parameters(group, SGD(1.0))
    handle, shards = received(params), params._store._placement.shard_names
    step(params)
    group.close(for_all=True)
    with gq.AccumulatorGroup({"emb": gq.SparseSpec("float32", (2**40, 64))}, name, target="ray") as again:
        with pytest.raises(gq.ResourceExhaustedError, match="more machines") as caught:
            gq.Parameters(again, Adagrad())
        assert caught.value.needed_bytes == 2 * 2**40 * 64 * 4
    params.save(tmp_path)
    assert params.export("emb").tolist() == handle.export("emb").tolist() == [[-1]] * 6
    params.close()
    wait_until(lambda: have_ended(shards))
    with pytest.raises(gq.ClosedError, match="have been closed"):
        handle.lookup({})
    ours = f"gradquorum:{name}"
    wait_until(lambda: not [one for one in ray_cluster.util.list_named_actors(True) if one["name"].startswith(ours)])


def test_dead_shard_causes_a_rollback_or_every_call_raises_without_a_checkpoint(
    ray_cluster, name, actors, run_thread, tmp_path
):
    group = gq.AccumulatorGroup(MEMBERS, name, target=Target(2))
    coordinator, shards = actors(group)
    with gq.Parameters(group, SGD(1.0), checkpoint=tmp_path, checkpoint_every=2) as params:
        handle = received(params)
        step(params, 3)
        ray_cluster.kill(coordinator, no_restart=False)
        wait_until(lambda: group._client._session.reason)
        assert (group.global_step, group.published_step, params.export("emb").tolist()) == (3, 3, [[-3]] * 6)

        update = run_thread(params.update, 1)
        ray_cluster.kill(shards[1], no_restart=False)
        with pytest.raises(gq.UnavailableError, match="rolled back to the checkpoint of step 2") as caught:
            update.result()
        assert (caught.value.step, params.step, group.global_step, group.published_step) == (2, 2, 2, 2)
        assert handle.export("emb").tolist() == [[-2]] * 6
        step(params)
        assert handle.export("emb").tolist() == [[-3]] * 6

    with gq.Parameters(group, SGD(1.0)) as params:
        handle = received(params)
        ray_cluster.kill(shards[0], no_restart=False)
        for call in (
            lambda: params.update(1),
            lambda: params.lookup({"emb": [1]}),
            lambda: params.save(tmp_path),
            lambda: handle.lookup({"emb": [0]}),
            lambda: handle.lookup({"emb": [1]}),
            lambda: gq.Parameters(group, SGD()),
            lambda: group.apply(ONES, 3),
            lambda: group.wait_published(100),
        ):
            with pytest.raises(gq.UnavailableError, match="the parameters are lost"):
                call()
        params.load(tmp_path)  # The first `Parameters` saved step 3 when they were closed.
        assert (group.global_step, handle.export("emb").tolist()) == (3, [[-3]] * 6)


def test_close_with_a_dead_shard_raises_and_stops_the_other_shards(ray_cluster, name, tmp_path):
    with gq.AccumulatorGroup(MEMBERS, name, target=Target(2)) as group:
        params = gq.Parameters(group, SGD(), checkpoint=tmp_path)
        step(params)
    names = params._store._placement.shard_names
    ray_cluster.kill(find_actor(names[0]))
    with pytest.raises(gq.UnavailableError, match="the parameters are lost"):
        params.close()
    params.close()
    wait_until(lambda: have_ended(names))


def test_durable_group_keeps_its_gradients_for_an_update_across_a_restart(ray_cluster, name, actors, tmp_path):
    group = gq.AccumulatorGroup(MEMBERS, name, target=Target(durability="checkpoint", folder=tmp_path))
    coordinator, _ = actors(group)
    with gq.Parameters(group, SGD(1.0)) as params:
        step(params, 2)
        assert group.apply(ONES, 2, worker=0)
        ray_cluster.kill(coordinator, no_restart=False)
        wait_until(lambda: group._client._session.reason)
        assert params.update(1, timeout=TIMEOUT) == (2, 1, (0,))
        assert params.export("emb").tolist() == [[-3]] * 6
        assert group.apply(ONES, 9, worker=0).status is gq.ApplyStatus.STALE


def test_interrupted_constructor_leaves_the_group_free_for_other_parameters(group, monkeypatch):
    def interrupt(*_):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr("gradquorum.targets.ray.client.store.ShardStore._assign", interrupt)
        with pytest.raises(KeyboardInterrupt):
            gq.Parameters(group, Adagrad(0.1), init={"emb": np.ones((6, 1))})
    with gq.Parameters(group, SGD(1.0), init={"emb": np.full((6, 1), 5.0)}) as params:
        step(params)
        assert params.export("emb").ravel().tolist() == [4] * 6
