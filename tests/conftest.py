"""Fixtures, options and profiles shared by all tests.

`engine` and `target` say where an accumulator lives; `make` builds accumulators and groups there. A second engine or a
further target adds one line here and every contract test runs over it. The process target's server is in this process,
so that tests can look into it, or cut off its merges; what others reach it by is all the same.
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

import pytest
from hypothesis import HealthCheck, Phase, settings

import gradquorum as gq
from gradquorum.api import autosave
from gradquorum.targets.ray.local_cluster import local_cluster
from tests.support import TARGETS, TIMEOUT, available_engines, servers
from tests.targets.ray.support import silence_sessions

pytest_plugins = ["pytester", "tests.tiers", "tests.systems.selection"]

settings.register_profile(
    "quick", max_examples=150, stateful_step_count=40, derandomize=True, deadline=None, print_blob=True,
    phases=[Phase.explicit, Phase.reuse, Phase.generate, Phase.shrink],
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)  # fmt: skip
settings.register_profile("thorough", settings.get_profile("quick"), max_examples=1000, derandomize=False)
settings.load_profile("quick")


class Maker:
    """Builds accumulators and groups on one engine and target, and closes them when the test ends."""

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


def pytest_configure(config):
    # Only `local_cluster` may start Ray. With this, any other `ray.init()` joins a cluster or fails.
    os.environ["RAY_ADDRESS"] = "auto"
    # Ray lowers the priority of its actors, so that the tests of another process would starve them.
    os.environ["RAY_worker_niceness"] = "0"  # noqa: SIM112
    # The threads of OpenBLAS would spin in each new process that imports NumPy.
    os.environ["OPENBLAS_THREAD_TIMEOUT"] = "4"
    # On Python 3.14, our `gc.freeze` hides from Hypothesis what holds its own random generator.
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed an object")
    # A shell starts background jobs with SIGINT ignored; then neither we nor what we start would see Ctrl-C.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Collect the tests with the garbage collector off: it would walk the growing list again and again."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtestloop():
    """Spare each collection of garbage the walk through thousands of tests and all modules."""
    gc.collect()
    gc.freeze()
    try:
        return (yield)
    finally:
        gc.unfreeze()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    """Finish what earlier tests have left. Its finalizers and threads would meet this test's patches, or its log."""
    gc.collect()
    gc.freeze()  # So each collection walks only the objects of one test.
    autosave.wait_for_dropped()
    if "monkeypatch" in item.fixturenames:
        silence_sessions()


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
    """One server for all tests, each of which makes rounds of its own there."""
    with gq.Server() as server:
        servers[server.address] = server
        yield server


@pytest.fixture(scope="session")
def ray_cluster():
    """A Ray cluster of this machine, for all tests of this run."""
    pytest.importorskip("ray")
    with contextlib.ExitStack() as stack:
        with warnings.catch_warnings():
            # JAX's, where it is loaded. What Ray forks becomes another program at once.
            warnings.filterwarnings("ignore", r"os\.fork\(\) was called", RuntimeWarning)
            warnings.simplefilter("ignore", ResourceWarning)  # Ray may leave files open, and children unreaped.
            ray = stack.enter_context(local_cluster(num_cpus=3, object_store_memory=256 << 20))
            # Nobody reads what it forwards, and it polls the log of every actor ten times a second.
            ray._private.worker._global_node.kill_log_monitor()
        yield ray
        with warnings.catch_warnings(action="ignore", category=ResourceWarning):  # Ray 2.41 does not reap all it kills.
            stack.close()


@pytest.fixture(scope="session")
def ray_pool(ray_cluster):
    """Actors that the tests take turns to use, so that each need not wait for its own to start."""
    from tests.targets.ray import pool

    ray_cluster.cloudpickle.register_pickle_by_value(pool)  # what Ray starts does not know the tests
    return pool.Pool(ray_cluster)


@pytest.fixture(params=TARGETS)
def target(request):
    """What to give as `target=`."""
    if request.param == "ray":
        with request.getfixturevalue("ray_pool").used(num_shards=2):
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
    """What most tests use, unless their file says otherwise: a table of five rows of one number."""
    return make.sparse("float32", (5, 1))


@pytest.fixture
def switch_often():
    """Let threads change places as often as they can."""
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    yield
    sys.setswitchinterval(before)


@pytest.fixture
def late_saves(monkeypatch):
    """Hold back the save of dropped parameters until somebody waits for it."""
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
    """Start calls in threads; none may outlive the test."""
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
