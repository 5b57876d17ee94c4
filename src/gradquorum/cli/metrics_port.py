"""The HTTP endpoint of `gradquorum serve --metrics`.

The endpoint runs in the accumulator server's process. It limits the number and duration of HTTP connections, so that
they cannot use up that process's threads and file descriptors.
"""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from socketserver import ThreadingMixIn
from typing import Any
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

from prometheus_client import REGISTRY, make_wsgi_app

from gradquorum.metrics import ServerCollector

_MAX_SECONDS = 10.0
"""The time limit for one request and its response."""
_ACCEPT_RETRY_SECONDS = 0.1
_MAX_CLIENTS = 16
"""The maximum number of concurrent clients. Each uses a thread and a file descriptor."""


class _Handler(WSGIRequestHandler):
    def log_message(self, format: str, *args: Any) -> None:
        """Log nothing."""


class _MetricsServer(ThreadingMixIn, WSGIServer):
    daemon_threads = True

    def __init__(self, host: str, port: int) -> None:
        self._free_slots = threading.BoundedSemaphore(_MAX_CLIENTS)
        self.address_family, _, _, _, address = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        super().__init__(address[:2], _Handler)  # type: ignore[arg-type]
        self.set_app(make_wsgi_app(REGISTRY))

    def get_request(self) -> Any:
        """Accept a connection."""
        try:
            return super().get_request()
        except OSError:  # We are out of file descriptors, and the connection stays queued. Sleep to avoid a busy loop.
            time.sleep(_ACCEPT_RETRY_SECONDS)
            raise

    def process_request(self, request: Any, client_address: Any) -> None:
        """Handle a request in a new thread, or close the connection if there are too many clients."""
        if not self._free_slots.acquire(blocking=False):
            self.shutdown_request(request)
            return
        try:
            super().process_request(request, client_address)
        except BaseException:
            self._free_slots.release()
            raise

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        """Handle a request within the time limit, then free the client's slot."""
        deadline = threading.Timer(_MAX_SECONDS, _hang_up, [request])
        try:
            deadline.start()
            super().process_request_thread(request, client_address)
        finally:
            deadline.cancel()
            self._free_slots.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Log nothing: errors only mean that a client was slow or has disconnected."""


def _hang_up(connection: socket.socket) -> None:
    """Shut a connection down, which wakes a thread that is blocked on it."""
    with contextlib.suppress(OSError):  # The connection may be closed already.
        connection.shutdown(socket.SHUT_RDWR)


def serve_metrics(address: str, authkey: bytes | None, host: str, port: int) -> str:
    """Serve metrics at `host` and `port` from a background thread, and return their URL.

    `address` and `authkey` are those of the accumulator server that the metrics describe.

    Raises:
        OSError: `host` and `port` cannot be bound.
    """
    http_server = _MetricsServer(host, port)
    REGISTRY.register(ServerCollector(address, authkey))
    threading.Thread(target=http_server.serve_forever, name="gradquorum-metrics", daemon=True).start()
    return f"http://{f'[{host}]' if ':' in host else host}:{http_server.server_port}/metrics"
