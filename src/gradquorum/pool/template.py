"""The template process, a fork server for a pool's workers. It imports the frameworks once, so workers start quickly.

The template is a fresh interpreter that computes nothing, so it has no threads or locks that a fork could break. It
never imports the main module of the chief, so the user's script does not run a second time.

The template and its workers form a process group. When the chief dies, its end of the `lifeline` socket closes, and the
kernel then kills the whole group.
"""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import select
import signal
import socket
import struct
import sys
import traceback
from typing import NoReturn

from gradquorum.core.system.forks import at_fork
from gradquorum.core.system.limits import forbid_core_dumps
from gradquorum.core.system.sockets import kill_group_on_event
from gradquorum.pool.pickling import decode, encode
from gradquorum.pool.worker import Worker
from gradquorum.targets.server.protocol.routes import Route, follow_routes

COMMAND = struct.Struct("qq")
"""A command from the chief: a worker's unique number, and then 1 to start that worker or 0 to stop it.

Only a stop command gets a reply, which holds the same number and the worker's exit code.
"""
LENGTH = struct.Struct("Q")
"""The length prefix of each message between the chief and a worker."""


def main(control_descriptor: int, lifeline: int, modules: list[str]) -> None:
    """Import modules, then start and stop workers until the chief ends this process."""
    _die_with_chief(lifeline)
    forbid_core_dumps()
    _preload(modules)
    control, processes = socket.socket(fileno=control_descriptor), dict[int, int]()
    control.setblocking(True)
    signal.signal(signal.SIGTERM, lambda *_: _end(processes))
    while True:
        command, descriptors, _, _ = socket.recv_fds(control, COMMAND.size, 1)
        if not command:
            _end(processes)
        serial, starts = COMMAND.unpack(command)
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])  # Block SIGTERM until `processes` is accurate again.
        if not starts:
            control.send(COMMAND.pack(serial, _kill(processes.pop(serial)) if serial in processes else -signal.SIGKILL))
        elif process := os.fork():
            processes[serial] = process
            os.close(descriptors[0])
        else:
            control.close()
            _run_worker(socket.socket(fileno=descriptors[0]))
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])


def _preload(modules: list[str]) -> None:
    """Import modules, and exempt their objects from garbage collection.

    The collector writes to each object that it visits, which would make every forked worker copy the object's page.
    """
    gc.disable()
    for name in modules:
        importlib.import_module(name)
    gc.freeze()
    gc.enable()


def _die_with_chief(lifeline: int) -> None:
    """Have the kernel kill our process group when the chief's socket closes. This needs no thread and no GIL."""
    kill_group_on_event(lifeline)
    poll = select.poll()
    poll.register(lifeline, select.POLLIN)
    if poll.poll(0):  # The chief has already died.
        os._exit(0)


def _kill(process: int) -> int:
    os.kill(process, signal.SIGKILL)
    return os.waitstatus_to_exitcode(os.waitpid(process, 0)[1])


def _end(processes: dict[int, int]) -> NoReturn:
    """Kill and reap all workers, then exit. We reap them because a container's init process might not."""
    for process in processes.values():
        os.kill(process, signal.SIGKILL)
    for process in processes.values():
        os.waitpid(process, 0)
    os._exit(0)


def _run_worker(connection: socket.socket) -> NoReturn:
    """Answer the chief's requests in a forked worker, until the connection closes."""
    try:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGTERM])
        connection.set_inheritable(False)
        at_fork(after_in_child=connection.close)  # A child that kept the socket open would hide this worker's death.
        # Without SCHED_BATCH, a waking worker would preempt the chief before the other workers have their batches.
        with contextlib.suppress(OSError):
            if os.sched_getscheduler(0) == os.SCHED_OTHER:
                os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
        worker = Worker()
        with contextlib.suppress(ConnectionError, MemoryError):  # No traceback: the chief reports the worker's exit.
            while True:
                context, request = decode(_read(connection, LENGTH.unpack(_read(connection, LENGTH.size))[0]))
                if context is not None:
                    _adopt_context(*context)
                answer = encode(worker.handle(request))
                connection.sendall(LENGTH.pack(len(answer)) + answer)
    except BaseException:
        traceback.print_exc()
    finally:
        os._exit(1)


def _read(connection: socket.socket, num_bytes: int) -> bytes:
    content = connection.recv(num_bytes, socket.MSG_WAITALL)
    while len(content) < num_bytes:
        if not (more := connection.recv(num_bytes - len(content), socket.MSG_WAITALL)):
            raise ConnectionResetError
        content += more
    return content


def _adopt_context(path: list[str], folder: str, routes: dict[str, Route]) -> None:
    """Adopt the chief's `sys.path` and working directory.

    `routes` tells this worker how to connect to the accumulator servers that run in the chief's process.
    """
    follow_routes(routes)
    sys.path[:] = path
    importlib.invalidate_caches()
    with contextlib.suppress(OSError):
        os.chdir(folder)
