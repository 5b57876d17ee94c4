"""A process that is not connected to Ray joins a running cluster, and never starts one. `ray.init` is a mock."""

import runpy
from pathlib import Path

import pytest

import gradquorum as gq
from gradquorum.pool.actors import ActorBackend
from gradquorum.targets.ray.cluster import connected_ray

pytestmark = pytest.mark.frameworks

EXAMPLES = Path(__file__).parents[3] / "examples"


class InitCalled(Exception):
    pass


@pytest.fixture
def ray(monkeypatch, tmp_path):
    ray = pytest.importorskip("ray")

    def init(address=None, **options):
        raise InitCalled(address)

    monkeypatch.setattr(ray, "init", init)
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    monkeypatch.delenv("RAY_ADDRESS")
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path))
    return ray


def open_torch_pool():
    torch = pytest.importorskip("torch")
    model = torch.nn.Embedding(5, 1, sparse=True)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with gq.torch.WorkerPool(model, num_workers=1, target="ray", optimizer=optimizer):
        pass


@pytest.mark.parametrize("address", [None, "", "local"])
@pytest.mark.parametrize(
    "use",
    [
        lambda: gq.SparseConditionalAccumulator("float32", (5, 1), target="ray"),
        lambda: gq.attach("emb", "ray"),
        lambda: ActorBackend({}),
        open_torch_pool,
    ],
    ids=["create", "attach", "workers", "pool"],
)
def test_without_a_cluster_the_error_names_both_ways_to_get_one(ray, monkeypatch, use, address):
    if address is not None:
        monkeypatch.setenv("RAY_ADDRESS", address)
    with pytest.raises(gq.UnavailableError, match=r"no Ray cluster to join.*ray\.init\(\).*local_cluster\(\)"):
        use()


def test_cluster_in_the_environment_is_joined(ray, monkeypatch):
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:6379")
    with pytest.raises(InitCalled):
        connected_ray()


def test_cluster_from_ray_start_is_joined(ray, tmp_path):
    (tmp_path / "ray").mkdir()
    (tmp_path / "ray" / "ray_current_cluster").write_text("127.0.0.1:6379")
    with pytest.raises(InitCalled):
        connected_ray()


@pytest.mark.parametrize("example", sorted(path.name for path in EXAMPLES.glob("ray_*.py")))
def test_example_stays_off_the_network_unless_given_an_address(ray, monkeypatch, example):
    def local_cluster(**options):
        raise InitCalled("local_cluster")

    if example == "ray_train.py":
        pytest.importorskip("pyarrow")
    monkeypatch.setattr(gq.ray, "local_cluster", local_cluster)
    with pytest.raises(InitCalled, match="local_cluster"):
        runpy.run_path(str(EXAMPLES / example), run_name="__main__")
    monkeypatch.setenv("RAY_ADDRESS", "127.0.0.1:6379")
    with pytest.raises(InitCalled, match="6379"):
        runpy.run_path(str(EXAMPLES / example), run_name="__main__")


def test_local_cluster_leaves_an_existing_connection_alone(ray, monkeypatch):
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    monkeypatch.setattr(ray, "shutdown", lambda: pytest.fail("ray.shutdown was called"))
    with pytest.raises(RuntimeError, match="already connected"), gq.ray.local_cluster():
        pass
