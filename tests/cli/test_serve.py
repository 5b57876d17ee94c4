"""Startup and shutdown of ``gradquorum serve``, and the effect of a shutdown on takes and clients."""

import contextlib
import os
import resource
import signal
import subprocess

import pytest

import gradquorum as gq
from gradquorum.targets.server.protocol.sockets import is_answered
from tests.support import STRICT_PYTHON, TIMEOUT, accept, wait_until
from tests.targets.server.rows import ROWS, sparse


@contextlib.contextmanager
def killed_afterwards(process):
    with process:
        try:
            yield process
        finally:
            process.kill()


def serve(address, *options):
    command = [*STRICT_PYTHON, "-m", "gradquorum", "serve", "--address", str(address), *options]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    assert "listening" in process.stdout.readline()
    return process


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGHUP])
def test_signal_cancels_waiting_takes_and_serve_exits_with_0(tmp_path, run_thread, number):
    address = tmp_path / "server"
    before = signal.signal(signal.SIGHUP, signal.SIG_DFL)  # Under nohup, the child would inherit an ignored SIGHUP.
    try:
        process = serve(address)
    finally:
        signal.signal(signal.SIGHUP, before)
    with killed_afterwards(process):
        acc = sparse(str(address))
        call = run_thread(acc.take_grad, 1)
        future = acc.submit_take(1)
        accept(acc, [0], ROWS[:1])
        accept(acc, [0], ROWS[:1])
        assert call.result().num_gradients == future.result(TIMEOUT).num_gradients == 1  # Both takes were waiting.
        call, future = run_thread(acc.take_grad, 1), acc.submit_take(2)
        process.send_signal(number)
        errors = [call.error(), future.exception(TIMEOUT)]
        assert process.wait(TIMEOUT) == 0
        assert process.stderr.read() == ""
    assert {type(error) for error in errors} <= {gq.CancelledError, gq.ClosedError}
    assert isinstance(errors[1], gq.CancelledError)
    assert "TakeGrad operation was cancelled" in str(errors[1])
    assert list(tmp_path.iterdir()) == []
    with pytest.raises(gq.ClosedError):
        acc.num_accumulated()


@pytest.mark.slow
def test_serve_exits_on_sigterm_even_if_it_inherited_it_blocked(tmp_path):
    before = signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})  # The child inherits the signal mask.
    try:
        process = serve(tmp_path / "server")
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, before)
    with killed_afterwards(process):
        process.terminate()
        assert process.wait(TIMEOUT) == 0


@pytest.mark.slow
def test_serve_raises_its_open_file_limit_to_the_hard_limit(tmp_path):
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(200, limits[1]), limits[1]))
    try:
        process = serve(tmp_path / "server")
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    with killed_afterwards(process):
        assert resource.prlimit(process.pid, resource.RLIMIT_NOFILE) == (limits[1], limits[1])


@pytest.mark.slow
def test_serve_rejects_a_url_and_quotes_it_unchanged():
    command = [*STRICT_PYTHON, "-m", "gradquorum", "serve", "--address", "tcp://0.0.0.0:80"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert done.returncode == 1
    assert "got the URL 'tcp://0.0.0.0:80'" in done.stderr


@pytest.mark.slow
def test_serve_exits_with_0_despite_a_broken_pipe(tmp_path):
    with serve(tmp_path / "server") as process:
        process.stdout.close()
        process.terminate()
        assert process.wait(TIMEOUT) == 0
        assert process.stderr.read() == ""


@pytest.mark.slow
def test_serve_works_and_exits_with_0_with_stdout_on_a_full_disk(tmp_path):
    command = [*STRICT_PYTHON, "-m", "gradquorum", "serve", "--address", str(tmp_path / "server")]
    with (
        open("/dev/full", "w") as full,
        killed_afterwards(subprocess.Popen(command, stdout=full, stderr=subprocess.PIPE)) as process,
    ):
        wait_until(lambda: is_answered(str(tmp_path / "server")), "the server")
        assert sparse(str(tmp_path / "server")).num_accumulated() == 0
        process.terminate()
        assert process.wait(TIMEOUT) == 0
        assert process.stderr.read() == b""


@pytest.mark.slow
def test_serve_reopens_closed_standard_streams_on_dev_null(tmp_path):
    command = ["sh", "-c", 'exec "$@" <&- >&- 2>&-', "sh", *STRICT_PYTHON, "-m", "gradquorum", "serve"]
    with killed_afterwards(subprocess.Popen([*command, "--address", str(tmp_path / "server")])) as process:
        wait_until((tmp_path / "server").exists, "the server")
        assert {os.readlink(f"/proc/{process.pid}/fd/{number}") for number in range(3)} == {"/dev/null"}
        process.terminate()
        assert process.wait(TIMEOUT) == 0
