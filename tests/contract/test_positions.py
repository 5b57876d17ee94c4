"""`worker.position`, which makes every batch count exactly once."""

import re
import shutil

import numpy as np
import pytest

import gradquorum as gq
from tests.replicas import begin_and_apply, ignore, make_acc, one
from tests.support import TIMEOUT

MEMBERS = {"emb": gq.SparseSpec("float32", (10, 1), "SUM")}


def positions(acc, *names):
    return [acc.worker(name).position for name in names]


def test_accepted_gradient_advances_the_position_and_a_stale_one_does_not(make):
    acc = make_acc(make, 2)
    fast, slow = acc.worker(0), acc.worker(1)
    assert (fast.position, slow.position) == (0, 0)
    slow.begin()
    begin_and_apply(fast)
    assert fast.position == 1
    acc.take_grad(1)
    acc.publish()
    assert slow.apply(one(1)).status is gq.ApplyStatus.STALE
    assert (fast.position, slow.position) == (1, 0)


def test_refused_gradient_does_not_advance_the_position(make):
    worker = make_acc(make, 1).worker(0)
    begin_and_apply(worker)
    assert worker.apply(one(0)).status is gq.ApplyStatus.REFUSED
    assert worker.position == 1


def test_skipped_batch_advances_the_position(make):
    worker = make_acc(make, 1, on_nonfinite="skip").worker(0)
    seen = []
    for _ in worker:
        seen.append(worker.position)
        if worker.apply(one(0, np.nan if worker.position < 2 else 1.0)):
            break
    assert (seen, worker.position) == ([0, 1, 2], 3)


def test_replacement_continues_at_its_predecessors_position(make):
    acc = make_acc(make, 1)
    with acc.worker(0) as worker:
        begin_and_apply(worker)
    assert positions(acc, 0) == [1]


@pytest.mark.parametrize("wait", [False, True])
def test_loop_repeats_the_batch_that_was_discarded(make, run_thread, wait):
    def work():
        seen = []
        with acc.worker(0) as worker:
            for _ in worker:
                seen.append(worker.position)
                if worker.position == 1:
                    return seen
                worker.apply(one(0), wait=wait)

    acc = make_acc(make, 1)
    working = run_thread(work)
    while not acc.discard():
        pass
    acc.take_grad(1, timeout=TIMEOUT)
    acc.publish()
    assert working.result() == [0, 0, 1]


def test_discard_goes_back_to_the_first_dropped_batch(make):
    acc = make_acc(make, 1, 3, on_nonfinite="skip")
    worker = acc.worker(0)
    for value in (np.nan, 1.0, np.nan, 1.0):
        worker.apply(one(0, value))
    acc.discard()
    worker.begin()
    assert worker.position == 1


def test_gradient_for_a_position_from_before_a_discard_is_stale(make):
    acc = make_acc(make, 1, 2)
    worker = acc.worker(0)
    begin_and_apply(worker)
    assert worker.position == 1
    acc.discard()
    assert worker.apply(one(1)).status is gq.ApplyStatus.STALE
    assert worker.position == 0
    assert worker.apply(one(0))


def test_worker_that_never_reads_its_position_is_not_affected_by_a_discard(make):
    acc = make_acc(make, 1, 2)
    worker = acc.worker(0)
    begin_and_apply(worker)
    acc.discard()
    assert worker.apply(one(1))


def test_discard_takes_back_gradients_that_were_summed_early(make):
    acc = make.dense("float32", (2,))
    workers = [acc.worker(name) for name in ("a", "b")]
    for worker in workers * 3:
        worker.apply([1.0, 2.0])
    acc.take_grad(6)
    acc.publish()
    for worker in workers * 2:
        worker.begin()
        worker.apply([1.0, 2.0])
    acc.discard()
    assert positions(acc, "a", "b") == [3, 3]


def test_gradient_that_bypasses_the_handle_advances_the_position(make):
    acc = make_acc(make, 1)
    worker = acc.worker(0)
    for step in worker:
        assert worker.position == 0
        acc.apply_grad(*one(0), local_step=step)
        assert worker.position == 1
        break


def test_state_keeps_the_positions_and_where_a_discard_leads(make):
    acc, restored = make_acc(make, 2), make_acc(make, 2)
    first, second = acc.worker(0), acc.worker("b")
    begin_and_apply(first)
    acc.take_grad(1)
    acc.publish()
    begin_and_apply(first)
    second.begin()
    second.apply(one(0))
    restored.load_state_dict(acc.state_dict())
    assert positions(restored, 0, "b") == [2, 1]
    restored.discard()
    assert positions(restored, 0, "b") == [1, 0]


def step_with(params, *workers):
    for worker in workers:
        worker.begin()
        assert worker.apply({"emb": one(0)})
    params.update(len(workers), timeout=TIMEOUT)


def test_checkpoint_has_the_positions_of_its_tables(make, tmp_path):
    group = make.group(MEMBERS)
    first, second, third = (group.worker(name) for name in (0, "0", 2))
    with gq.Parameters(group, gq.optim.SGD(1.0)) as params:
        step_with(params, first, second)
        step_with(params, first)
        second.begin()
        second.apply({"emb": one(0)})  # The tables lack this gradient.
        params.save(tmp_path)
        step_with(params, first, third)
        params.load(tmp_path)
        assert positions(group, 0, "0", 2) == [2, 1, 0]
        params.save(tmp_path)
    resumed = make.group(MEMBERS)
    with gq.Parameters(resumed, gq.optim.SGD(1.0), checkpoint=tmp_path):
        assert positions(resumed, 0, "0", 2) == [2, 1, 0]


def test_rollback_marks_a_finished_worker_whose_batches_it_undoes(make, tmp_path):
    group = make.group(MEMBERS, expected_workers=1, max_per_worker=1)
    with gq.Parameters(group, gq.optim.SGD(1.0)) as params:
        sync = gq.SyncReplicas(group, 1, num_workers=1, update=params)
        params.save(tmp_path)
        with sync.worker(0) as worker:
            step_with(params, worker)
        params.load(tmp_path)
        with pytest.raises(gq.UnavailableError, match="finished before its gradients were dropped"):
            sync.run(None, timeout=TIMEOUT)


def test_deferred_gradient_does_not_set_the_saved_position_back(make, tmp_path):
    group = make.group(MEMBERS, staleness=gq.Defer())
    late, other = group.worker(0), group.worker(1)
    with gq.Parameters(group, gq.optim.SGD(1.0)) as params:
        step_with(params, other)
        assert late.apply({"emb": one(0)}).status is gq.ApplyStatus.DEFERRED
        step_with(params, late)
        params.update(1, timeout=TIMEOUT)
        assert params.positions == {0: 2, 1: 1}


def test_position_cannot_be_read_under_defer(make):
    worker = make_acc(make, 1, staleness=gq.Defer()).worker(0)
    for _ in range(2):
        with pytest.raises(gq.InvalidArgumentError, match=r"got Defer.*gq\.Window\(1\)"):
            _ = worker.position
        worker.begin()
    assert worker.apply(one(0), wait=True, timeout=0)


def test_chief_and_load_tables_give_the_positions_of_the_tables(make, tmp_path):
    group = make.group(MEMBERS)
    first, second = group.worker(0), group.worker("b")
    with gq.Parameters(group, gq.optim.SGD(1.0), checkpoint=tmp_path) as params:
        step_with(params, first, second)
        step_with(params, first)
        second.begin()
        second.apply({"emb": one(0)})  # The tables lack this gradient.
        params.positions[0] = 7
        assert (params.positions, params.positions["absent"]) == ({0: 2, "b": 1}, 0)
        group.close(for_all=True)
        assert params.positions == {0: 2, "b": 1}
    assert gq.load_tables(tmp_path).positions == {0: 2, "b": 1}


def run_job(make, folder, num_workers, num_steps=1):
    """Return `Parameters` on a folder, after each of their workers has trained some batches."""
    group = make.group(MEMBERS, expected_workers=num_workers, max_per_worker=1)
    params = gq.Parameters(group, gq.optim.SGD(1.0), checkpoint=folder)
    for _ in range(num_steps):
        step_with(params, *map(group.worker, range(num_workers)))
    return params


def ambiguous(what, folder):
    match = rf"{what}: .* another job's, {re.escape(str(folder))}, .* copy that folder .* init="
    return pytest.raises(gq.InvalidArgumentError, match=match)


def fine_tuning_job(make, old_folder, folder, num_workers):
    """Follow the advice of the errors."""
    group = make.group(MEMBERS, expected_workers=num_workers, max_per_worker=1)
    init = {"emb": gq.load_tables(old_folder).export("emb")}
    return gq.Parameters(group, gq.optim.SGD(1.0), checkpoint=folder, init=init)


def test_position_raises_after_a_load_of_another_job_until_it_is_resumed_or_fine_tuned(make, tmp_path):
    run_job(make, old := tmp_path / "old", 1, 3).close()
    for is_restarted in False, True:  # A job that never reads it trains, and its save does not make it valid.
        with run_job(make, tmp_path / "new", 1, 0) as params:
            if not is_restarted:
                params.load(old)
            step_with(params, params._group.worker(0))
            with ambiguous("position", old):
                positions(params._group, 0)
            for name in "positions", "num_batches":
                with ambiguous(name, old):
                    getattr(params, name)
    with run_job(make, shutil.copytree(old, tmp_path / "resumed"), 1, 0) as params:
        assert (params.export("emb")[0], positions(params._group, 0)) == (-3, [3])
    with fine_tuning_job(make, old, tmp_path / "tuned", 1) as params:
        assert (params.export("emb")[0], positions(params._group, 0), params.step) == (-3, [0], 0)


def test_load_of_another_jobs_extra_raises_and_changes_nothing(make, tmp_path):
    with run_job(make, old := tmp_path / "old", 1, 3) as params:
        params.extra["epoch"] = 3
    with run_job(make, tmp_path / "new", 1) as params:
        with ambiguous("extra", old):
            params.load(old)
        assert (params.step, params.export("emb")[0], params.extra, positions(params._group, 0)) == (1, -1, {}, [1])
    with run_job(make, shutil.copytree(old, tmp_path / "resumed"), 1, 0) as params:
        assert (params.extra, positions(params._group, 0)) == ({"epoch": 3}, [3])
    with fine_tuning_job(make, old, tmp_path / "tuned", 1) as params:
        assert (params.export("emb")[0], params.extra) == (-3, {})


def test_job_that_has_evaluated_another_job_goes_on_from_its_own_folder(make, tmp_path):
    run_job(make, tmp_path / "other", 1, 3).close()
    with run_job(make, tmp_path / "run", 1) as params:
        params.load(tmp_path / "other")
        params.load(tmp_path / "run")
        assert positions(params._group, 0) == [1]


def test_another_jobs_untrained_tables_start_at_position_0(make, tmp_path):
    with run_job(make, None, 1, 0) as params:
        params.save(tmp_path / "untrained")
    with run_job(make, tmp_path / "run", 1, 0) as params:
        params.load(tmp_path / "untrained")
        assert positions(params._group, 0) == [0]


@pytest.mark.parametrize("folder", ["run", None])
def test_resumed_job_keeps_the_positions_of_its_own_earlier_checkpoint(make, tmp_path, folder):
    with run_job(make, tmp_path / "run", 1, 2) as params:
        params.save(tmp_path / "best")
    run_job(make, tmp_path / "run", 1).close()
    with run_job(make, folder and tmp_path / folder, 1, 0) as params:
        params.load(tmp_path / "best")
        assert positions(params._group, 0) == [2]


def test_job_that_dies_before_its_first_automatic_save_keeps_the_positions_of_its_best_model(make, tmp_path):
    with run_job(make, tmp_path / "run", 1, 2) as params:
        params.save(tmp_path / "best")
        shutil.copytree(tmp_path / "run", tmp_path / "after a kill")
    with run_job(make, tmp_path / "after a kill", 1, 0) as params:
        params.load(tmp_path / "best")
        assert positions(params._group, 0) == [2]


def test_advice_for_another_number_of_workers_is_to_fine_tune(make, tmp_path):
    run_job(make, tmp_path, 2).close()
    with (
        run_job(make, tmp_path, 1, 0) as params,
        pytest.raises(gq.InvalidArgumentError, match=r"start again at position 0, .* init="),
    ):
        positions(params._group, 0)


@pytest.mark.parametrize(("before", "after"), [(4, 2), (2, 4)])
def test_position_cannot_be_read_after_a_resume_on_another_number_of_workers(make, tmp_path, before, after):
    run_job(make, tmp_path / "run", before).close()
    for _ in range(2):  # A job that never reads it trains, and its save does not make the positions valid.
        with run_job(make, tmp_path / "run", after) as params:
            worker = params._group.worker(0)
            worker.begin()
            with pytest.raises(gq.InvalidArgumentError, match=f"of {before} workers, but the group expects {after}"):
                _ = worker.position
    with run_job(make, tmp_path / "run", before, 0) as params:
        assert positions(params._group, 0) == [3]
    with fine_tuning_job(make, tmp_path / "run", tmp_path / "new", after) as params:
        assert positions(params._group, 0) == [0]


def test_checkpoint_from_before_the_first_step_resumes_on_any_number_of_workers(make, tmp_path):
    with run_job(make, tmp_path, 4, 0) as params:
        params.save(tmp_path)
    with run_job(make, tmp_path, 2) as params:
        assert positions(params._group, 0) == [1]


@pytest.mark.linux
def test_load_whose_names_do_not_fit_in_a_request_changes_nothing(server, tmp_path):
    group = gq.AccumulatorGroup(MEMBERS)
    with gq.Parameters(group, gq.optim.SGD(1.0), checkpoint=tmp_path) as params:
        step_with(params, *(group.worker(f"{index:60000}") for index in range(20)))
    group = gq.AccumulatorGroup(MEMBERS, target=server.address)
    with group, gq.Parameters(group, gq.optim.SGD(1.0)) as params:
        with pytest.raises(gq.InvalidArgumentError, match="do not fit in one request to a server"):
            params.load(tmp_path)
        assert (params.step, group.global_step, params.export("emb").any()) == (0, 0, False)


@pytest.mark.parametrize("step", [0, 1])
def test_gradient_after_an_interrupted_apply_is_a_retry_only_at_the_same_step(make, monkeypatch, step):
    def interrupt(*arguments):
        raise KeyboardInterrupt

    acc = make_acc(make, 1)
    worker = acc.worker(0)
    worker.begin()
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(worker._pacer, "record", interrupt)
        worker.apply(one(0))
    if step:
        acc.take_grad(1)
        acc.publish()
    assert worker.begin() == step
    assert worker.apply(one(1)).status.name == ("ACCEPTED" if step else "DUPLICATE")
    assert acc.take_grad(1, timeout=TIMEOUT).indices.tolist() == [step]


def test_positions_are_saved_after_the_group_has_closed(make, tmp_path):
    group = make.group(MEMBERS)
    with gq.Parameters(group, gq.optim.SGD(1.0), checkpoint=tmp_path) as params:
        step_with(params, group.worker(0))
        group.close(for_all=True)
    resumed = make.group(MEMBERS)
    with gq.Parameters(resumed, gq.optim.SGD(1.0), checkpoint=tmp_path):
        assert positions(resumed, 0) == [1]


def test_checkpoint_without_positions_sets_them_to_zero(make, tmp_path):
    group = make.group(MEMBERS)
    with gq.Parameters(group, gq.optim.SGD(1.0)) as params:
        params.save(tmp_path)
        step_with(params, group.worker(0))
        params.load(tmp_path)
        assert positions(group, 0) == [0]


@pytest.mark.parametrize("wait", [False, True])
def test_position_and_metrics_need_no_call_of_their_own(make, run_thread, monkeypatch, wait):
    def work():
        with sync.worker(0) as worker:
            for _ in worker:
                if worker.position == 3:
                    break
                worker.apply(one(0), metrics={"loss": 1.0}, wait=wait)

    def control(operation):
        operations.append(type(operation).__name__)
        return original(operation)

    acc, operations = make_acc(make, 1), []
    original = acc._client.control
    monkeypatch.setattr(acc._client, "control", control)
    with gq.SyncReplicas(acc, 1, num_workers=1, update=ignore) as sync:
        working = run_thread(work)
        assert sync.run(None, timeout=TIMEOUT) == 3
        working.result()
    assert (operations.count("Begin"), operations.count("Position")) == (1, 0)
