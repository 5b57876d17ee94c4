import multiprocessing

import pytest

# The fork server imports these modules, so each child starts with the library loaded but unused.
multiprocessing.set_forkserver_preload(
    [f"tests.targets.server.{name}" for name in ("chaos", "children", "forks", "restarts")]
)


@pytest.fixture
def folder(tmp_path):
    """Return the path of a server's checkpoint folder. The server creates the folder."""
    return tmp_path / "kept"


@pytest.fixture
def name(request):
    """Return a shared name that no other test uses."""
    return request.node.nodeid
