"""Pytest plugin that sorts every test case into one of three tiers.

    quick   `make test`: cases that need no framework, and those of `QUICK_TORCH_FILES`
    ci      `make test-all`: cases marked `slow` or `ray`, and the other ones marked `frameworks`
    soak    `make soak`: cases marked `soak` or `soak_only`, and the rest of the matrix of targets and engines

`--tier NAME` runs that tier and those before it. A test that takes `target` runs before the soak tier like this:

    local, default engine     every case
    local, reference engine   every case if the test is marked `arithmetic`, else one case, in the ci tier
    a server, Ray             one case, on the default engine

A test marked `one_case` runs one case for each target before the soak tier.
"""

import collections
import functools
import inspect
import re
import zlib
from pathlib import Path

import pytest

from tests.support import available_engines

TIERS = QUICK, CI, SOAK = ("quick", "ci", "soak")
DEFAULT_ENGINE = available_engines()[-1]
FRAMEWORK_FOLDERS = [Path(__file__).with_name(name) for name in ("jax", "tensorflow", "torch")]

TORCH_FOLDER = Path(__file__).with_name("torch")
QUICK_TORCH_FILES = {
    TORCH_FOLDER / "nn/test_fuse.py",
    TORCH_FOLDER / "nn/test_keyed.py",
    TORCH_FOLDER / "nn/test_sparsify.py",
    TORCH_FOLDER / "optim/test_adam.py",
    TORCH_FOLDER / "optim/test_optim.py",
    TORCH_FOLDER / "test_checkpoints.py",
    TORCH_FOLDER / "test_readme.py",
    TORCH_FOLDER / "weights/test_same_results.py",
}
"""The tests of what the README offers. Together they take about a minute on two cores."""

BEYOND_TORCH = re.compile(r"torch\.compile|importorskip|pykeen|onnx|tensorboard")
"""A test with one of these in its source is not quick: it compiles, or needs a library that `make test` lacks."""

IN_PROCESS = {"round_of", "GatedMerges", "reducer_class", "clock", "growth", "_fail_allocation_after"}
"""Helpers that look into the process of a round, or stop its merges or its clock. None of them reaches an actor."""


_source_of = functools.cache(inspect.getsource)


def _param(case, name, default):
    return case.callspec.params.get(name, default) if hasattr(case, "callspec") else default


def _is_marked(case, *names):
    return any(case.get_closest_marker(name) for name in names)


def _is_on_reference(case):
    """Whether the case uses the reference engine although there is a native one."""
    return _param(case, "engine", DEFAULT_ENGINE) != DEFAULT_ENGINE


def target_of(case):
    """Return the name of the target that a case is parametrized with, or None."""
    return _param(case, "target", None)


def _function_on_target(case):
    return f"{case.nodeid.partition('[')[0]} on {target_of(case) or 'no target'}"


def _is_not_for_ray(case):
    """Whether a case on Ray is impossible, or adds nothing to the other targets. No tier has these."""
    if target_of(case) != "ray":
        return False
    if case.path.parent.name == "parity" or _is_marked(case, SOAK):
        return True  # thousands of calls
    if _is_on_reference(case) or _param(case, "other", DEFAULT_ENGINE) != DEFAULT_ENGINE:
        return True
    return bool(IN_PROCESS & {*case.function.__code__.co_names, *case.fixturenames})


def _needs_of_ray(case):
    """Order cases so that the cluster, and then its pool of actors, start late: both use the processor while idle."""
    needs_pool = target_of(case) == "ray" or "ray_pool" in case.fixturenames
    return _is_marked(case, "ray"), needs_pool


def _one_of_each(cases):
    """Pick one case for each function and target: by checksum, so every process picks the same, but not the first."""
    groups = collections.defaultdict(list)
    for case in cases:
        groups[_function_on_target(case)].append(case)
    return [group[zlib.crc32(name.encode()) % len(group)] for name, group in groups.items()]


def _is_quick(case):
    if _is_marked(case, "slow", "ray"):
        return False
    if case.path in QUICK_TORCH_FILES:
        return not BEYOND_TORCH.search(_source_of(case.function))
    return not _is_marked(case, "frameworks")


def assign_tiers(cases):
    """Return the tier of each case."""
    tiers = dict.fromkeys(cases, SOAK)
    whole, costly, reference = [], [], []
    for case in cases:
        target = target_of(case)
        if _is_marked(case, SOAK, "soak_only"):
            continue
        if target not in (None, "local") or _is_marked(case, "one_case"):
            if not _is_on_reference(case):
                costly.append(case)
        elif target and _is_on_reference(case) and not _is_marked(case, "arithmetic"):
            reference.append(case)
        else:
            whole.append(case)
    for case in whole + _one_of_each(costly):
        tiers[case] = QUICK if _is_quick(case) else CI
    for case in _one_of_each(reference):
        tiers[case] = CI
    return tiers


def missing_from_ci(tiers):
    """Return the functions that only the soak tier would run on one of their targets, and that do not say so."""
    in_ci = {_function_on_target(case) for case, tier in tiers.items() if tier != SOAK}
    return sorted({_function_on_target(case) for case in tiers if not _is_marked(case, "soak_only")} - in_ci)


def pytest_addoption(parser):
    parser.addoption("--tier", choices=TIERS, default=QUICK, help="run this tier of tests and those before it")
    parser.addoption("--slow", action="store_const", dest="tier", const=CI, default=QUICK, help="short for --tier ci")


def pytest_ignore_collect(collection_path, config):
    """Keep the quick tier from importing PyTorch's other tests, which may need more libraries."""
    is_of_torch = collection_path.is_file() and collection_path.is_relative_to(TORCH_FOLDER)
    if config.getoption("tier") == QUICK and is_of_torch and collection_path not in QUICK_TORCH_FILES:
        return True
    return None  # False would overrule --ignore.


@pytest.hookimpl(tryfirst=True)  # before -m looks at the marks
def pytest_collection_modifyitems(config, items):
    items[:] = [case for case in items if not _is_not_for_ray(case)]
    for case in items:
        if target_of(case) == "ray":
            case.add_marker("ray")
        if any(case.path.is_relative_to(folder) for folder in FRAMEWORK_FOLDERS):
            case.add_marker("frameworks")
        if _is_on_reference(case):
            case.add_marker("reference")

    tiers, last = assign_tiers(items), config.getoption("tier")
    if last != SOAK and (missing := missing_from_ci(tiers)):
        raise pytest.UsageError(
            f"only --tier soak runs {', '.join(missing)}. Each test needs a case without the mark `soak` on each target"
        )
    for case, tier in tiers.items():
        if tier == QUICK:
            case.add_marker(QUICK)
        elif not _is_marked(case, "timeout", "ray"):
            case.add_marker(pytest.mark.timeout(600))

    wanted = TIERS[: TIERS.index(last) + 1]
    config.hook.pytest_deselected(items=[case for case in items if tiers[case] not in wanted])
    items[:] = [case for case in items if tiers[case] in wanted]
    items.sort(key=_needs_of_ray)


@pytest.fixture
def repeats(request):
    """A function from the full count of a loop to the count for this run: a tenth, except with `--tier soak`."""
    if target_of(request.node) == "ray":
        return lambda count: max(count // 20, 10)  # every call goes to an actor
    return lambda count: count if request.config.getoption("tier") == SOAK else max(count // 10, 1)
