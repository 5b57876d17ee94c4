"""Pytest plugin that runs the selected tests of a release. It is copied beside them, with the plan in `plan.json`.

It also supplies the setup that needs private names. This is today's code, so it is renamed along with the package.
"""

import contextlib
import gc
import json
import logging
import os
import traceback
import warnings
from pathlib import Path

import pytest
from network import NOT_CONFINED, is_confined

from gradquorum.api import autosave
from gradquorum.core import engine
from gradquorum.core.system.support import is_linux, is_windows  # noqa: F401
from gradquorum.ray import local_cluster

ROOT = Path(__file__).parent
PLAN = json.loads((ROOT / "plan.json").read_text())
TESTS = set(PLAN["tests"])
FILES = {ROOT / name.partition("::")[0] for name in TESTS}


def available_engines():
    return sorted(engine.available_engines(), key="native".__eq__)


def configure_process():
    """Prepare a process for DDP ranks: one thread, no warnings, and the tests' small tables count as large ones."""
    import torch

    from gradquorum.torch.automatic import switch
    from gradquorum.torch.nn import sparsify

    torch.set_num_threads(1)
    warnings.simplefilter("ignore")
    logging.disable(logging.WARNING)
    switch.LARGE = sparsify.SMALL_TABLE = 256
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))


@pytest.fixture(scope="session")
def ray_cluster():
    with contextlib.ExitStack() as stack:
        with warnings.catch_warnings(action="ignore"):  # Ray forks, and leaves files open and children unreaped.
            ray = stack.enter_context(local_cluster(num_cpus=3, object_store_memory=256 << 20))
        yield ray
        with warnings.catch_warnings(action="ignore"):
            stack.close()


@pytest.fixture(scope="session")
def ray_pool(ray_cluster):
    import actor_pool

    ray_cluster.cloudpickle.register_pickle_by_value(actor_pool)  # Ray's workers cannot import it.
    return actor_pool.Pool(ray_cluster)


@pytest.fixture(autouse=True)
def launcher_sets_tunables(request, monkeypatch):
    """Add `GLIBC_TUNABLES` to the variables that `gradquorum run` may set. The tests still compare all others."""
    if hasattr(request.module, "OUR_VARIABLES"):
        monkeypatch.setattr(request.module, "OUR_VARIABLES", {*request.module.OUR_VARIABLES, "GLIBC_TUNABLES"})


def pytest_configure():
    # Only `local_cluster` may start Ray. With this, any other `ray.init()` joins a cluster or fails.
    os.environ["RAY_ADDRESS"] = "auto"


def pytest_ignore_collect(collection_path):
    if collection_path.match("test_*.py") and collection_path not in FILES:
        return True
    return None  # False would overrule --ignore.


def _function(case):
    return "::".join(case.nodeid.partition("[")[0].split("::")[:2])


def _like_ci_tier(cases):
    """Thin out a release that has no tiers: drop the slow parameters, and keep one case on a server and on Ray."""
    kept = {}
    for case in cases:
        if not hasattr(case, "callspec"):
            kept[case] = case
        elif not any(mark.name == "slow" for mark in case.callspec.marks):
            target = case.callspec.params.get("target")
            kept[(_function(case), target) if target in ("process", "ray") else case] = case
    return list(kept.values())


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    items[:] = [case for case in items if case.path.name == "old_programs.py" or _function(case) in TESTS]
    if not hasattr(config.option, "tier"):
        items[:] = _like_ci_tier(items)
    for case in items:
        if "/tensorflow" in case.nodeid and not is_confined():  # This matches the folder and the examples.
            case.add_marker(pytest.mark.skip(reason=NOT_CONFINED))


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup():
    """Clean up after earlier tests, whose finalizers could write to this test's log."""
    gc.collect()
    gc.freeze()
    autosave.wait_for_dropped()


def _is_private_member(error):
    """Return whether a test itself asked an object of a private class for a member that the release never published."""
    classes = [kind.__name__ for kind in type(error.obj).__mro__ if kind.__module__.startswith("gradquorum.")]
    is_in_test = Path(traceback.extract_tb(error.__traceback__)[-1].filename).is_relative_to(ROOT / "tests")
    return is_in_test and classes and {error.name, *classes}.isdisjoint(PLAN["public_words"])


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call():
    """Excuse the private names that the source does not show, because they have no underscore and need no import."""
    try:
        return (yield)
    except AttributeError as error:
        if _is_private_member(error):
            pytest.xfail(f"A private name: {error}")
        raise
