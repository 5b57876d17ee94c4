"""Helpers for the device placement of operations."""

from __future__ import annotations

import contextlib
import gc
from collections.abc import Iterator

import tensorflow as tf

GRAPH_TARGET = "graph"
"""The value of the `target` argument that makes an accumulator or optimizer use only TensorFlow's own operations.

This value works on any device. On a cluster's devices, it is also the default.
"""


def is_in_cluster(device: str | None) -> bool:
    """Return whether a device belongs to a cluster, and not to a local session."""
    spec = tf.DeviceSpec.from_string(device or "")
    return bool(spec.job not in (None, "localhost") or spec.task or spec.replica)


def is_served_here(device: str) -> bool | None:
    """Return whether a device belongs to a `tf.distribute.Server` in this process.

    Return None if no server in this process knows the device's job, such as "ps". The device's server may then still be
    started here later.

    TensorFlow keeps no list of servers, so this function finds them through the garbage collector.
    """
    spec = tf.DeviceSpec.from_string(device)
    servers = [one.server_def for one in gc.get_referrers(tf.distribute.Server) if type(one) is tf.distribute.Server]
    if any(spec.job in (None, server.job_name) and spec.task in (None, server.task_index) for server in servers):
        return True
    if any(job.name == spec.job for server in servers for job in server.cluster.job):
        return False
    return None


def current_device() -> str:
    """Return the device that a new operation would be placed on."""
    # `tf.device` accepts a function that picks a device for each operation, so we must create an operation to find out.
    return str(tf.no_op(name="device_probe").device)


def host_of(device: str) -> str:
    """Return the CPU device in the same TensorFlow job and task as `device`."""
    return str(tf.DeviceSpec.from_string(device).replace(device_type="CPU", device_index=0).to_string())


@contextlib.contextmanager
def on_device(device: str) -> Iterator[None]:
    """Build operations on exactly this device, ignoring any enclosing `tf.device` or `colocate_with` scope."""
    graph = tf.compat.v1.get_default_graph()
    with graph.colocate_with(None, ignore_existing=True), graph.device(None), graph.device(device):
        yield
