"""The routes by which a pool's workers reach the servers in their chief's process."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from gradquorum.core.system.forks import at_fork


class Route(NamedTuple):
    """A way to reach a server even if its socket file and key file are deleted.

    The server's process keeps the socket file open, and `path` names that file descriptor under /proc.
    """

    path: str
    key: bytes


own_routes: dict[str, Route] = {}
"""The routes to this process's servers, by address. A worker pool passes them to its worker processes."""
_followed_routes: dict[str, Route] = {}
"""The routes through which this process connects to servers, by address."""


at_fork(after_in_child=own_routes.clear)


def follow_routes(routes: Mapping[str, Route]) -> None:
    """Use these routes for later connections. The caller must not outlive the process that runs these servers."""
    for path in _followed_routes.keys() - routes.keys():
        del _followed_routes[path]
    _followed_routes.update(routes)


def followed_route(path: str) -> Route | None:
    """Return the route through which this process connects to a server, if any."""
    return _followed_routes.get(path)


def outlives_this_process(path: str) -> bool:
    """Return whether a server lives at least as long as this process.

    That holds for the servers passed to `follow_routes`. If such a server does not reply, it is only suspended or busy.
    """
    return path in _followed_routes
