"""Fixtures for TensorFlow and `gradquorum.tensorflow`. They skip the test if TensorFlow is not installed."""

import contextlib
import warnings

import pytest

from benchmarks.harness.network import NOT_CONFINED, is_confined
from tests.parity.conftest import graphs, live  # noqa: F401 - fixtures
from tests.tensorflow.kinds import kind  # noqa: F401 - a fixture

STRICT = (
    "test_compat",
    "test_estimator",
    "test_forms",
    "test_offers",
    "test_processes",
    "test_strategies",
    "test_watchdog",
)
"""The modules in which a deprecation warning is an error. The others ignore them, since TensorFlow causes its own."""


def pytest_itemcollected(item):
    if item.path.stem not in STRICT:
        item.add_marker(pytest.mark.filterwarnings("ignore::DeprecationWarning"))


def pytest_runtest_setup():
    """Assume that each test in this folder starts a server, since a strategy or a child process can do so unseen."""
    if not is_confined():
        pytest.skip(NOT_CONFINED)


@pytest.fixture(scope="session")
def tf(graphs):  # noqa: F811 - `graphs` is the fixture that imports TensorFlow with its logging silenced
    """Return the `tensorflow` module, or skip the test if it is not installed."""
    return pytest.importorskip("tensorflow", reason="TensorFlow is not installed")


@pytest.fixture(scope="session")
def gqtf(tf):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        import gradquorum.tensorflow

    return gradquorum.tensorflow


@pytest.fixture
def in_graph(tf):
    """Return an object whose `build` enters a TensorFlow 1 graph, and whose `session` opens a session on it."""
    v1 = tf.compat.v1

    class InGraph:
        def __init__(self):
            self.graph = v1.Graph()

        def build(self):
            return self.graph.as_default()

        @contextlib.contextmanager
        def session(self):
            # The timeout turns a hang into an error.
            with v1.Session(graph=self.graph, config=v1.ConfigProto(operation_timeout_in_ms=20_000)) as session:
                yield session

    return InGraph()


@pytest.fixture
def python_store(gqtf, monkeypatch):
    """Give the sparse accumulators of new graphs the store in Python."""
    monkeypatch.setattr(gqtf.session.native, "why_unavailable", lambda: "a test has switched it off")


@pytest.fixture(params=["python store", "native store"])
def either_store(request, gqtf):
    """Run a test with each store of a session's sparse accumulator."""
    if request.param == "python store":
        request.getfixturevalue("python_store")
    elif reason := gqtf.session.native.why_unavailable():
        pytest.skip(reason)
