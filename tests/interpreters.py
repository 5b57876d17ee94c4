"""Runs Python programs in other processes. Importing a framework takes seconds, so they can fork from a server."""

import atexit
import contextlib
import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[1]
TORCH = ("torch", "torch._dynamo")  # The first optimizer imports the compiler, which takes as long as PyTorch itself.
TENSORFLOW = ("tensorflow",)
RAY = ("gradquorum.targets.ray.coordinator.actor",)  # `fork_client` adds what every worker of Ray imports.

CAN_FORK = sys.platform == "linux"  # The system libraries of macOS are not fork-safe.


def python_path(*folders):
    """Return a PYTHONPATH with these folders before the inherited ones, which may hold the macOS simulation."""
    return os.pathsep.join(filter(None, [*map(str, folders), os.environ.get("PYTHONPATH")]))


def environment_with(variables):
    """Return our environment with these variables. Those that are None are removed."""
    return {name: str(value) for name, value in (os.environ | dict(variables)).items() if value is not None}


def ray_authentication():
    """Return the variables that give a new Ray cluster and its clients a token of their own."""
    return {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": secrets.token_hex(32)}


def share_fork_servers():
    """Let this process and its descendants use the same fork servers, which end with this process."""
    if "FORK_SERVER_FOLDER" not in os.environ:
        folder = os.environ["FORK_SERVER_FOLDER"] = tempfile.mkdtemp(prefix="fork-servers-")
        owner = os.getpid()
        atexit.register(lambda: os.getpid() == owner and shutil.rmtree(folder, ignore_errors=True))


def disable_fork_servers():
    """Make this process and its descendants start each program in a new interpreter."""
    os.environ.update(FORK_SERVER_DISABLED="1", FORK_SERVER_MODULES="")


def uses_fork_servers():
    return CAN_FORK and "FORK_SERVER_DISABLED" not in os.environ


def preloading(modules, environment=os.environ):
    """Return the variables under which each new Python forks from a server that has imported these modules.

    That includes the processes that a program starts, such as ranks and workers. A forked program differs a little:

    * Its pid and its parent are not those of the process that was started.
    * It shares a hash seed with other programs.
    * Our kernels do not use PyTorch's threads in it.

    So do not preload to test start-up, imports, threads, memory or the process tree. To rule out that these differences
    cause a failure, run pytest with ``--no-fork-server``.
    """
    if not modules or not uses_fork_servers():
        return {"FORK_SERVER_MODULES": ""}
    folders = [str(ROOT / "tests" / "forking"), *environment.get("PYTHONPATH", "").split(os.pathsep)]
    return dict(FORK_SERVER_MODULES=" ".join(modules), PYTHONPATH=os.pathsep.join(filter(None, dict.fromkeys(folders))))


@contextlib.contextmanager
def preloaded(modules):
    """Apply `preloading` to the processes that start inside the block."""
    variables = preloading(modules)
    before = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            del os.environ[name]
        os.environ.update(before)


def run_python(*arguments, preload=(), variables=(), cwd=".", input="", timeout=280, status=0):
    """Run `python *arguments` in a new session, and return a `CompletedProcess` with its output as text.

    The program can import `tests`. After the timeout its process group is killed, and `TimeoutExpired` shows its stack.

    Args:
        preload: modules that the program would import, such as `TORCH`. See `preloading`.
        variables: changes to the environment, as for `environment_with`.
        status: the exit code to assert, or None to accept any.
    """
    command = [sys.executable, *map(str, arguments)]
    environment = environment_with({"PYTHONPATH": python_path(ROOT), "PYTHONFAULTHANDLER": 1, **dict(variables)})
    environment |= preloading(preload, environment)
    with _file_with(input) as stdin:
        pipes = {"stdin": stdin, "stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        with subprocess.Popen(command, env=environment, cwd=cwd, text=True, start_new_session=True, **pipes) as process:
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
