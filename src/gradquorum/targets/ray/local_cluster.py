"""A Ray cluster that is confined to this machine.

By default, Ray listens on the machine's network address and reports usage statistics. Even with reporting off, it
queries cloud metadata endpoints at every start.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import shlex
import shutil
import site
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from gradquorum.core.system.cores import unbound
from gradquorum.core.system.support import require_ray
from gradquorum.targets.ray._compat import loopback_only, own_token

_HOME_PREFIX = "gradquorum-ray-"
_ADDRESS = "address"
"""The file in a cluster's home folder that has its address while it runs."""


@contextlib.contextmanager
def local_cluster(**options: object) -> Iterator[Any]:
    """Start a Ray cluster on this machine for the duration of a ``with`` block, and yield the `ray` module.

    Unlike a cluster with Ray's defaults, it listens only on loopback, reports no usage statistics, and queries no cloud
    metadata endpoint. It has no dashboard, and does not forward its actors' output.

    Args:
        **options: arguments for `ray.init`, such as `num_cpus`.

    Raises:
        RuntimeError: this process is already connected to a cluster. It stays connected.
    """
    require_ray()
    import ray

    if ray.is_initialized():
        raise RuntimeError(
            "local_cluster: this process is already connected to a Ray cluster; use that one, or call ray.shutdown() "
            "first"
        )
    address = Path(_home(), _ADDRESS)
    with own_token():
        try:
            with confined(), unbound():  # OpenMP may have pinned this thread to a core. Ray must not inherit that.
                ray.init(address="local", include_dashboard=False, log_to_driver=False, **options)
            address.write_text(ray.get_runtime_context().gcs_address)
            yield ray
        finally:
            address.unlink(missing_ok=True)
            ray.shutdown()


def join_settings() -> list[str]:
    """Return, for each running `local_cluster` of this user, the shell's assignments that let a command join it."""
    found = []
    for home in Path(tempfile.gettempdir()).glob(f"{_HOME_PREFIX}*"):
        with contextlib.suppress(OSError):  # Its cluster has ended.
            if home.stat().st_uid == os.getuid():
                settings, token = f"RAY_ADDRESS={shlex.quote((home / _ADDRESS).read_text())}", home / ".ray/auth_token"
                if token.exists():
                    settings += f" RAY_AUTH_MODE=token RAY_AUTH_TOKEN_PATH={shlex.quote(str(token))}"
                found.append(settings)
    return found


@contextlib.contextmanager
def confined() -> Iterator[None]:
    """Set up the environment so that Ray nodes started inside the ``with`` block are confined to this machine."""
    environment = {
        "HOME": _home(),
        "PYTHONUSERBASE": site.getuserbase(),  # Keep finding `pip install --user` packages after HOME changes.
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # Despite its name, this also selects loopback on Linux.
    }
    before = {name: os.environ[name] for name in environment if name in os.environ}
    with loopback_only():
        try:
            os.environ.update(environment)
            yield
        finally:
            for name in environment:
                os.environ.pop(name, None)
            os.environ.update(before)


@functools.cache
def _home() -> str:
    """Return a temporary home folder with a config file that stops Ray from probing for a cloud provider.

    All clusters of this process use the same folder, and so the same authentication token.
    """
    home = tempfile.mkdtemp(prefix=_HOME_PREFIX)
    atexit.register(shutil.rmtree, home, ignore_errors=True)
    Path(home, "ray_bootstrap_config.yaml").write_text("max_workers: 0\n")
    return home
