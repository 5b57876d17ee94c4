"""Fixtures for an in-process cluster, used by the tests that kill no process."""

import contextlib
import subprocess
import sys

import pytest

from tests.support import TIMEOUT
from tests.tensorflow.cluster.processes import free_addresses


class LocalCluster:
    """Two parameter servers and three workers."""

    def __init__(self, v1):
        self._v1 = v1
        self.spec = v1.train.ClusterSpec(free_addresses())
        self._servers = [v1.train.Server(self.spec, "ps", index) for index in range(2)]
        self._workers = [v1.train.Server(self.spec, "worker", index) for index in range(3)]
        self.masters = [worker.target for worker in self._workers]
        self.config = v1.ConfigProto(operation_timeout_in_ms=int(TIMEOUT * 1000))

    @contextlib.contextmanager
    def graph(self, index):
        """Create a new default graph for the worker with this index."""
        v1 = self._v1
        setter = v1.train.replica_device_setter(cluster=self.spec, worker_device=f"/job:worker/task:{index}")
        with v1.Graph().as_default() as graph, v1.device(setter):
            yield graph

    def session(self, index, graph=None):
        return self._v1.Session(self.masters[index], graph, self.config)

    def reset(self):
        self._v1.Session.reset(self.masters[0])


@pytest.fixture(scope="session")
def v1(tf):
    return tf.compat.v1


@pytest.fixture(scope="session")
def shared_cluster(v1):
    return LocalCluster(v1)  # The cluster is shared, because TensorFlow cannot stop a server.


@pytest.fixture
def tf_cluster(shared_cluster):
    yield shared_cluster
    shared_cluster.reset()


@pytest.fixture
def quick_watchdog(gqtf, monkeypatch):
    """Make blocked steps log at once, and a silent chief count as lost after three missed heartbeats."""
    monkeypatch.setattr(gqtf.optimizer.watchdog, "SAMPLE_SECONDS", 0.05)
    monkeypatch.setattr(gqtf.optimizer.watchdog, "REPORT_SECONDS", 0)
    monkeypatch.setattr(gqtf.cluster.chief_monitor, "SILENCE_SECONDS", 3)


@pytest.fixture
def remote_master(tf):
    """The address of a server in another process."""
    code = "import tensorflow as tf; s = tf.distribute.Server({'localhost': ['127.0.0.1:0']}); print(s.target); input()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
    with subprocess.Popen([sys.executable, "-uc", code], text=True, **pipes) as process:
        yield process.stdout.readline().strip()
        process.kill()
