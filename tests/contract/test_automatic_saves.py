"""`Parameters` saves to its folder and resumes from it, on every target (docs/checkpoints.md#parameters)."""

import errno
import gc
import os
import shutil
import signal
import threading

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.api import autosave
from gradquorum.core.system import file_locks
from gradquorum.optim import SGD, Adagrad
from gradquorum.tables import folder as folders
from gradquorum.tables.checkpoint import has_checkpoint
from tests.support import TIMEOUT, wait_until
from tests.tables.test_checkpoints import files_in

MEMBERS = {"emb": gq.SparseSpec("float64", (4, 1)), "bias": gq.DenseSpec("float64", (1,))}


@pytest.fixture
def start(make, tmp_path):
    """A factory for `Parameters` that save to the test's folder and are closed at teardown."""
    made = []

    def start(optimizer=None, **options):
        made.append(gq.Parameters(make.group(MEMBERS), optimizer or SGD(1.0), checkpoint=tmp_path, **options))
        return made[-1]

    yield start
    for params in made:
        params._close()


def train(params, num_steps, value=1.0):
    for _ in range(num_steps):
        assert params._group.apply({"emb": ([1], [[value]]), "bias": [1.0]}, params.step)
        params.update(1, timeout=TIMEOUT)
    return params


def elsewhere(folder, **options):
    """Return `Parameters` that simulate another program."""
    return gq.Parameters(gq.AccumulatorGroup(MEMBERS), SGD(1.0), checkpoint=folder, **options)


def saved_step(folder):
    return gq.load_tables(folder).step if has_checkpoint(folder) else 0


@pytest.mark.parametrize("read", [elsewhere, gq.load_tables])
def test_garbage_collected_parameters_are_saved_before_the_folder_is_read(make, tmp_path, late_saves, read):
    train(gq.Parameters(make.group(MEMBERS), SGD(1.0), checkpoint=tmp_path), 3)
    gc.collect()
    with read(tmp_path) as params:
        assert (params.step, params.export("bias").tolist()) == (3, [-3])


def test_garbage_collected_parameters_do_not_recreate_a_removed_folder(make, tmp_path):
    params = train(gq.Parameters(make.group(MEMBERS), SGD(1.0), checkpoint=tmp_path / "run"), 1)
    shutil.rmtree(tmp_path / "run")
    del params
    gc.collect()
    autosave.wait_for_dropped()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("num_steps", [4, 5])
def test_closing_saves_the_steps_since_the_last_periodic_save(start, tmp_path, caplog, num_steps):
    params = train(start(checkpoint_every=2), num_steps)
    assert saved_step(tmp_path) == 4
    params.close()
    assert (saved_step(tmp_path), caplog.text) == (num_steps, "")


def test_garbage_collection_saves_the_steps_since_the_last_periodic_save(make, tmp_path):
    train(gq.Parameters(make.group(MEMBERS), SGD(1.0), checkpoint=tmp_path, checkpoint_every=2), 3)
    gc.collect()
    assert saved_step(tmp_path) == 3


@pytest.mark.parametrize(("every", "expected"), [(None, [0, 2, 2, 4]), (3, [0, 0, 3, 3])])
def test_parameters_are_saved_every_ten_minutes_unless_a_period_is_given(start, tmp_path, monkeypatch, every, expected):
    now, saved = 0, []

    class Deadline:
        def __init__(self, seconds):
            self.at = now + seconds

        @property
        def passed(self):
            return now >= self.at

    monkeypatch.setattr(autosave, "Deadline", Deadline, raising=False)
    params = start(checkpoint_every=every)
    for seconds in 599, 1, 599, 1:
        now += seconds
        train(params, 1)
        saved.append(saved_step(tmp_path))
    assert saved == expected


def test_periodic_save_also_follows_a_dropped_round(start, tmp_path):
    params = train(start(checkpoint_every=2, max_norm=10), 1)
    with pytest.raises(gq.InvalidArgumentError, match="expected a finite gradient"):
        train(params, 1, np.inf)
    assert saved_step(tmp_path) == 2


def test_unchanged_parameters_are_not_saved(start, tmp_path):
    idle = start(init=gq.init.Uniform(0, 1))
    idle.export("emb")
    train(elsewhere(tmp_path), 2).close()
    idle.close()
    assert saved_step(tmp_path) == 2
    before, resumed = files_in(tmp_path), start()
    with pytest.raises(gq.DeadlineExceededError):
        resumed.update(1, timeout=0)
    resumed.close()
    assert files_in(tmp_path) == before


def test_load_from_another_folder_is_saved_to_a_folder_without_a_checkpoint(start, tmp_path):
    with elsewhere(None, init={"bias": [7.0]}) as other:
        other.save(tmp_path / "other")
    with start() as params:
        params.load(tmp_path / "other")
    assert elsewhere(tmp_path).export("bias").tolist() == [7]


@pytest.mark.parametrize("is_second_program", [False, True])
def test_loading_the_best_model_leaves_the_latest_step_in_the_folder(start, tmp_path, is_second_program):
    params = train(start(), 3)
    params.save(tmp_path / "best")
    train(params, 7)
    if is_second_program:
        params.close()
        params = start()
    params.load(tmp_path / "best")
    assert params.export("bias").tolist() == [-3]
    params.close()
    assert (saved_step(tmp_path), gq.load_tables(tmp_path).export("bias").tolist()) == (10, [-10])


@pytest.mark.parametrize("folder", ["best", "final"])
@pytest.mark.parametrize("end", [gq.Parameters.close, lambda params: params.load("best")], ids=["close", "load"])
def test_change_to_extra_after_a_load_raises_until_it_is_saved(start, tmp_path, monkeypatch, end, folder):
    monkeypatch.chdir(tmp_path)
    params = train(start(), 3)
    params.save("best")
    train(params, 7).load("best")
    params.extra["test_auc"] = 0.9
    with pytest.raises(gq.CheckpointError, match=r"extra: .* call save with the folder that you loaded, or with a new"):
        end(params)
    params.save(folder)
    params.close()
    assert (saved_step(tmp_path), saved_step(folder), gq.load_tables(folder).extra) == (10, 3, {"test_auc": 0.9})


def test_change_to_extra_after_a_load_can_be_saved_before_the_close(start, tmp_path):
    with train(start(), 3) as params:
        params.save(tmp_path / "best")
        train(params, 7).load(tmp_path / "best")
        params.extra["test_auc"] = 0.9
        params.save(tmp_path / "best")
    assert saved_step(tmp_path) == 10


def test_change_to_extra_after_a_load_is_saved_with_the_training_that_follows(start, tmp_path):
    with start(checkpoint_every=5) as params:
        params.extra["rate"] = 1.0
        train(params, 3).save(tmp_path / "best")
        train(params, 7).load(tmp_path / "best")
        params.extra["rate"] /= 2
        train(params, 2)
        assert (saved_step(tmp_path), gq.load_tables(tmp_path).extra) == (4, {"rate": 0.5})


@pytest.mark.parametrize("every", [None, 100])
def test_first_update_after_a_load_replaces_the_tables_that_blew_up(start, tmp_path, every):
    params = train(start(checkpoint_every=every), 3)
    params.save(tmp_path / "good")
    train(params, 1, 1e30).load(tmp_path / "good")
    train(params, 2)
    assert (saved_step(tmp_path), gq.load_tables(tmp_path).export("emb").min()) == (4, -4)


@pytest.mark.parametrize(
    ("change", "expected"), [(lambda params: train(params, 1), 4), (lambda params: params.assign("bias", None, [7]), 3)]
)
def test_change_after_a_load_is_saved(start, tmp_path, change, expected):
    params = train(start(), 3)
    params.save(tmp_path / "best")
    train(params, 7).load(tmp_path / "best")
    change(params)
    params.close()
    assert saved_step(tmp_path) == expected


@pytest.mark.posix
def test_rollback_to_the_own_folder_saves_nothing_first_under_any_path(start, tmp_path):
    params = train(start(checkpoint_every=2), 3)
    (tmp_path / "link").symlink_to(tmp_path)
    params.load(tmp_path / "link")
    assert (params.step, saved_step(tmp_path)) == (2, 2)


def test_load_cures_diverged_tables_without_saving_them(start, tmp_path):
    params = train(start(checkpoint_every=2), 1)
    params.save(tmp_path / "best")
    train(train(params, 1), 1, np.nan).load(tmp_path / "best")
    params.close()
    assert saved_step(tmp_path) == 2


def test_load_cures_diverged_tables_that_have_become_the_first_checkpoint(start, tmp_path):
    train(elsewhere(None), 3).save(tmp_path / "best")
    with start() as params:
        train(params, 1, np.nan).load(tmp_path / "best")
    assert np.isfinite(gq.load_tables(tmp_path).export("emb")).all()


def test_loading_the_best_model_leaves_the_latest_step_of_tables_with_a_mask(start, tmp_path):
    with train(start(init={"emb": [[-np.inf], [0], [0], [0]]}), 1) as params:
        params.save(tmp_path / "best")
        train(params, 2).load(tmp_path / "best")
    assert saved_step(tmp_path) == 3


def test_save_to_another_folder_succeeds_although_the_own_folder_cannot_be_written(make, tmp_path):
    params = train(gq.Parameters(make.group(MEMBERS), SGD(1.0), checkpoint=tmp_path / "run"), 1)
    shutil.rmtree(tmp_path / "run")
    (tmp_path / "run").touch()
    params.save(tmp_path / "rescued")
    params._close()
    assert saved_step(tmp_path / "rescued") == 1


def test_first_load_keeps_changes_that_cannot_be_saved_and_the_second_discards_them(start, tmp_path):
    params = train(start(), 1)
    params.save(tmp_path / "best")
    train(params, 1)
    train(elsewhere(None), 7).save(tmp_path)
    with pytest.raises(gq.CheckpointError, match="another training run"):
        params.load(tmp_path / "best")
    assert params.step == 2
    params.load(tmp_path / "best")
    assert (params.step, saved_step(tmp_path)) == (1, 7)


@pytest.mark.parametrize("every", [None, 5])
def test_cell_that_runs_twice_goes_on_from_its_latest_step(start, tmp_path, every):
    first = train(start(checkpoint_every=every), 12)
    second = start(checkpoint_every=every)
    assert second.step == 12
    train(second, 12).close()
    first.close()
    assert saved_step(tmp_path) == 24


def test_cell_starts_afresh_after_its_folder_was_removed(start, tmp_path):
    first = train(start(checkpoint_every=2), 3)
    shutil.rmtree(tmp_path)
    second = start()
    first.close()
    train(second, 1).close()
    assert saved_step(tmp_path) == 1


@pytest.mark.parametrize("every", [None, 2])
def test_cell_starts_afresh_after_its_folder_was_removed_and_created_again(start, tmp_path, every):
    first = train(start(checkpoint_every=every), 3)
    shutil.rmtree(tmp_path)
    tmp_path.mkdir()
    first.extra["model"] = object()
    start()
    first.close()
    assert not has_checkpoint(tmp_path)


def test_cell_starts_afresh_after_its_folder_was_emptied(start, tmp_path):
    first = train(start(checkpoint_every=2), 3)
    for path in tmp_path.iterdir():
        path.unlink()
    assert (first.step, start().step) == (3, 0)


def test_cell_names_the_open_parameters_whose_extra_cannot_be_saved(start):
    first = train(start(), 3)
    first.extra["model"] = object()
    with pytest.raises(gq.InvalidArgumentError, match=r"earlier Parameters.*at step 3.*from their `extra`"):
        start()
    del first.extra["model"]
    assert start().step == 3


def test_cell_that_has_diverged_resumes_from_the_checkpoint(start):
    train(train(start(checkpoint_every=2), 2), 1, np.nan)
    assert start().step == 2


def test_automatic_save_keeps_and_identifies_the_checkpoint_of_another_run(start, tmp_path):
    ours = train(start(checkpoint_every=2), 1)
    train(elsewhere(None), 7).save(tmp_path)
    with pytest.raises(gq.CheckpointError, match=f"a checkpoint of step 7, saved by process {os.getpid()} on "):
        train(ours, 1)
    assert (ours.step, saved_step(tmp_path)) == (2, 7)
    ours.save(tmp_path)
    train(ours, 2)
    assert saved_step(tmp_path) == 4


def test_second_run_resumed_from_one_checkpoint_raises_before_its_first_update(start, tmp_path):
    train(elsewhere(tmp_path), 1).close()
    second = start()
    train(elsewhere(tmp_path), 1).close()
    with pytest.raises(gq.CheckpointError, match="a checkpoint of step 2"):
        train(second, 1)
    assert (second.step, second._group.num_accumulated()) == (1, 1)
    second.load(tmp_path)
    train(second, 1).close()
    assert saved_step(tmp_path) == 3


def test_first_failed_close_keeps_the_tables_and_the_second_closes(start, tmp_path):
    ours = train(start(), 1)
    train(elsewhere(None), 7).save(tmp_path)
    with pytest.raises(gq.CheckpointError):
        ours.close()
    ours.save(tmp_path / "rescued")
    ours.close()
    assert (saved_step(tmp_path), saved_step(tmp_path / "rescued"), "closed" in repr(ours)) == (7, 1, True)


@pytest.mark.parametrize(
    ("optimizer", "value"), [(SGD(1.0), np.inf), (SGD(1.0), np.nan), (Adagrad(), 1e200)], ids=["inf", "nan", "state"]
)
def test_automatic_save_does_not_replace_finite_tables_with_nonfinite_ones(start, tmp_path, optimizer, value):
    params = train(start(optimizer, checkpoint_every=2), 2)
    before = files_in(tmp_path)
    with pytest.raises(gq.CheckpointError, match=r"emb: 1 elements are NaN .* step 4.* of step 2 is kept"):
        train(params, 2, value)
    assert files_in(tmp_path) == before
    params.load(tmp_path)
    train(params, 2)
    assert files_in(tmp_path) != before


def test_infinities_already_in_the_checkpoint_are_saved(start, tmp_path):
    params = train(start(init={"emb": [[-np.inf], [0], [0], [0]]}, checkpoint_every=1), 2)
    with pytest.raises(gq.CheckpointError, match="2 elements are NaN or infinite"):
        train(params, 1, np.nan)
    assert saved_step(tmp_path) == 2


def test_read_only_folder_fails_the_first_update_and_keeps_its_gradients(start, tmp_path, monkeypatch):
    def refuse(*paths):
        raise OSError(errno.EROFS, "Read-only file system")

    train(elsewhere(tmp_path), 1).close()
    params = start()
    with monkeypatch.context() as patch, pytest.raises(OSError, match="to this folder: Read-only") as caught:
        patch.setattr(os, "replace", refuse)
        train(params, 1)
    assert (caught.value.errno, params.step, params.update(1, timeout=0).step) == (errno.EROFS, 1, 1)


def test_unencodable_member_name_is_rejected_before_training(tmp_path):
    group = gq.AccumulatorGroup({"\udc80": MEMBERS["bias"]})
    for call in (
        lambda: gq.Parameters(group, SGD(), checkpoint=tmp_path),
        lambda: gq.Parameters(group, SGD()).save(tmp_path),
    ):
        with pytest.raises(gq.InvalidArgumentError, match="names must be encodable in UTF-8"):
            call()


@pytest.fixture
def held_lock(tmp_path, monkeypatch):
    """A descriptor of a checkpoint folder, which a test locks to simulate another program."""
    monkeypatch.setattr(folders, "_QUIET_SECONDS", 0.0)
    train(elsewhere(tmp_path), 1).close()
    descriptor = os.open(tmp_path, os.O_RDONLY)
    yield descriptor
    os.close(descriptor)


@pytest.mark.posix
@pytest.mark.parametrize("call", ["resume", "load", "save"])
def test_waiting_for_the_folder_lock_is_logged_and_interruptible(start, tmp_path, held_lock, caplog, run_thread, call):
    def interrupt():
        wait_until(lambda: f"waiting for the lock on {tmp_path}" in caplog.text)
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

    wait = start if call == "resume" else lambda params=start(): getattr(params, call)(tmp_path)  # noqa: B008
    assert file_locks.try_lock(held_lock)
    with pytest.raises(KeyboardInterrupt):
        run_thread(interrupt)
        wait()
    caplog.clear()
    waiting = run_thread(wait)
    wait_until(lambda: "waiting for the lock" in caplog.text)
    file_locks.unlock(held_lock)
    waiting.result()
