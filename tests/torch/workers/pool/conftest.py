import pytest

from gradquorum.pool.mirror import costs


@pytest.fixture(autouse=True)
def values_cost_no_time(monkeypatch):
    """Keep the machine's speed out of the warnings about slow values. Their own tests set another clock."""
    monkeypatch.setattr(costs, "thread_time", lambda: 0.0)
