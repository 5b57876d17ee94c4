"""Starts and kills the processes of a cluster, which run `tasks.py`."""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

from tests.support import TIMEOUT


def free_addresses():
    """Return the addresses of two parameter servers and three workers."""
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(5)]
        addresses = [f"127.0.0.1:{each.getsockname()[1]}" for each in sockets]
    return {"ps": addresses[:2], "worker": addresses[2:]}


@contextlib.contextmanager
def open_launcher():
    """Start the process that imports TensorFlow once, and forks the tasks."""
    command = [sys.executable, str(Path(__file__).with_name("tasks.py"))]
    environment = os.environ | {"TF_CPP_MIN_LOG_LEVEL": "3", "CUDA_VISIBLE_DEVICES": "-1"}
    with subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment
    ) as process:
        yield process


class Training:
    """The five processes of one training run. `options` are passed to `tasks.Task`."""

    def __init__(self, launcher, folder, **options):
        self._launcher = launcher
        self._folder = folder
        self._options = {"cluster": free_addresses(), "folder": str(folder), **options}
        self._pids = {}

    def __enter__(self):
        for job, addresses in self._options["cluster"].items():
            for index in range(len(addresses)):
                self.start(job, index)
        return self

    def __exit__(self, *_):
        for task in list(self._pids):
            self.kill(*task)

    def start(self, job, index):
        self._pids[job, index] = self._ask({"job": job, "index": index, **self._options})

    def kill(self, job, index):
        self._ask({"kill": self._pids.pop((job, index))})

    def freeze(self, job, index):
        """Stop a process but leave its connections open, as when a machine vanishes."""
        os.kill(self._pids[job, index], signal.SIGSTOP)

    def order(self, what):
        """Tell the chief to "save" or to "stop"."""
        (self._folder / what).touch()

    def events(self, index, kind):
        """Return the events of this kind that a worker has recorded, across all its restarts."""
        return [json.loads(line) for line in self._lines(index, kind)]

    def wait_for(self, index, kind, count=1):
        """Wait until a worker has recorded `count` events of this kind, and return event number `count`."""
        deadline = time.monotonic() + TIMEOUT
        while len(lines := self._lines(index, kind)) < count:
            assert not (errors := [text for each in range(3) for text in self.events(each, "error")]), errors[0]
            assert time.monotonic() < deadline, f"worker {index} has {len(lines)} of {count} events {kind!r}"
            time.sleep(0.02)
        return json.loads(lines[count - 1])

    def wait_for_progress(self, *indices):
        """Wait until each of these workers has run more steps than its spare tokens alone would allow."""
        for index in indices:
            self.wait_for(index, "run", len(self._lines(index, "run")) + 12)

    def _lines(self, index, kind):
        """Return the events unparsed. Parsing thousands of them at each poll would starve the workers."""
        path = self._folder / f"{kind}-{index}"
        path.touch()
        return path.read_bytes().split(b"\n")[:-1]

    def _ask(self, request):
        print(json.dumps(request), file=self._launcher.stdin, flush=True)
        return int(self._launcher.stdout.readline())
