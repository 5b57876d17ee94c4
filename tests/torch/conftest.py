import pytest


@pytest.fixture
def no_table_is_small(monkeypatch):
    """Let `sparsify` change tables of any size."""
    monkeypatch.setattr("gradquorum.torch.nn.sparsify.SMALL_TABLE", 1)
