import pytest


@pytest.fixture(scope="session", autouse=True)
def fewer_modules():
    stand_in = pytest.importorskip("tests.torch.fewer_modules").FewerModules()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("gradquorum.torch.patches.sys", stand_in)
        yield
