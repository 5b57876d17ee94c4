"""Saving files that are in use. Windows denies more operations than Unix, so on Linux a mock denies them too."""

import os
import subprocess
import sys
import threading

import pytest

import gradquorum as gq
from gradquorum.core.system import files, support
from gradquorum.core.system.file_locks import folder_lock
from tests.support import TIMEOUT, accept, assert_rows, wait_until
from tests.systems import pretending


@pytest.fixture
def acc():
    with gq.SparseConditionalAccumulator("float32", (5, 1)) as acc:
        yield acc


@pytest.fixture
def held(acc, tmp_path, monkeypatch):
    """Return an open checkpoint file, which cannot be replaced. Its event `refused` is set at the first attempt."""
    acc.save(tmp_path / "round")
    accept(acc, [3], [1.0])
    replace = os.replace
    with open(tmp_path / "round", "rb") as file:
        file.refused = threading.Event()

        def replace_as_on_windows(source, target):
            try:
                if sys.platform != "win32" and not file.closed:
                    raise PermissionError(13, "Access is denied")
                replace(source, target)
            except PermissionError:
                file.refused.set()
                raise

        monkeypatch.setattr(os, "replace", replace_as_on_windows)
        monkeypatch.setattr(support, "sys", pretending.named("win32"))
        yield file


def test_save_waits_until_a_reader_closes_the_file(acc, held, run_thread):
    saving = run_thread(acc.save, held.name)
    wait_until(held.refused.is_set)
    held.close()
    saving.result()
    acc.discard()
    acc.load(held.name)
    assert_rows(acc.take_grad(1, timeout=0), [3], [1.0])


def test_save_over_an_open_file_raises_and_keeps_the_old_file(acc, held, tmp_path, monkeypatch):
    monkeypatch.setattr(files, "_PATIENCE_SECONDS", 0.05)
    before = held.read()
    with pytest.raises(PermissionError, match=r"another program has it open.*round"):
        acc.save(held.name)
    assert [path.read_bytes() for path in tmp_path.iterdir()] == [before]
    assert acc.num_accumulated() == 1


def test_threads_save_and_load_one_file_concurrently(acc, tmp_path, run_thread):
    accept(acc, [3], [1.0])
    acc.save(tmp_path / "round")

    def load():
        with gq.SparseConditionalAccumulator("float32", (5, 1)) as other:
            other.load(tmp_path / "round")
            return other.num_accumulated()

    savers = [run_thread(lambda: [acc.save(tmp_path / "round") for _ in range(20)]) for _ in range(2)]
    assert [load() for _ in range(40)] == [1] * 40
    assert [saver.error() for saver in savers] == [None, None]
    assert os.listdir(tmp_path) == ["round"]


@pytest.mark.parametrize("first_is_shared", [False, True])
@pytest.mark.parametrize("second_is_shared", [False, True])
def test_only_shared_folder_locks_can_be_held_together(first_is_shared, second_is_shared, tmp_path):
    (tmp_path / "other").mkdir()
    with folder_lock(str(tmp_path), shared=first_is_shared) as has_first:
        with folder_lock(str(tmp_path / "other" / ".."), shared=second_is_shared) as has_second:
            assert has_first
            assert has_second == (first_is_shared and second_is_shared)
        with folder_lock(str(tmp_path / "other"), shared=False) as has_other:
            assert has_other
    with folder_lock(str(tmp_path), shared=False) as has_again:
        assert has_again


@pytest.mark.slow
def test_folder_lock_is_released_when_its_process_dies(tmp_path):
    def is_free():
        with folder_lock(str(tmp_path), shared=True) as has_it:
            return has_it

    code = (
        "import sys; from gradquorum.core.system.file_locks import folder_lock\n"
        "with folder_lock(sys.argv[1], shared=False): print(flush=True); input()"
    )
    with subprocess.Popen(
        [sys.executable, "-c", code, tmp_path], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        child.stdout.readline()
        assert not is_free()
        child.kill()
        child.wait(TIMEOUT)
    wait_until(is_free)


@pytest.mark.posix
def test_save_uses_f_fullfsync_where_available(acc, tmp_path, monkeypatch):
    sizes = []
    monkeypatch.setattr("fcntl.F_FULLFSYNC", 51, raising=False)
    monkeypatch.setattr("fcntl.fcntl", lambda file, order: sizes.append((order, os.fstat(file.fileno()).st_size)))
    acc.save(tmp_path / "round")
    assert sizes == [(51, (tmp_path / "round").stat().st_size)]
