import pytest


@pytest.fixture
def no_table_is_small(monkeypatch):
    """Let the rows of a sparsified table wait however few they are."""
    monkeypatch.setattr("gradquorum.torch.weights.row_lookups.SMALL_TABLE", 1)
