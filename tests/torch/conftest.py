import pytest


@pytest.fixture
def no_table_is_small(monkeypatch):
    """Let `sparsify` change tables of any size."""
    monkeypatch.setattr("gradquorum.torch.nn.sparsify.SMALL_TABLE", 1)


@pytest.fixture(autouse=True)
def smaller_tables_wait(monkeypatch):
    """Let `sparsify` change tables from 32,768 numbers on, which keeps the tests quick."""
    monkeypatch.setattr("gradquorum.torch.nn.sparsify.SMALL_TABLE", 1 << 15)
