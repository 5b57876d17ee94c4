"""A process of another release gets an error that names both releases, and changes nothing."""

import pickle
import re

import pytest

import gradquorum as gq
from gradquorum import _version
from gradquorum.ray import Target
from gradquorum.targets.ray.client import session
from gradquorum.targets.ray.client.calls import Caller
from gradquorum.targets.ray.client.status import fetch_status
from gradquorum.targets.ray.shard import Shard
from tests.sending import sent
from tests.support import TIMEOUT, look_into, wait_until
from tests.targets.ray.support import name_of

pytestmark = [pytest.mark.ray, pytest.mark.slow]

NAME = "of-this-release"
MEMBERS = {"emb": gq.SparseSpec("float64", (5, 1))}
BOTH = rf"(?=.*runs( gradquorum)? {re.escape(gq.__version__)})(?=.*runs( gradquorum)? 99\.0).*save and close"


@pytest.fixture(scope="module")
def group(ray_cluster):
    group = gq.AccumulatorGroup(MEMBERS, NAME, target=Target(lifetime="detached"))
    yield group
    group.close(for_all=True)


def num_sessions(group):
    return look_into(group._client._session.coordinator, lambda self: len(self._sessions))


def become_another_release(monkeypatch):
    monkeypatch.setattr(_version, "__version__", "99.0")
    monkeypatch.setattr(session, "_sessions", {})


@pytest.mark.parametrize("way", ["constructor", "attach", "pickle"])
def test_client_of_another_release_calls_no_method_of_the_coordinator(group, monkeypatch, way):
    pickled = pickle.dumps(group)
    ways = {
        "constructor": lambda: gq.AccumulatorGroup(MEMBERS, NAME, target="ray"),
        "attach": lambda: gq.attach(NAME, "ray", timeout=TIMEOUT),
        "pickle": lambda: pickle.loads(pickled),
    }
    become_another_release(monkeypatch)
    monkeypatch.setattr(Caller, "submit", lambda self, method, *_: pytest.fail(f"{name_of(method)} was called"))
    with pytest.raises(gq.GradQuorumError, match=BOTH):
        ways[way]()
    assert num_sessions(group) == 1


@pytest.mark.parametrize("method", ["keepalive", "open", "abandon"])
@pytest.mark.parametrize(("first", "words"), [("99.0", BOTH), (b"token", "runs gradquorum 0.12.0 or earlier")])
def test_coordinator_rejects_a_client_that_has_not_compared_releases(ray_cluster, group, method, first, words):
    reply = ray_cluster.get(getattr(group._client._session.coordinator, method).remote(first, 0), timeout=TIMEOUT)
    assert re.search(words, str(reply.error))
    assert num_sessions(group) == 1


def test_parameters_from_another_release_cannot_be_unpickled(group, monkeypatch):
    with gq.Parameters(group, gq.optim.SGD()) as params, monkeypatch.context() as patch:
        pickled = sent(params)
        become_another_release(patch)
        with pytest.raises(gq.GradQuorumError, match=BOTH):
            pickle.loads(pickled)


def test_status_lists_an_accumulator_of_another_release_as_unavailable(group, monkeypatch):
    become_another_release(monkeypatch)
    assert re.search(BOTH, fetch_status().unavailable[NAME])


def test_creating_on_nodes_of_another_release_leaves_no_actor_or_folder(ray_cluster, name, monkeypatch, tmp_path):
    become_another_release(monkeypatch)
    with pytest.raises(gq.GradQuorumError, match=BOTH) as caught:
        gq.AccumulatorGroup(MEMBERS, name, target=Target(durability="checkpoint", folder=tmp_path / "saved"))
    assert type(caught.value) is gq.GradQuorumError
    wait_until(lambda: session.find_coordinator(name) is None, "the end of the coordinator")
    assert not (tmp_path / "saved").exists()


def test_shard_refuses_a_coordinator_of_another_release(group):
    with pytest.raises(gq.GradQuorumError, match=BOTH):
        Shard(group._spec, 0, 1, ("99.0", "name", "id"))
