"""Decides whether TensorFlow's servers may start, and finds their addresses."""

from __future__ import annotations

import importlib.util
import socket

from benchmarks.harness.network import NOT_CONFINED, is_confined


def reason_to_skip() -> str | None:
    """Return why no server can be started here, or None if one can."""
    if importlib.util.find_spec("tensorflow") is None:
        return "it needs TensorFlow, which make bench RIVALS=1 installs"
    return None if is_confined() else NOT_CONFINED


def free_cluster(num_workers: int) -> dict[str, list[str]]:
    """Return a cluster specification with local ports that are currently free. Exit if they would be exposed."""
    if not is_confined():
        raise SystemExit(NOT_CONFINED)
    sockets = [socket.create_server(("localhost", 0)) for _ in range(num_workers + 1)]
    addresses = [f"localhost:{sock.getsockname()[1]}" for sock in sockets]
    for sock in sockets:
        sock.close()
    return {"ps": addresses[:1], "worker": addresses[1:]}
