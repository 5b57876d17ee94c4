"""Reusable ranks for programs that may raise, abort or hang."""

import multiprocessing
import os
import signal
import sys
import tempfile
import traceback
from multiprocessing.connection import wait
from pathlib import Path

import torch.distributed as dist

POLL_SECONDS = 0.02
MAX_IDLE_POLLS = 100
"""The ranks are deadlocked if this many polls in one call find all their threads asleep.

A thread that waits for a core is not asleep. So unlike a timeout, this limit holds on a busy machine.
"""


class RaisedError(Exception):
    """A rank raised an exception. The message has its traceback."""


class CrashedError(Exception):
    """A rank died, or the ranks are deadlocked."""


class ForkedRanks:
    """The processes of one Gloo group. They start at the first call, and are replaced after a call that fails."""

    def __init__(self, num_ranks):
        self._num_ranks = num_ranks
        self._processes = []
        self._pipes = []

    def call(self, function, *arguments):
        """Call a function on every rank. Return the results by rank, or raise `RaisedError` or `CrashedError`."""
        if not self._processes:
            self._start()
        for pipe in self._pipes:
            pipe.send((function, arguments))
        try:
            return self._collect()
        except (RaisedError, CrashedError, EOFError):
            # A rank that dies makes the others raise, so look for that cause first.
            exit_codes = self.close()
            if set(exit_codes) != {-signal.SIGKILL}:
                raise CrashedError(f"a rank died; the exit codes are {exit_codes}") from None
            raise

    def close(self):
        """Kill the ranks, and return their exit codes."""
        if not self._processes:
            return []
        for process in self._processes:  # Stop them all first, so that none reacts to the death of another.
            os.kill(process.pid, signal.SIGSTOP)
        for process, pipe in zip(self._processes, self._pipes, strict=True):
            process.kill()
            process.join()
            pipe.close()
        exit_codes = [process.exitcode for process in self._processes]
        self._processes.clear()
        self._pipes.clear()
        self._folder.cleanup()
        return exit_codes

    def _start(self):
        context = multiprocessing.get_context("fork")
        self._folder = tempfile.TemporaryDirectory()
        for rank in range(self._num_ranks):
            ours, theirs = context.Pipe()
            self._pipes.append(ours)
            process = context.Process(target=self._serve, args=(rank, theirs), daemon=True)
            process.start()
            self._processes.append(process)
            theirs.close()

    def _serve(self, rank, pipe):
        for inherited in self._pipes:  # Otherwise `recv` would not notice that the parent has died.
            inherited.close()
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        store = dist.FileStore(f"{self._folder.name}/store", self._num_ranks)
        dist.init_process_group("gloo", store=store, rank=rank, world_size=self._num_ranks)
        while True:
            function, arguments = pipe.recv()
            try:
                result = function(*arguments)
                dist.barrier()  # An unmatched collective must hang this call, and not the next one.
            except Exception:
                result = RaisedError(f"rank {rank} raised:\n{traceback.format_exc()}")
            save_coverage()
            pipe.send(result)

    def _collect(self):
        results = {}
        num_idle_polls = 0
        while len(results) < self._num_ranks:
            for pipe in wait(self._pipes, POLL_SECONDS):
                results[pipe] = pipe.recv()
                if isinstance(results[pipe], RaisedError):
                    raise results[pipe]
            num_idle_polls += all(map(is_asleep, self._processes))
            if num_idle_polls == MAX_IDLE_POLLS:
                raise CrashedError("the ranks are deadlocked")
        return [results[pipe] for pipe in self._pipes]


def save_coverage():
    """Write what `make coverage` has measured so far, because the ranks end by being killed."""
    if (coverage := sys.modules.get("coverage")) and (measurement := coverage.Coverage.current()):
        measurement.get_data()


def is_asleep(process):
    threads = Path(f"/proc/{process.pid}/task").iterdir()
    try:
        return all("State:\tS" in (thread / "status").read_text() for thread in threads)
    except (FileNotFoundError, ProcessLookupError):  # A thread has just ended.
        return False
