"""A folder keeps a whole checkpoint when its file system fails, has no locks, or the program just ends."""

import errno
import itertools
import os
import shutil
import subprocess
import tracemalloc

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.optim import SGD
from gradquorum.tables import checkpoint
from gradquorum.tables.table import Table
from tests.support import STRICT_PYTHON, TIMEOUT
from tests.tables.test_checkpoints import GOLDEN, files_in, future_of, train, trained


def step_in(folder):
    with trained(0, checkpoint=folder) as params:
        return params.step


@pytest.mark.parametrize("function", ["lstat", "stat", "open", "listdir"])
@pytest.mark.parametrize("number", [errno.ESTALE, errno.EIO], ids=["ESTALE", "EIO"])
def test_any_one_failing_call_leaves_a_whole_checkpoint(tmp_path, monkeypatch, function, number):
    params, real = trained(1), getattr(os, function)
    params.save(tmp_path)
    for failing in itertools.count():
        calls, old = itertools.count(), step_in(tmp_path)

        def fail_once(*arguments, calls=calls, failing=failing, **options):
            if next(calls) == failing:
                raise OSError(number, os.strerror(number))
            return real(*arguments, **options)

        train(params, 1)
        with monkeypatch.context() as patch:
            patch.setattr(os, function, fail_once)
            try:
                params.save(tmp_path)
                expected = params.step
            except OSError:
                expected = old
        assert step_in(tmp_path) == expected
        if next(calls) <= failing:
            break
    assert failing


def test_folder_that_cannot_be_looked_into_is_not_taken_for_empty(tmp_path, monkeypatch):
    def stale(path):
        raise OSError(errno.ESTALE, "Stale file handle")

    monkeypatch.setattr(os, "lstat", stale)
    with pytest.raises(OSError, match="Stale"):
        trained(0, checkpoint=tmp_path)


@pytest.mark.posix
@pytest.mark.parametrize("before", range(5))
def test_without_locks_one_of_two_overlapping_saves_is_whole(tmp_path, monkeypatch, before):
    def no_locks(*arguments):
        raise OSError(errno.ENOLCK, "No locks available")

    def replace(*paths, calls=itertools.count(), real=os.replace):  # noqa: B008
        if next(calls) == before:  # one of its four files of rows, or its manifest
            trained(3).save(tmp_path)
        real(*paths)

    trained(1).save(tmp_path)
    monkeypatch.setattr("fcntl.flock", no_locks)
    monkeypatch.setattr(os, "replace", replace)
    with pytest.raises(FileNotFoundError):
        trained(2).save(tmp_path)
    assert step_in(tmp_path) == 3


def test_rows_without_their_manifest_are_warned_of_and_kept(tmp_path, caplog):
    folder = shutil.copytree(GOLDEN, tmp_path / "run")
    (folder / checkpoint.MANIFEST).unlink()
    rows = files_in(folder)
    trained(2, checkpoint=folder, checkpoint_every=1).close()
    assert "has 9 row files but no manifest.safetensors" in caplog.text
    assert files_in(folder).items() > {(f"{name}.orphaned", content) for name, content in rows.items()}


def test_rows_of_a_first_save_that_was_killed_are_removed_quietly(tmp_path, monkeypatch, caplog):
    def die(file, manifest):
        shutil.copytree(tmp_path / "first", tmp_path / "killed")

    with monkeypatch.context() as patch:
        patch.setattr(checkpoint, "write_manifest", die)
        trained(1).save(tmp_path / "first")
    trained(1, checkpoint=tmp_path / "killed").close()
    assert (len(files_in(tmp_path / "killed")), caplog.text) == (5, "")


def test_checkpoint_of_the_last_release_is_resumed_and_replaced_but_not_by_nans(tmp_path):
    folder = shutil.copytree(GOLDEN, tmp_path / "run")
    params = trained(0, checkpoint=folder)
    params.assign("sgd", [0], np.float32([np.nan]))
    with pytest.raises(gq.CheckpointError, match=r"sgd: \d+ elements are NaN or infinite"):
        params.close()
    params.load(folder)
    train(params, 1).close()
    with trained(0) as resumed:
        resumed.load(folder)
        assert future_of(resumed) == future_of(trained(4))


def test_disk_without_room_is_warned_of_at_the_first_update(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(shutil, "disk_usage", lambda path, real=shutil.disk_usage: real(path)._replace(free=10))
    trained(1, checkpoint=tmp_path).close()
    assert "has 10 bytes free, and a save needs at least 384" in caplog.text


PROGRAM = """
import sys
import gradquorum as gq

def main():
    group = gq.AccumulatorGroup({"bias": gq.DenseSpec("float32", (1,))}, target=server)
    params = gq.Parameters(group, gq.optim.SGD(1.0), checkpoint=sys.argv[1])
    print(params.step)
    group.apply({"bias": [1.0]}, params.step)
    params.update(1)
    return params

with gq.Server() as server:
    %s
"""


@pytest.mark.linux
@pytest.mark.slow
@pytest.mark.parametrize("ending", ["main()", "kept = main()", "kept = main(); 1 / 0"])
def test_program_that_never_closes_its_parameters_resumes(tmp_path, ending):
    command = [*STRICT_PYTHON, "-c", PROGRAM % ending, tmp_path]
    runs = [subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT) for _ in range(2)]
    assert [run.stdout for run in runs] == ["0\n", "1\n"]
    assert "1 / 0" in ending or runs[1].stderr == ""


@pytest.mark.linux
@pytest.mark.parametrize("is_shared", [False, True])
def test_lookup_that_overlaps_a_load_returns_its_rows_and_its_step(tmp_path, server, monkeypatch, is_shared):
    def load_first(*arguments):
        monkeypatch.undo()
        params.load(tmp_path)
        return Table.lookup(*arguments)

    params = trained(0, target=server if is_shared else None)
    params.save(tmp_path)
    first = params.export("sgd")
    train(params, 5)
    monkeypatch.setattr(Table, "lookup", load_first)
    rows = params.lookup({"sgd": None})
    assert (rows.step, rows["sgd"].tolist()) == (0, first.tolist())


def test_lookup_waits_while_a_checkpoint_is_copied(tmp_path, monkeypatch):
    def restore(*arguments, real=Table.restore):
        with pytest.raises(gq.DeadlineExceededError, match="still being loaded"):
            params.lookup({"sgd": None}, timeout=0)
        real(*arguments)

    params = trained(1)
    params.save(tmp_path)
    monkeypatch.setattr(Table, "restore", restore)
    params.load(tmp_path)
    assert params.lookup({}, timeout=0).step == 1


@pytest.mark.slow
def test_narrow_table_is_saved_and_loaded_with_the_memory_of_one_file(tmp_path):
    params = gq.Parameters(gq.AccumulatorGroup({"emb": gq.SparseSpec("float32", (6_000_000, 1))}), SGD())
    tracemalloc.start()
    try:
        with pytest.MonkeyPatch.context() as patch:  # as large as earlier releases made them
            patch.setattr(checkpoint, "_PART_ROWS", 1 << 30)
            params.save(tmp_path)
        tracemalloc.reset_peak()
        params.load(tmp_path)
        params.save(tmp_path)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 70_000_000


LIMITED = """
import resource, gradquorum as gq
def limit(num_bytes):
    used = int(open("/proc/self/statm").read().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (used + num_bytes, resource.RLIM_INFINITY))
def make(optimizer):
    return gq.Parameters(gq.AccumulatorGroup({"emb": gq.SparseSpec("float32", (1 << 20, 64))}), optimizer)
params = make(gq.optim.SGD())
for room, call in (100, lambda: make(gq.optim.SGD())), (400, lambda: make(gq.optim.Adagrad())), (100, lambda: params.export("emb")):
    limit(room << 20)
    try:
        call()
    except gq.ResourceExhaustedError as error:
        print(str(error).partition(",")[0])
"""  # noqa: E501


@pytest.mark.slow
@pytest.mark.linux
@pytest.mark.skipif("LD_PRELOAD" in os.environ, reason="AddressSanitizer needs the whole address space")
def test_tables_beyond_the_limit_of_the_address_space_are_rejected():
    done = subprocess.run([*STRICT_PYTHON, "-c", LIMITED], capture_output=True, text=True, timeout=TIMEOUT)
    whats = 2 * ["the tables and the optimizer's state"] + ["a copy of 'emb'"]
    assert done.stdout.splitlines() == [f"Parameters: not enough memory for {what}" for what in whats], done.stderr
