"""Fixtures for the tests of `gradquorum.keras`."""

import pytest


@pytest.fixture(autouse=True)
def small_tables(monkeypatch):
    """Give our updates to smaller tables than usual, because Keras's updates of large ones would take long."""
    monkeypatch.setattr("gradquorum.keras.dispatch.MIN_TABLE_SIZE", 1 << 16)


@pytest.fixture
def reasons(caplog):
    """Return a function that lists the log's reasons why Keras updates a table."""
    return lambda: [record.getMessage() for record in caplog.records if "to Keras, because" in record.getMessage()]


@pytest.fixture
def only_our_updates(caplog):
    """Fail if Keras updated a table, since a comparison with Keras would then pass whatever our code does."""
    yield
    assert [record.getMessage() for record in caplog.get_records("call") if record.name == "gradquorum"] == []
