import contextlib
import itertools

import pytest

import gradquorum as gq
from gradquorum.targets.ray.client import calls, take

_numbers = itertools.count()


@pytest.fixture
def name():
    """Return a shared name that no other test uses."""
    return f"ray-{next(_numbers)}"


@pytest.fixture
def pooled(ray_pool):
    """Reuse the pool's actors. The test must not kill an actor, or need another process to find its accumulators."""
    with ray_pool.used():
        yield


@pytest.fixture
def actors(ray_cluster):
    """Return a function that finds Ray's handles of a coordinator and its shards. These actors end with the test."""
    opened = []

    def find(acc):
        opened.append(acc)
        client = acc._client._session
        return client.coordinator.actor, [shard.actor for shard in client.shards]

    yield find
    for acc in opened:
        acc.close(for_all=True)


@pytest.fixture
def impatient(monkeypatch):
    """Return a context manager in which an actor has one second to answer. It yields its `monkeypatch`."""

    @contextlib.contextmanager
    def patched():
        with monkeypatch.context() as patch:
            for module in calls, take:
                patch.setattr(module, "HEARTBEAT_SECONDS", 0.1)
            patch.setattr(calls, "ANSWER_SECONDS", 1.0)
            patch.setattr(take.Taker._give_back, "__defaults__", (0.1,))
            yield patch

    return patched


@pytest.fixture
def make(ray_cluster, name, ray_shards):
    """Return a function that creates accumulators of 100 rows, which are closed when the test ends."""
    from gradquorum.ray import Target

    made = []

    def sparse(num_shards=ray_shards, row=(1,), **options):
        target = Target(num_shards)
        options = {"reduction_type": "SUM", **options}
        made.append(gq.SparseConditionalAccumulator("float64", (100, *row), name, target=target, **options))
        return made[-1]

    yield sparse
    for acc in made:
        acc.close(for_all=True)
