"""If Ray lacks a private name, only the feature that needs it is lost, with a message. No cluster is started."""

import os
import re
from pathlib import Path
from types import SimpleNamespace

import pytest

import gradquorum as gq
from gradquorum.targets.ray import _compat, cluster
from gradquorum.targets.ray.local_cluster import local_cluster


@pytest.fixture
def ray(monkeypatch):
    ray = pytest.importorskip("ray")
    monkeypatch.setattr(ray, "init", lambda *_, **__: pytest.fail("ray.init was called"))
    monkeypatch.setattr(ray, "shutdown", lambda: None)  # Other tests may be sharing a cluster.
    monkeypatch.setattr(ray, "is_initialized", lambda: True)
    monkeypatch.setattr(_compat, "_warned", set())
    return ray


@pytest.mark.frameworks
@pytest.mark.parametrize(
    ("name", "use", "expected"),
    [
        ("ray._raylet.IMPLICIT_RESOURCE_PREFIX", lambda: cluster.placed("SPREAD", {"a": 1})["resources"], {"a": 1}),
        ("ray._private.state.actors", lambda: _compat.may_be_running(object()), True),
        ("ray._private.worker.global_worker.function_actor_manager.lock", _compat.held_unpickling_lock, None),
        ("ray._private.worker.disconnect", lambda: _compat.wrap_disconnect(print), False),
    ],
    ids=["resource", "state", "lock", "disconnect"],
)
def test_missing_optional_private_name_is_logged_once(ray, monkeypatch, caplog, name, use, expected):
    with monkeypatch.context() as patch:
        patch.delattr(name)
        assert [use(), use()] == [expected, expected]
    (message,) = caplog.messages
    assert f"Ray {ray.__version__} does not have {name}" in message


@pytest.mark.frameworks
def test_local_cluster_does_not_start_if_it_cannot_stay_on_loopback(ray, monkeypatch):
    monkeypatch.delattr("ray._private.ray_constants.ENABLE_RAY_CLUSTER")
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    before = dict(os.environ)
    with pytest.raises(ImportError, match=r"local_cluster: .*ENABLE_RAY_CLUSTER"), local_cluster():
        pass
    assert os.environ == before


@pytest.mark.frameworks
def test_handle_without_an_actor_id_raises_import_error(ray):
    with pytest.raises(ImportError, match=r"does not have ActorHandle\._actor_id"):
        _compat.actor_id(object())


def test_no_other_module_uses_a_private_name_of_ray():
    private = re.compile(r"(?<![\w.])ray\._[a-z]|\._actor_id\b")
    files = Path(gq.__file__).parent.rglob("*.py")
    assert [file for file in files if private.search(file.read_text(encoding="utf-8"))] == [Path(_compat.__file__)]


def test_native_thread_is_not_taken_for_the_io_thread_without_proc(monkeypatch, tmp_path):
    monkeypatch.setattr(_compat, "threading", SimpleNamespace(current_thread=object, _DummyThread=object))
    monkeypatch.setattr(_compat, "Path", lambda _: tmp_path / "missing")
    assert not _compat.is_in_io_thread()
