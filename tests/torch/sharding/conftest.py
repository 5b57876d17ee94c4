import pytest

support = pytest.importorskip("tests.torch.sharding.support")


@pytest.fixture(scope="session", autouse=True)
def _stop_ranks():
    yield
    support.launcher().shutdown()
