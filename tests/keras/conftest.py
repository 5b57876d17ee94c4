"""Fixtures for the tests of `gradquorum.keras`."""

import functools

import pytest


def pytest_itemcollected(item):
    """Ignore deprecation warnings in the tests that run Keras, since Keras and TensorFlow cause their own."""
    if item.path.name != "test_module.py":
        item.add_marker(pytest.mark.filterwarnings("ignore::DeprecationWarning"))


@pytest.fixture(autouse=True)
def small_tables(monkeypatch):
    """Give our updates to smaller tables than usual, because Keras's updates of large ones would take long."""
    monkeypatch.setattr("gradquorum.keras.dispatch.MIN_TABLE_SIZE", 1 << 16)


@pytest.fixture
def reasons(caplog):
    """Return a function that lists the log's reasons why Keras updates a table."""
    return lambda: [record.getMessage() for record in caplog.records if "to Keras, because" in record.getMessage()]


@pytest.fixture
def only_our_updates(caplog, monkeypatch):
    """Fail if Keras updated a table, since a comparison with Keras would then pass whatever our code does."""
    excused = []
    call_if_keras_is_too_old(lambda: excused.append(True), monkeypatch)
    yield
    messages = [record.getMessage() for record in caplog.get_records("call") if record.name == "gradquorum"]
    # The garbage collector may find an accumulator of an earlier test.
    messages = [one for one in messages if "was dropped without close()" not in one]
    # A dense gradient is logged too, but is the program's own doing.
    assert excused or [one for one in messages if "dense" not in one.partition(";")[0]] == []


@pytest.fixture
def needs_our_step(monkeypatch):
    """Skip once the test uses an option that the installed Keras must handle itself."""
    call_if_keras_is_too_old(lambda: pytest.skip("this option gets our update only from Keras 3.9 on"), monkeypatch)


def call_if_keras_is_too_old(action, monkeypatch):
    """Keras 3.8 and older decay, clip and accumulate in another order, so those options fail the self-check."""
    from gradquorum.keras.dispatch import Dispatcher
    from tests.keras.support import keras

    def observe(dispatcher, optimizer, *arguments, original=Dispatcher.observe):
        options = optimizer.weight_decay, optimizer.global_clipnorm, optimizer.gradient_accumulation_steps
        if any(option is not None for option in options):
            action()
        original(dispatcher, optimizer, *arguments)

    if tuple(map(int, keras.__version__.split(".")[:2])) < (3, 9):
        monkeypatch.setattr(Dispatcher, "observe", observe)


@pytest.fixture
def native():
    """Return the module of the native kernels. Skip if this installation cannot run them."""
    from gradquorum.keras import native

    if reason := native.why_unavailable():
        assert "self-check" not in reason
        pytest.skip(reason)
    return native


@pytest.fixture
def stock():
    """Leave only the stock operations, as on TensorFlow 2.21."""
    from tests.keras.support import only_stock

    with only_stock():
        yield


@pytest.fixture(params=["stock", "native"])
def kernels(request):
    """Run a test on the stock operations, and on the native kernels."""
    request.getfixturevalue(request.param)
    return request.param


@pytest.fixture
def new_self_check(monkeypatch):
    """Run the self-check again, and forget its verdict after the test."""
    from gradquorum.keras import native, self_check

    for name in "_passes", "_check_traced_call":
        monkeypatch.setattr(self_check, name, functools.cache(getattr(self_check, name).__wrapped__))
    monkeypatch.setattr(native, "is_enabled", False)
    monkeypatch.setattr(native, "_has_failed", False)
