"""Access to Ray: the connection, and the names and options of our actors."""

from __future__ import annotations

import warnings
from typing import Any

from gradquorum.core.errors import GradQuorumError, UnavailableError

_PREFIX = "gradquorum:"
_MAX_CONCURRENCY = 100_000
"""Each waiting take and each client's keepalive is a pending call."""
ACTOR_OPTIONS = {
    "num_cpus": 0,
    "lifetime": "detached",
    "get_if_exists": True,
    "max_restarts": -1,
    "max_task_retries": 0,
    "max_concurrency": _MAX_CONCURRENCY,
}
"""All actors are detached, so that they outlive the process that made them. The coordinator ends them."""


def connected_ray() -> Any:
    """Return the `ray` module, after `ray.init` if it is not connected yet.

    Raises:
        GradQuorumError: it is not installed.
        UnavailableError: there is no such cluster.
    """
    try:
        import ray
    except ImportError as error:
        raise GradQuorumError("target='ray': needs Ray: pip install ray") from error
    if not ray.is_initialized():
        try:
            ray.init()
        except (ConnectionError, RuntimeError) as error:
            raise UnavailableError(f"target='ray': there is no Ray cluster: {error}") from error
    return ray


def connection(ray: Any) -> tuple[str, str]:
    """Return an id of this process's connection to Ray. The job id alone repeats from cluster to cluster."""
    context = ray.get_runtime_context()
    return context.get_job_id(), context.get_node_id()


def was_restarted() -> bool:
    """Return whether Ray has restarted the calling actor."""
    with warnings.catch_warnings():
        # This property is not deprecated, but uses one that is, and every user would see the warning.
        warnings.simplefilter("ignore", DeprecationWarning)
        return bool(connected_ray().get_runtime_context().was_current_actor_reconstructed)


def actor_name(name: str) -> dict[str, str]:
    """Return the `name` and `namespace` under which Ray knows one of our actors.

    Our namespace is derived from the user's, which may be anonymous: Ray warns of detached actors in such a one.
    """
    return {"name": _PREFIX + name, "namespace": f"{_PREFIX}{connected_ray().get_runtime_context().namespace}"}
