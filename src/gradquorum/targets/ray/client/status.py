"""The status of all accumulators in all namespaces of a Ray cluster.

Asking for the status does not make this process a client of the accumulator, so it does not prevent the accumulator
from closing.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
from collections.abc import Iterator
from typing import Any

from gradquorum.core.errors import GradQuorumError, UnavailableError
from gradquorum.core.system.clock import Deadline
from gradquorum.targets.ray._compat import without_init
from gradquorum.targets.ray.cluster import PREFIX
from gradquorum.targets.ray.local_cluster import token_advice
from gradquorum.targets.status import Status

_ANSWER_SECONDS = 3.0
_SHARD = re.compile(r":shard:\d+:[0-9a-f]+\Z")


@contextlib.contextmanager
def joined_cluster() -> Iterator[None]:
    """Connect to the cluster at ``RAY_ADDRESS``, or else to the latest one on this machine. Never start a cluster.

    Raises:
        GradQuorumError: Ray is not installed.
        UnavailableError: there is no such cluster, or it rejects this process.
    """
    try:
        import ray
    except ImportError as error:
        raise GradQuorumError("watching a Ray cluster needs Ray: pip install ray") from error
    if ray.is_initialized():
        yield
        return
    address = os.environ.get("RAY_ADDRESS") or "auto"
    if address == "local":  # Ray would start a new cluster for this address.
        raise UnavailableError("RAY_ADDRESS: expected the address of a running cluster, got 'local'")
    try:
        ray.init(address=address, log_to_driver=False, logging_level=logging.ERROR)
    except (OSError, RuntimeError, ValueError, ray.exceptions.RayError) as error:
        reason = " ".join(str(error).split())
        raise UnavailableError(
            f"cannot join a Ray cluster; set RAY_ADDRESS to its address. {token_advice()}. Ray says: {reason}"
        ) from error
    try:
        yield
    finally:
        ray.shutdown()


def fetch_status() -> Status:
    """Return the status of each accumulator, by name.

    Accumulators that have the same name in different namespaces are listed as ``"<name> in <namespace>"``.

    Raises:
        UnavailableError: the cluster does not answer.
    """
    import ray

    try:
        calls = {where: coordinator.status.remote() for where, coordinator in _coordinators()}
    except (ray.exceptions.RayError, OSError) as error:
        raise UnavailableError(f"the Ray cluster does not answer: {error}") from error
    names = [name for name, _ in calls]
    status, deadline = Status({}, {}), Deadline(_ANSWER_SECONDS)
    for (name, namespace), call in calls.items():
        key = name if names.count(name) == 1 else f"{name} in {namespace}"
        try:
            answer = without_init(ray.get)(call, timeout=deadline.left())
        except ray.exceptions.RayError:
            answer = "its coordinator does not answer"
        if isinstance(answer, str):  # The reason that the accumulator is not running.
            status.unavailable[key] = answer
        elif answer is not None:  # None means that the accumulator is closed.
            status.accumulators[key] = answer
    return status


def _coordinators() -> Iterator[tuple[tuple[str, str], Any]]:
    """Yield ``((name, namespace), coordinator)`` for each accumulator. The strings omit our "gradquorum:" prefix."""
    import ray

    listed: list[Any] = ray.util.list_named_actors(all_namespaces=True)
    for one in listed:
        name, namespace = one["name"], one["namespace"]
        if name.startswith(PREFIX) and namespace.startswith(PREFIX) and not _SHARD.search(name):
            with contextlib.suppress(ValueError):  # The actor may have exited since the listing.
                coordinator = without_init(ray.get_actor)(name, namespace)
                if hasattr(coordinator, "status"):  # Coordinators of release 0.1.0 lack this method.
                    yield (name.removeprefix(PREFIX), namespace.removeprefix(PREFIX)), coordinator
