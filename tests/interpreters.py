"""Runs Python programs in other processes. Importing a framework takes seconds, so they can fork from a server."""

import atexit
import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from multiprocessing.connection import wait
from pathlib import Path

from tests import fork_server

ROOT = Path(__file__).parents[1]
TORCH = ("torch", "torch._dynamo")  # The first optimizer imports the compiler, which takes as long as PyTorch itself.
TENSORFLOW = ("tensorflow",)

CAN_FORK = sys.platform == "linux"  # The system libraries of macOS are not fork-safe.
STARTUP_VARIABLES = (
    *("PYTHON", "COVERAGE_", "GRADQUORUM_", "LANG", "LC_", "LD_", "MALLOC_", "GLIBC_", "TMPDIR"),
    *("OMP_", "GOMP_", "MKL_", "OPENBLAS_", "CUDA_", "ATEN_", "THP_", "TORCH", "PYTORCH_", "TF_", "KERAS_"),
)
"""Prefixes of the variables that are read before the fork. Programs share a server only if they agree on these."""
MAX_SERVERS = 4

_idle_servers = {}


def python_path(*folders):
    """Return a PYTHONPATH with these folders before the inherited ones, which may hold the macOS simulation."""
    return os.pathsep.join(filter(None, [*map(str, folders), os.environ.get("PYTHONPATH")]))


def environment_with(variables):
    """Return our environment with these variables. Those that are None are removed."""
    return {name: str(value) for name, value in (os.environ | dict(variables)).items() if value is not None}


def run_python(*arguments, preload=(), variables=(), cwd=".", input="", timeout=280, status=0):
    """Run `python *arguments` in a new session, and return a `CompletedProcess` with its output as text.

    The program can import `tests`. After the timeout its process group is killed, and `TimeoutExpired` shows its stack.

    Args:
        preload: third-party modules that the program would import, such as `TORCH`. With these it is forked, so it
            shares a hash seed with other programs, and our kernels do not use PyTorch's threads. Leave this out to test
            start-up, imports, threads, memory or exit.
        variables: changes to the environment, as for `environment_with`.
        status: the exit code to assert, or None to accept any.
    """
    arguments = ["-X", "faulthandler", *map(str, arguments)]
    environment = environment_with({"PYTHONPATH": python_path(ROOT), **dict(variables)})
    with _file_with(input) as stdin:
        if preload and CAN_FORK:
            starting = _fork(arguments, tuple(preload), environment, cwd, stdin)
        else:
            pipes = {"stdin": stdin, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
            command = [sys.executable, *arguments]
            starting = subprocess.Popen(command, env=environment, cwd=cwd, text=True, start_new_session=True, **pipes)
        with starting as process:
            stdout, stderr = _finish(process, timeout)
    assert status in (None, process.returncode), f"exit code {process.returncode}\n{stdout}\n{stderr}"
    return subprocess.CompletedProcess(process.args, process.returncode, stdout, stderr)


def _finish(process, timeout):
    try:
        return process.communicate(timeout=timeout)
    except BaseException as error:  # This includes Ctrl-C and pytest's own timeout.
        try:
            _kill(process, "SIGABRT")  # This makes faulthandler print the stacks.
            with contextlib.suppress(subprocess.TimeoutExpired):
                error.add_note("\n".join(process.communicate(timeout=10)))
        finally:
            _kill(process, "SIGKILL")
        raise


def _kill(process, signal_name):
    if os.name == "nt":
        subprocess.run(["taskkill", "/f", "/t", "/pid", str(process.pid)], capture_output=True)
        process.kill()
        return
    with contextlib.suppress(ProcessLookupError, PermissionError):  # macOS raises the latter for a group of zombies.
        os.killpg(process.pid, signal.Signals[signal_name])


@contextlib.contextmanager
def _file_with(text):
    with tempfile.TemporaryFile("w+") as file:
        file.write(text)
        file.seek(0)
        yield file


def _split_options(arguments):
    """Return the interpreter's options, and the program with its arguments."""
    index = 0
    while arguments[index].startswith("-") and arguments[index] not in ("-c", "-m"):
        index += 2 if arguments[index] in ("-W", "-X") else 1
    return tuple(arguments[:index]), arguments[index:]


@contextlib.contextmanager
def _fork(arguments, modules, environment, cwd, stdin):
    options, program = _split_options(arguments)
    key = options, modules, frozenset(item for item in environment.items() if item[0].startswith(STARTUP_VARIABLES))
    server = _idle_servers.pop(key, None) or _Server(options, modules, environment)
    try:
        with (
            _file_with(json.dumps([program, os.path.abspath(cwd), environment])) as request,
            contextlib.closing(_Child(server, [sys.executable, *arguments])) as child,
        ):
            child.start(request, stdin)
            yield child
    except BaseException:
        server.close()  # It may still owe a reply, which the next program would take for its own.
        raise
    _idle_servers[key] = server
    close_servers(keep=MAX_SERVERS)


@atexit.register
def close_servers(keep=0):
    """Close all servers but the most recently used ones. Each holds hundreds of megabytes."""
    while len(_idle_servers) > keep:
        _idle_servers.pop(next(iter(_idle_servers))).close()


class _Server:
    """A process that runs `fork_server.py`, for one program at a time."""

    def __init__(self, options, modules, environment):
        self.connection, theirs = socket.socketpair()
        self.connection.settimeout(280)
        with theirs:
            command = [sys.executable, *options, fork_server.__file__, str(theirs.fileno()), *modules]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
            self._process = subprocess.Popen(command, env=environment, pass_fds=[theirs.fileno()], text=True, **pipes)

    def receive(self):
        with contextlib.suppress(ConnectionError):
            if reply := self.connection.recv(fork_server.REPLY.size):
                return fork_server.REPLY.unpack(reply)[0]
        raise RuntimeError(f"the fork server has died:\n{self._process.stdout.read()}")

    def close(self):
        with self.connection, self._process:
            self._process.kill()


class _Child:
    """A forked program, with the part of `Popen`'s interface that `run_python` uses."""

    def __init__(self, server, args):
        self.args = args
        self.pid = self.returncode = None
        self._server = server
        self._output = {}

    def start(self, request, stdin):
        readers, writers = zip(os.pipe(), os.pipe(), strict=True)
        self._output = {reader: bytearray() for reader in readers}
        with contextlib.suppress(ConnectionError):  # `receive` says why the server has died.
            socket.send_fds(self._server.connection, [b"!"], [request.fileno(), stdin.fileno(), *writers])
        for writer in writers:
            os.close(writer)
        self.pid = self._server.receive()

    def communicate(self, timeout):
        deadline = time.monotonic() + timeout
        pending = list(self._output)
        if self.returncode is None:
            pending.append(self._server.connection)
        while pending:
            if time.monotonic() > deadline:
                raise subprocess.TimeoutExpired(self.args, timeout)
            for source in wait(pending, deadline - time.monotonic()):
                if source is self._server.connection:
                    self.returncode = self._server.receive()
                    pending.remove(source)
                elif chunk := os.read(source, 1 << 16):
                    self._output[source] += chunk
                else:
                    pending.remove(source)
        return [text.decode().replace("\r\n", "\n").replace("\r", "\n") for text in self._output.values()]

    def close(self):
        for reader in self._output:
            os.close(reader)
