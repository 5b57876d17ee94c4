import multiprocessing

import pytest

# Its children begin where this one is: with the library loaded and nothing used.
multiprocessing.set_forkserver_preload(
    [f"tests.targets.process.{name}" for name in ("chaos", "children", "forks", "restarts")]
)


@pytest.fixture
def folder(tmp_path):
    """Where a server keeps its rounds. It makes the folder."""
    return tmp_path / "kept"


@pytest.fixture
def name(request):
    """A shared name that no other test has."""
    return request.node.nodeid
