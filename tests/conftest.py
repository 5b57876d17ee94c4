"""Fixtures, options and profiles shared by all tests.

The fixtures `engine` and `target` say where an accumulator lives, and `make` builds accumulators and groups there.
Every contract test runs on each engine and target. The server runs in this process, so that
tests can inspect it or interrupt its merges. Clients still connect to it in the usual way.
"""

import contextlib
import gc
import itertools
import os
import signal
import sys
import threading
import warnings
import weakref
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, settings

import gradquorum as gq
from gradquorum.api import autosave
from gradquorum.targets.ray.local_cluster import local_cluster
from gradquorum.targets.ray.options import Target
from tests.interpreters import RAY, TORCH, disable_fork_servers, preloaded, share_fork_servers
from tests.support import TARGETS, TIMEOUT, available_engines, servers
from tests.targets.ray import paths
from tests.targets.ray.support import silence_sessions

pytest_plugins = ["pytester", "tests.tiers", "tests.systems.selection"]

GUARANTEE_TESTS = [
    Path(__file__).parent / "contract",
    Path(__file__).parent / "targets/ray/test_durability.py",
    Path(__file__).parent / "targets/ray/test_failures.py",
    Path(__file__).parent / "targets/ray/test_interrupt.py",
    Path(__file__).parent / "targets/ray/test_paths.py",
    Path(__file__).parent / "targets/ray/test_pipelines_shards_and_watch.py",
]
"""On Ray, these run on the default target, with direct calls. `--through-ray` repeats them on the other path."""

settings.register_profile(
    "quick", max_examples=150, stateful_step_count=40, derandomize=True, deadline=None, print_blob=True,
    phases=[Phase.explicit, Phase.reuse, Phase.generate, Phase.shrink],
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)  # fmt: skip
settings.load_profile("quick")


class Maker:
    """A factory of accumulators and groups on one engine and target. They are closed when the test ends."""

    _numbers = itertools.count()

    def __init__(self, engine, target):
        self.engine = engine
        self.target = target
        self._made = weakref.WeakSet()

    def _build(self, kind, *args, **options):
        made = kind(*args, **{"engine": self.engine, "target": self.target, **options})
        self._made.add(made)
        return made

    def sparse(self, dtype="float32", shape=None, **options):
        return self._build(gq.SparseConditionalAccumulator, dtype, shape, **options)

    def dense(self, dtype="float32", shape=None, **options):
        return self._build(gq.ConditionalAccumulator, dtype, shape, **options)

    def group(self, members, **options):
        return self._build(gq.AccumulatorGroup, members, **options)

    def shared_name(self):
        """Return a shared name that no other test uses."""
        return f"test-{next(self._numbers)}"

    def close_all(self):
        for made in list(self._made):
            made.close()


def pytest_addoption(parser):
    parser.addoption("--require-all", action="store_true", help="count a skipped test as failed")
    parser.addoption("--no-fork-server", action="store_true", help="start each program in a new interpreter")
    parser.addoption(
        "--through-ray", action="store_true", help="run only Ray's guarantees, on two shards with direct=False"
    )


def pytest_configure(config):
    # Only `local_cluster` may start Ray. With this, any other `ray.init()` joins a cluster or fails.
    os.environ["RAY_ADDRESS"] = "auto"
    # Ray lowers the priority of its actors, so the tests in another process would starve them.
    os.environ["RAY_worker_niceness"] = "0"  # noqa: SIM112
    # The threads of OpenBLAS would spin in each new process that imports NumPy.
    os.environ["OPENBLAS_THREAD_TIMEOUT"] = "4"
    share_fork_servers()
    if config.getoption("--no-fork-server"):
        disable_fork_servers()
    # On Python 3.14, our `gc.freeze` hides the references to Hypothesis's own random generator from it.
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed an object")
    # A shell starts background jobs with SIGINT ignored. Neither this process nor its children would see Ctrl-C.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Collect the tests with the garbage collector off, because it would scan the growing list repeatedly."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


def _is_guarantee_on_ray(case):
    return case.get_closest_marker("ray") is not None and any(
        case.path.is_relative_to(path) for path in GUARANTEE_TESTS
    )


def pytest_collection_modifyitems(config, items):
    if config.getoption("--through-ray"):
        config.hook.pytest_deselected(items=[case for case in items if not _is_guarantee_on_ray(case)])
        items[:] = filter(_is_guarantee_on_ray, items)


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop():
    """Freeze the collected tests and all modules, so that the garbage collector does not scan them again."""
    gc.collect()
    gc.freeze()
    try:
        return (yield)
    finally:
        gc.unfreeze()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    """Clean up after earlier tests, whose finalizers and threads could call this test's patches or write to its log."""
    gc.collect()
    gc.freeze()  # Each collection then scans only the objects of one test.
    autosave.wait_for_dropped()
    _release_signals()
    if "monkeypatch" in item.fixturenames:
        silence_sessions()


def _release_signals():
    """Restore the handlers that `HeldSignals` still defers.

    A test that interrupts from a profile function also raises while signals are held, which no real handler can.
    """
    for number in signal.valid_signals():
        while getattr(handler := signal.getsignal(number), "__module__", None) == "gradquorum.core.system.signals":
            signal.signal(number, *handler.__defaults__)


def _skip_to_failure(config, report):
    if config.getoption("--require-all") and report.skipped and not hasattr(report, "wasxfail"):
        report.outcome = "failed"
        report.longrepr = f"skipped, but --require-all is given: {report.longrepr}"


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    report = yield
    _skip_to_failure(item.config, report)
    return report


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector):
    report = yield
    _skip_to_failure(collector.config, report)
    return report


@pytest.fixture(params=available_engines())
def engine(request):
    return request.param


@pytest.fixture(scope="session")
def server():
    """Return the server that all tests share. Each test creates its own accumulators there."""
    with gq.Server() as server:
        servers[server.address] = server
        yield server


@pytest.fixture(scope="session")
def ray_cluster():
    """Start a local Ray cluster that all tests share, and return the `ray` module."""
    pytest.importorskip("ray")
    with contextlib.ExitStack() as stack:
        # The workers need PyTorch only if its tests were collected.
        with warnings.catch_warnings(), preloaded(RAY + TORCH if "torch" in sys.modules else RAY):
            # JAX warns about forks. Ray's children call exec at once, so they are safe.
            warnings.filterwarnings("ignore", r"os\.fork\(\) was called", RuntimeWarning)
            warnings.simplefilter("ignore", ResourceWarning)  # Ray may leave files open, and children unreaped.
            ray = stack.enter_context(local_cluster(num_cpus=3, object_store_memory=256 << 20))
            # The log monitor polls every actor's log ten times a second, and no test reads its output.
            ray._private.worker._global_node.kill_log_monitor()
        ray.cloudpickle.register_pickle_by_value(paths)  # Ray's workers cannot import the tests.
        yield ray
        with warnings.catch_warnings(action="ignore", category=ResourceWarning):  # Ray 2.41 leaves children unreaped.
            stack.close()


@pytest.fixture(scope="session")
def ray_pool(ray_cluster):
    """Return a pool of actors that tests reuse, because starting an actor is slow."""
    from tests.targets.ray import pool

    ray_cluster.cloudpickle.register_pickle_by_value(pool)  # Ray's workers cannot import the tests.
    return pool.Pool(ray_cluster)


@pytest.fixture(autouse=True)
def _ray_path(request):
    """Keep a test of a guarantee on one path. Other tests change paths as a user's program does."""
    is_direct = not request.config.getoption("--through-ray")
    with paths.only(direct=is_direct) if _is_guarantee_on_ray(request.node) else contextlib.nullcontext():
        yield


@pytest.fixture
def ray_shards(request):
    """Return the number of shards of an accumulator on Ray, unless the test chooses."""
    if _is_guarantee_on_ray(request.node) and not request.config.getoption("--through-ray"):
        return Target().num_shards
    return 2


@pytest.fixture(params=TARGETS)
def target(request):
    """Return the value to pass as `target=`."""
    if request.param == "ray":
        with request.getfixturevalue("ray_pool").used(num_shards=request.getfixturevalue("ray_shards")):
            yield "ray"
    else:
        yield "local" if request.param == "local" else request.getfixturevalue("server").address


@pytest.fixture
def make(engine, target):
    maker = Maker(engine, target)
    yield maker
    maker.close_all()


@pytest.fixture
def acc(make):
    """Return a sparse accumulator of shape `[5, 1]`. Some test files override this fixture."""
    return make.sparse("float32", (5, 1))


@pytest.fixture
def switch_often():
    """Make the interpreter switch threads as often as possible."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(before)


@pytest.fixture
def late_saves(monkeypatch):
    """Delay the final save of garbage-collected parameters until a caller waits for it."""
    awaited = threading.Event()

    def run(thread):
        awaited.wait(TIMEOUT)
        threading.Thread.run(thread)

    def join(thread):
        awaited.set()
        threading.Thread.join(thread)

    monkeypatch.setattr(autosave._LastSave, "run", run)
    monkeypatch.setattr(autosave._LastSave, "join", join)
    yield
    awaited.set()


@pytest.fixture
def run_thread():
    """Return a function that starts a call in a thread. Every thread must end with the test."""
    from tests.support import Call

    calls = []

    def start(function, *args, **kwargs):
        calls.append(Call(function, *args, **kwargs))
        return calls[-1]

    yield start
    for call in calls:
        call.join()


@pytest.fixture(scope="module")
def by_value(request):
    """Send the functions of a test module by value, so that the workers of a pool need not import pytest."""
    import cloudpickle

    cloudpickle.register_pickle_by_value(request.module)
    yield
    cloudpickle.unregister_pickle_by_value(request.module)


@pytest.fixture(scope="module")
def preloaded_torch():
    """Spare the pools and spawned processes of a test module the import of PyTorch."""
    with preloaded(TORCH):
        yield
