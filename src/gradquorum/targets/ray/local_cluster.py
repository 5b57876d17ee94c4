"""A Ray cluster that stays on this machine.

Left to itself, Ray listens on the machine's network address, reports usage statistics and, even with reporting off,
asks cloud metadata addresses at every start.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import shutil
import site
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from gradquorum.core.system.cores import unbound
from gradquorum.core.system.support import require_ray
from gradquorum.targets.ray._compat import loopback_only


@contextlib.contextmanager
def local_cluster(**options: Any) -> Iterator[Any]:
    """Start a cluster that stays on this machine, for a ``with`` block, and yield the module `ray`.

    Unlike a cluster with Ray's defaults, it listens only on loopback, reports nothing, and asks no cloud metadata
    address. It has no dashboard, and does not forward what its actors print.

    Args:
        **options: those of `ray.init`, such as `num_cpus`.
    """
    require_ray()
    import ray

    try:
        with confined(), unbound():
            ray.init(address="local", include_dashboard=False, log_to_driver=False, **options)
        yield ray
    finally:
        ray.shutdown()


@contextlib.contextmanager
def confined() -> Iterator[None]:
    """Keep every Ray node that the block starts on this machine, through the environment that its processes inherit."""
    environment = {
        "HOME": _home(),
        "PYTHONUSERBASE": site.getuserbase(),  # packages installed with --user are found through the real home
        "RAY_USAGE_STATS_ENABLED": "0",
        "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",  # despite its name, on Linux too: use the loopback address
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
    """Return a temporary home folder with the one file that keeps Ray from asking which cloud it runs in.

    One for the whole process: Ray writes its authentication token there, and does so only once.
    """
    home = tempfile.mkdtemp(prefix="gradquorum-ray-")
    atexit.register(shutil.rmtree, home, ignore_errors=True)
    Path(home, "ray_bootstrap_config.yaml").write_text("max_workers: 0\n")
    return home
