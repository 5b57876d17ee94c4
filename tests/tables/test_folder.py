"""A folder keeps a complete checkpoint if file system calls fail, locks are missing, or `close` is never called."""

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
from gradquorum.tables import folder as folders
from gradquorum.tables.table import Table
from tests.support import STRICT_PYTHON, TIMEOUT
from tests.tables.test_checkpoints import GOLDEN, files_in, future_of, train, trained


def step_in(folder):
    with trained(0, checkpoint=folder) as params:
        return params.step


@pytest.mark.parametrize("function", ["lstat", "stat", "open", "listdir"])
@pytest.mark.parametrize("number", [errno.ESTALE, errno.EIO], ids=["ESTALE", "EIO"])
def test_any_single_os_error_leaves_a_complete_checkpoint(tmp_path, monkeypatch, function, number):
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


def test_unreadable_folder_is_not_treated_as_empty(tmp_path, monkeypatch):
    def stale(path):
        raise OSError(errno.ESTALE, "Stale file handle")

    monkeypatch.setattr(os, "lstat", stale)
    with pytest.raises(OSError, match="Stale"):
        trained(0, checkpoint=tmp_path)


@pytest.mark.posix
@pytest.mark.parametrize("before", range(5))
def test_one_of_two_overlapping_saves_completes_without_file_locks(tmp_path, monkeypatch, before):
    def no_locks(*arguments):
        raise OSError(errno.ENOLCK, "No locks available")

    def replace(*paths, calls=itertools.count(), real=os.replace):  # noqa: B008
        if next(calls) == before:  # The save renames four row files, and then its manifest.
            trained(3).save(tmp_path)
        real(*paths)

    trained(1).save(tmp_path)
    monkeypatch.setattr("fcntl.flock", no_locks)
    monkeypatch.setattr(os, "replace", replace)
    with pytest.raises(FileNotFoundError):
        trained(2).save(tmp_path)
    assert step_in(tmp_path) == 3


def test_row_files_without_a_manifest_stop_a_new_run_and_survive_a_save(tmp_path):
    folder = shutil.copytree(GOLDEN, tmp_path / "run")
    (folder / checkpoint.MANIFEST).unlink()
    rows = files_in(folder)
    with pytest.raises(gq.InvalidArgumentError, match=r"got 9 row files without manifest\.safetensors"):
        trained(2, checkpoint=folder, checkpoint_every=1)
    assert files_in(folder) == rows
    trained(2).save(folder)
    assert files_in(folder).items() > {(f"{name}.orphaned", content) for name, content in rows.items()}


def test_first_save_that_completes_while_a_run_starts_is_resumed(tmp_path, monkeypatch):
    def row_files_in(folder):
        monkeypatch.undo()
        trained(2).save(tmp_path)
        return folders._row_files_in(folder)

    monkeypatch.setattr(folders, "_row_files_in", row_files_in)
    assert trained(0, checkpoint=tmp_path).step == 2


def test_row_files_of_a_killed_first_save_are_removed_silently(tmp_path, monkeypatch, caplog):
    def die(file, manifest):
        shutil.copytree(tmp_path / "first", tmp_path / "killed")

    with monkeypatch.context() as patch:
        patch.setattr(checkpoint, "write_manifest", die)
        trained(1).save(tmp_path / "first")
    trained(1, checkpoint=tmp_path / "killed").close()
    assert (len(files_in(tmp_path / "killed")), caplog.text) == (5, "")


def test_format_1_checkpoint_is_resumed_and_overwritten_but_not_with_nans(tmp_path):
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


def test_low_disk_space_logs_a_warning(tmp_path, monkeypatch, caplog):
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
def test_program_resumes_even_if_it_never_closes_its_parameters(tmp_path, ending):
    command = [*STRICT_PYTHON, "-c", PROGRAM % ending, tmp_path]
    runs = [subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT) for _ in range(2)]
    assert [run.stdout for run in runs] == ["0\n", "1\n"]
    assert "1 / 0" in ending or runs[1].stderr == ""


@pytest.mark.linux
@pytest.mark.parametrize("is_shared", [False, True])
def test_lookup_overlapping_a_load_returns_the_loaded_rows_and_step(tmp_path, server, monkeypatch, is_shared):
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


def test_lookup_waits_while_a_checkpoint_is_loaded(tmp_path, monkeypatch):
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
        with pytest.MonkeyPatch.context() as patch:  # Write files as large as those of earlier releases.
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
def test_tables_above_the_address_space_limit_raise_resource_exhausted():
    done = subprocess.run([*STRICT_PYTHON, "-c", LIMITED], capture_output=True, text=True, timeout=TIMEOUT)
    whats = 2 * ["the tables and the optimizer's state"] + ["a copy of 'emb'"]
    assert done.stdout.splitlines() == [f"Parameters: not enough memory for {what}" for what in whats], done.stderr
