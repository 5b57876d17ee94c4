"""The actors of a round: how they are made, found and named."""

from __future__ import annotations

import warnings
from typing import Any

from gradquorum.core.errors import GradQuorumError, UnavailableError

_PREFIX = "gradquorum:"
_MAX_CONCURRENCY = 100_000
"""Takes that wait, and processes that are watched, are pending calls."""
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
    """Return Ray, connected as `ray.init` does: to a cluster that it finds, or to one that starts here and now.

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
    """Return what no two connections of this process to Ray share: each new cluster counts its jobs from one."""
    context = ray.get_runtime_context()
    return context.get_job_id(), context.get_node_id()


def was_restarted() -> bool:
    """Return whether Ray has restarted the actor that asks."""
    with warnings.catch_warnings():
        # What we ask for is not deprecated, but itself asks for something that is: every user would be told.
        warnings.simplefilter("ignore", DeprecationWarning)
        return bool(connected_ray().get_runtime_context().was_current_actor_reconstructed)


def actor_name(name: str) -> dict[str, str]:
    """Return the `name` and `namespace` under which Ray knows one of our actors.

    Our namespace is derived from the user's, which may be anonymous: Ray warns of detached actors in such a one.
    """
    return {"name": _PREFIX + name, "namespace": f"{_PREFIX}{connected_ray().get_runtime_context().namespace}"}
