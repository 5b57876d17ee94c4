"""Pytest plugin that sorts every test case into one of four tiers, by its markers and parameters.

    quick   `make test`: cases that need no framework, and the cases in `QUICK_TORCH_FILES`
    ci      `make test-all`: cases marked `slow`, `ray` or `extra_libraries`, and all other cases marked `frameworks`
    long    `make soak`, also on other versions and systems: cases marked `long`, and the rest of `one_case` tests
    soak    `make soak`: cases marked `soak` or `soak_only`, and the rest of the matrix of targets and engines

`--tier NAME` runs that tier and the tiers before it. If a test takes `target`, these cases run before the soak tier:

    local, default engine     every case
    local, reference engine   every case if the test is marked `arithmetic`, else one case, in the ci tier
    a server, Ray             one case, on the default engine

A test marked `one_case` runs one case for each target before the long tier. The one case is the case whose parameter is
marked `representative`. Without that marker it is the last case, because lists of parameters start with the simplest.
"""

import collections
from pathlib import Path

import pytest

from tests.support import available_engines

TIERS = QUICK, CI, LONG, SOAK = ("quick", "ci", "long", "soak")
DEFAULT_ENGINE = available_engines()[-1]
FRAMEWORK_FOLDERS = [Path(__file__).with_name(name) for name in ("jax", "keras", "tensorflow", "torch")]

GPU_FOLDER = Path(__file__).with_name("gpu")
TORCH_FOLDER = Path(__file__).with_name("torch")
OPTIMIZER_FOLDERS = [GPU_FOLDER / "tables", TORCH_FOLDER, *map(Path(__file__).with_name, ("keras", "launcher"))]
QUICK_TORCH_FILES = {
    TORCH_FOLDER / "nn/test_fuse.py",
    TORCH_FOLDER / "nn/test_keyed.py",
    TORCH_FOLDER / "nn/test_sparsify.py",
    TORCH_FOLDER / "nn/test_stacked.py",
    TORCH_FOLDER / "optim/test_adam.py",
    TORCH_FOLDER / "optim/test_optim.py",
    TORCH_FOLDER / "test_checkpoints.py",
    TORCH_FOLDER / "test_documented_import.py",
    TORCH_FOLDER / "weights/test_same_results.py",
}
"""The PyTorch tests in the quick tier. They cover the README's features, and take about a minute on two cores.

This is a list rather than a marker, because the quick tier must not import the other files.
"""


def _param(case, name, default):
    return case.callspec.params.get(name, default) if hasattr(case, "callspec") else default


def _is_marked(case, *names):
    return any(case.get_closest_marker(name) for name in names)


def _is_on_reference(case):
    """Return whether the case uses the reference engine although the native engine is available."""
    return _param(case, "engine", DEFAULT_ENGINE) != DEFAULT_ENGINE


def target_of(case):
    """Return the name of the target that a case is parametrized with, or None."""
    return _param(case, "target", None)


def _function_on_target(case):
    return f"{case.nodeid.partition('[')[0]} on {target_of(case) or 'no target'}"


def _is_not_for_ray(case):
    """Return whether a case on Ray cannot run, or adds nothing to the other targets. No tier has such a case."""
    if target_of(case) != "ray":
        return False
    uses_reference = _is_on_reference(case) or _param(case, "other", DEFAULT_ENGINE) != DEFAULT_ENGINE
    return uses_reference or _is_marked(case, "no_ray", SOAK)


def _needs_of_ray(case):
    """Return a sort key that starts the Ray cluster late, and its actor pool last. Both use the CPU while idle."""
    needs_pool = target_of(case) == "ray" or "ray_pool" in case.fixturenames
    return _is_marked(case, "ray"), needs_pool


def _one_of_each(cases):
    """Return one case for each function and target: the last one marked `representative`, or else the last one."""
    groups = collections.defaultdict(list)
    for case in cases:
        groups[_function_on_target(case)].append(case)
    return [([case for case in group if _is_marked(case, "representative")] or group)[-1] for group in groups.values()]


def _is_quick(case):
    if _is_marked(case, "slow", "ray", "extra_libraries"):
        return False
    return case.path in QUICK_TORCH_FILES or not _is_marked(case, "frameworks")


def _is_for_optimizers(case):
    """Return whether `make test-optimizers` runs a case. `make test-workers` runs all others."""
    is_inside = any(case.path.is_relative_to(folder) for folder in OPTIMIZER_FOLDERS)
    return is_inside and not case.path.is_relative_to(TORCH_FOLDER / "workers") and not _is_marked(case, "ray")


def _too_long_for_ci(cases):
    """Return the cases marked `long`, and all but one case of each test marked `one_case`."""
    expensive = [case for case in cases if _is_marked(case, LONG, "one_case")]
    kept = _one_of_each(case for case in expensive if not _is_marked(case, LONG) and not _is_on_reference(case))
    return set(expensive) - set(kept)


def assign_tiers(cases):
    """Return the tier of each case."""
    tiers = dict.fromkeys(cases, SOAK)
    whole, costly, reference = [], [], []
    for case in cases:
        target = target_of(case)
        if _is_marked(case, SOAK, "soak_only"):
            continue
        if target not in (None, "local"):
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
    for case in _too_long_for_ci(case for case in cases if tiers[case] != SOAK):
        tiers[case] = LONG
    return tiers


def missing_from_ci(tiers):
    """Return the functions that CI would miss on one of their targets, although no marker says so."""
    in_ci = {_function_on_target(case) for case, tier in tiers.items() if tier in (QUICK, CI)}
    return sorted({_function_on_target(case) for case in tiers if not _is_marked(case, LONG, "soak_only")} - in_ci)


def pytest_addoption(parser):
    parser.addoption("--tier", choices=TIERS, default=QUICK, help="run this tier and the tiers before it")


def pytest_ignore_collect(collection_path, config):
    """Keep the quick tier from importing PyTorch's other tests, which may need more libraries."""
    if collection_path == GPU_FOLDER:  # It runs only if it is named; see its conftest.py.
        return True
    is_of_torch = collection_path.is_file() and collection_path.is_relative_to(TORCH_FOLDER)
    if config.getoption("tier") == QUICK and is_of_torch and collection_path not in QUICK_TORCH_FILES:
        return True
    return None  # False would overrule --ignore.


@pytest.hookimpl(tryfirst=True)  # The option -m must see the markers that this adds.
def pytest_collection_modifyitems(config, items):
    items[:] = [case for case in items if not _is_not_for_ray(case)]
    for case in items:
        if target_of(case) == "ray":
            case.add_marker("ray")
        if any(case.path.is_relative_to(folder) for folder in FRAMEWORK_FOLDERS):
            case.add_marker("frameworks")
        if _is_for_optimizers(case):
            case.add_marker("optimizers")
        if _is_on_reference(case):
            case.add_marker("reference")

    tiers, last = assign_tiers(items), config.getoption("tier")
    if last != SOAK and (missing := missing_from_ci(tiers)):
        raise pytest.UsageError(
            f"CI would not run {', '.join(missing)}. Give each target a case that is not marked `soak` or `long`"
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
    """Return a function that scales a loop's count: to a tenth before the soak tier, and to a twentieth on Ray."""
    if target_of(request.node) == "ray":
        return lambda count: max(count // 20, 10)  # Every call goes to an actor.
    return lambda count: count if request.config.getoption("tier") == SOAK else max(count // 10, 1)
