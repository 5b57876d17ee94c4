"""Runs the worker of a pool on Ray in the test's process, which is quicker, and lets the test count its calls."""

import torch

from gradquorum.pool.backend import AbstractBackend
from gradquorum.pool.pickling import unpack
from gradquorum.pool.worker import Worker


class InlineBackend(AbstractBackend):
    """Stands in for the actors with one worker in this process, which has the chief's modules already."""

    def start(self, worker):
        self._worker, self._requests = Worker(), []

    def stop(self, worker):
        return "stopped"

    def send(self, worker, request):
        if request.job is not None:
            self._worker._job = unpack(request.job.content)[-1]
        self._requests.append(request._replace(job=None, program=None))

    def receive(self, timeout):
        return [(0, self._worker._answer(self._requests.pop()))] if self._requests else []

    def close(self):
        self.start(0)


def replace_actors(monkeypatch):
    monkeypatch.setattr("gradquorum.pool.loop.ActorBackend", lambda *options: InlineBackend())
    monkeypatch.setattr(torch, "set_num_threads", lambda count: None)
