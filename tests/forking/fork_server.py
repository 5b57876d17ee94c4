"""Imports modules once, and forks a process for each program that `fork_client` sends.

Usage: python fork_server.py MODULE..., with a listening socket as standard input. The server exits when the socket's
file is removed.
"""

import contextlib
import fcntl
import gc
import importlib
import marshal
import os
import runpy
import select
import signal
import socket
import sys
import threading
import time
import types
import warnings

MAX_IDLE_SECONDS = 240  # A server holds hundreds of megabytes.


def fork():
    with warnings.catch_warnings(action="ignore"):  # Python warns about OpenBLAS's threads, which are fork-safe.
        return os.fork()


def preload(modules):
    """Import modules, and return the environment variables that they have set."""
    before = dict(os.environ)
    gc.disable()
    for name in modules:
        with contextlib.suppress(ModuleNotFoundError):
            importlib.import_module(name)
    gc.freeze()  # A collection in a child would copy every page that it visits.
    gc.enable()
    sys.stdout.flush()
    return dict(os.environ.items() - before.items())


def serve(listener):
    """Fork for each client. Only a child returns, with the connection."""
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    idle_seconds = 0
    while idle_seconds < MAX_IDLE_SECONDS and os.path.exists(listener.getsockname()):
        idle_seconds += 1
        if select.select([listener], [], [], 1)[0]:
            idle_seconds = 0
            connection, _ = listener.accept()
            if not fork():
                signal.signal(signal.SIGCHLD, signal.SIG_DFL)
                return connection
            connection.close()
    os._exit(0)


def supervise(pid, connection):
    """Send the program's exit code to the client. If the client dies first, kill the program and its group."""

    def kill_with_client():
        with contextlib.suppress(OSError):
            connection.recv(1)
        if not has_exited.is_set():
            os.kill(pid, signal.SIGKILL)
            os.killpg(pid, signal.SIGKILL)

    has_exited = threading.Event()
    killer = threading.Thread(target=kill_with_client)
    killer.start()
    code = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    has_exited.set()
    with contextlib.suppress(OSError):
        connection.sendall(marshal.dumps(code))
    killer.join()
    if code == -signal.SIGABRT:  # The program has timed out. Its children get a moment to print their stacks.
        time.sleep(1)
        os.killpg(pid, signal.SIGKILL)
    os._exit(0)


def receive_descriptors(connection):
    """Return the client's open files, with numbers too high to collide with those that they have in the client."""
    copies = []
    for descriptor in socket.recv_fds(connection, 1, 250)[1]:
        copies.append(fcntl.fcntl(descriptor, fcntl.F_DUPFD, 700))
        os.close(descriptor)
    return copies


def join_gradquorum_run(client_pid):
    """Repeat the startup code of `gradquorum run`, which did nothing in the server."""
    if os.environ["GRADQUORUM_RUN_PID"] == str(client_pid):
        os.environ["GRADQUORUM_RUN_PID"] = str(os.getpid())
    if startup := sys.modules.get("_gradquorum_startup"):
        startup.__spec__.loader.exec_module(startup)


def add_to_path(folder):
    if not sys.flags.safe_path:
        sys.path.insert(0, folder)


def execute(first, *rest):
    """Run a script, `-c CODE` or `-m MODULE` as Python does, in a `__main__` that lasts until exit."""
    module = sys.modules["__main__"] = types.ModuleType("__main__")
    if first == "-m":
        sys.argv[:] = first, *rest[1:]
        add_to_path(os.getcwd())
        runpy._run_module_as_main(rest[0])
    elif first == "-c":
        sys.argv[:] = first, *rest[1:]
        add_to_path("")
        exec(rest[0], vars(module))
    else:
        sys.argv[:] = first, *rest
        add_to_path(os.path.dirname(os.path.realpath(first)))
        module.__file__ = os.path.abspath(first)
        with open(first, "rb") as file:
            code = compile(file.read(), module.__file__, "exec")
        exec(code, vars(module))


def main(*modules):
    if fork():  # The server must be no child of the client that started it.
        os._exit(0)
    if not sys.flags.safe_path:
        del sys.path[0]
    variables = preload(modules)
    with socket.socket(fileno=0) as listener:
        connection = serve(listener)

    with connection, connection.makefile("rb") as request:
        descriptors = receive_descriptors(connection)
        numbers, client_pid, folder, environment, program = marshal.load(request)
        if pid := fork():
            for descriptor in descriptors:
                os.close(descriptor)
            supervise(pid, connection)
        os.setsid()
        connection.sendall(marshal.dumps(os.getpid()))

    for descriptor, number in zip(descriptors, numbers, strict=True):
        os.dup2(descriptor, number)
        os.close(descriptor)
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(variables | environment)
    importlib.invalidate_caches()
    # With a common seed, a program that forgets to set its own would seem deterministic.
    for name in {"numpy.random", "torch"} & sys.modules.keys():
        sys.modules[name].seed()
    if "GRADQUORUM_RUN_PID" in os.environ:
        join_gradquorum_run(client_pid)
    execute(*program)


if __name__ == "__main__":
    main(*sys.argv[1:])
