"""Imports modules once, and forks a child for each program that `tests.interpreters` sends.

Usage: python fork_server.py SOCKET_DESCRIPTOR MODULE...
"""

import gc
import importlib
import json
import os
import runpy
import socket
import struct
import sys
import types
import warnings

REPLY = struct.Struct("i")
"""Each request gets two replies: the child's pid, and later its exit code."""


def preload(modules):
    """Import modules, and return the environment variables that they have set."""
    before = dict(os.environ)
    gc.disable()
    for name in modules:
        importlib.import_module(name)
    gc.freeze()  # A collection in a child would copy every page that it visits.
    gc.enable()
    sys.stdout.flush()
    return dict(os.environ.items() - before.items())


def serve(connection):
    """Fork for each request. Only a child returns, with the request's file and its three standard streams."""
    while descriptors := socket.recv_fds(connection, 1, 4)[1]:
        with warnings.catch_warnings(action="ignore"):  # Python warns about OpenBLAS's threads, which are fork-safe.
            child = os.fork()
        if not child:
            os.setsid()
            connection.sendall(REPLY.pack(os.getpid()))
            return descriptors
        for descriptor in descriptors:
            os.close(descriptor)
        connection.sendall(REPLY.pack(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])))
    os._exit(0)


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


def main(descriptor, *modules):
    if not sys.flags.safe_path:
        del sys.path[0]
    variables = preload(modules)
    with socket.socket(fileno=int(descriptor)) as connection:
        request, *streams = serve(connection)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    with open(request, "rb") as file:
        program, folder, environment = json.load(file)
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(environment | variables)
    importlib.invalidate_caches()
    # With a common seed, a program that forgets to set its own would seem deterministic.
    for name in {"numpy.random", "torch"} & sys.modules.keys():
        sys.modules[name].seed()
    execute(*program)


if __name__ == "__main__":
    main(*sys.argv[1:])
