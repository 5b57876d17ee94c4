"""A command that runs out of memory says so in one line."""

import errno
import logging
import signal
import threading
import types

import pytest

import gradquorum as gq
from gradquorum.cli import bench, main
from gradquorum.cli.app import gradquorum
from gradquorum.cli.demo import model
from gradquorum.pool import processes, template
from tests.cli.support import templates
from tests.support import TEXT

BENCH = ["bench", "--ids", "8", "--dim", "2", "--seconds", "60"]
NO_THREAD = RuntimeError("can't start new thread")


def raising(error):
    def fail(*_, **__):
        raise error

    return fail


def assert_one_line(capfd, status, words="gradquorum: out of memory"):
    err = capfd.readouterr().err
    assert (status, err.count("\n")) == (1, 1), err
    assert words in err
    assert "fewer workers" in err
    assert templates() == []


@pytest.mark.parametrize(
    ("command", "error"),
    [
        (["demo"], MemoryError()),
        (["bench"], gq.ResourceExhaustedError("no memory to keep the gradient")),
        (["serve", "--address", "unused"], NO_THREAD),
        (["top", "--address", "unused"], OSError(errno.ENOMEM, "Cannot allocate memory")),
        (["doctor"], ImportError("_x.so: failed to map segment from shared object")),
    ],
)
def test_out_of_memory_is_reported_in_one_line(command, error, monkeypatch, capfd):
    monkeypatch.setattr(gradquorum.commands[command[0]], "callback", raising(error))
    assert_one_line(capfd, main(command))


def test_other_errors_keep_their_traceback(monkeypatch):
    monkeypatch.setattr(gradquorum.commands["doctor"], "callback", raising(RuntimeError("a bug")))
    with pytest.raises(RuntimeError, match="a bug"):
        main(["doctor"])


def test_out_of_memory_in_a_worker_thread_is_reported_in_one_line(tmp_path, monkeypatch, capfd):
    (tmp_path / "text").write_text(TEXT)
    monkeypatch.setattr(model, "gradients", raising(MemoryError()))
    assert_one_line(capfd, main(["demo", "--text", str(tmp_path / "text")]))


def test_out_of_memory_in_a_background_thread_or_log_record_prints_one_line(monkeypatch, capfd, caplog):
    def command():
        thread = threading.Thread(target=raising(MemoryError()))
        thread.start()
        thread.join()
        logging.getLogger("gradquorum").error("request %d failed", 7, exc_info=MemoryError())

    monkeypatch.setattr(gradquorum.commands["doctor"], "callback", command)
    assert main(["doctor"]) == 0
    assert capfd.readouterr().err.startswith("gradquorum: out of memory; ")
    assert "request 7 failed: out of memory" in caplog.text
    assert caplog.text.count("\n") == 1


class TooLargeToReceive:
    def __reduce__(self):
        return bytearray, (2**62,)


class Killed:
    def __reduce__(self):
        return signal.raise_signal, (signal.SIGKILL,)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("worker", "words"),
    [(TooLargeToReceive, "gradquorum: out of memory"), (Killed, "a worker process died, perhaps out of memory")],
)
def test_out_of_memory_in_a_worker_process_is_reported_in_one_line(worker, words, monkeypatch, capfd):
    monkeypatch.setattr(bench, "_Sender", lambda *_: worker())
    assert_one_line(capfd, main([*BENCH, "--processes", "1"]), words)


@pytest.mark.slow
def test_message_too_large_for_a_worker_process_is_reported_in_one_line(monkeypatch, capfd):
    monkeypatch.setattr(processes, "LENGTH", types.SimpleNamespace(size=8, pack=lambda _: template.LENGTH.pack(2**62)))
    assert_one_line(capfd, main([*BENCH, "--processes", "1"]), "a worker process died, perhaps out of memory")


@pytest.mark.slow
@pytest.mark.timeout(30)
@pytest.mark.parametrize(
    ("name", "words"), [("ThreadPoolExecutor", "gradquorum: out of memory"), ("gradquorum-connection", "out of memory")]
)
def test_failure_to_start_a_thread_is_reported_in_one_line(name, words, monkeypatch, capfd):
    def start_unless_named(thread, start=threading.Thread.start):
        (raising(NO_THREAD) if thread.name.startswith(name) else start)(thread)

    monkeypatch.setattr(threading.Thread, "start", start_unless_named)
    assert_one_line(capfd, main([*BENCH, "--processes", "1"]), words)


@pytest.mark.slow
@pytest.mark.timeout(30)
def test_command_exits_if_the_last_worker_dies_before_joining(monkeypatch, capfd):
    sender = bench._Sender
    monkeypatch.setattr(bench, "_Sender", lambda name, *rest: Killed() if name else sender(name, *rest))
    assert_one_line(capfd, main([*BENCH, "--processes", "2"]), "a worker process died")
