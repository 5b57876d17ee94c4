"""``gradquorum top --address ray``."""

import json
import os

import pytest

import gradquorum as gq
from gradquorum.cli import main
from gradquorum.ray import Target
from gradquorum.targets.ray.client.status import fetch_status
from gradquorum.targets.ray.local_cluster import confined
from tests import terminal
from tests.support import accept, wait_until
from tests.targets.ray import paths

pytestmark = [pytest.mark.ray, pytest.mark.slow]


@pytest.mark.long
def test_top_names_the_slow_worker_within_five_screens_and_the_report_agrees(ray_cluster, tmp_path):
    acc = gq.SparseConditionalAccumulator("float32", (5, 1), "watched", target="ray")
    with terminal.training(acc), confined():
        assert 1 <= terminal.watch("ray", RAY_ADDRESS=ray_cluster.get_runtime_context().gcs_address) <= 5
        terminal.check_report(acc, tmp_path / "run.html")
    wait_until(
        lambda: "watched" not in {**fetch_status().accumulators, **fetch_status().unavailable}, "the round's end"
    )


@pytest.mark.parametrize(("direct", "words"), [(True, "direct connections: 1"), (False, "calls go through Ray")])
def test_top_shows_the_path_of_the_calls(ray_cluster, capsys, direct, words):
    name = f"path-{direct}"
    with paths.only(direct=direct), gq.SparseConditionalAccumulator("float32", (5, 1), name, target="ray") as acc:
        accept(acc, [0], [1.0])
        assert main(["top", "--address", "ray", "--json"]) == 0
        assert json.loads(capsys.readouterr().out)["rounds"][name]["num_direct_connections"] == int(direct)
        assert main(["top", "--address", "ray"]) == 0
        assert f"; {words}" in " ".join(capsys.readouterr().out.split())


def test_top_shows_a_failed_save_until_a_save_succeeds(ray_cluster, tmp_path, capsys):
    def seen():
        assert main(["top", "--address", "ray", "--json"]) == 0
        status = json.loads(capsys.readouterr().out)
        assert not [name for name in [*status["rounds"], *status["unavailable"]] if ":shard:" in name]
        return status["rounds"]["durable"]

    target = Target(durability="checkpoint", folder=tmp_path / "rounds")
    acc = gq.SparseConditionalAccumulator("float32", (5, 1), "durable", target=target)
    try:
        os.rename(tmp_path / "rounds", tmp_path / "away")
        with pytest.raises(gq.UnavailableError, match="could not be saved"):
            acc.publish()
        assert "could not be saved" in seen()["save_error"]
        os.rename(tmp_path / "away", tmp_path / "rounds")
        accept(acc, [0], [1.0], worker="a")
        assert [seen()[key] for key in ("save_error", "num_failed_saves", "slowest")] == [None, 1, "a"]
    finally:
        acc.close(for_all=True)


def test_status_lists_an_accumulator_that_failed_to_restore_after_a_restart(ray_cluster, tmp_path):
    target = Target(lifetime="detached", durability="checkpoint", folder=tmp_path)
    with gq.SparseConditionalAccumulator("float32", (5, 1), "damaged", target=target) as acc:
        accept(acc, [0], [1.0])
        coordinator = acc._client._session.coordinator
        acc._client._session._try_to_reconnect = lambda: None  # A reconnect would close the accumulator.
    try:
        (tmp_path / "damaged.safetensors").write_bytes(b"")
        ray_cluster.kill(coordinator.actor, no_restart=False)
        wait_until(lambda: "could not be" in fetch_status().unavailable.get("damaged", ""), "the failure")
        assert "damaged.safetensors" in fetch_status().unavailable["damaged"]
    finally:
        ray_cluster.kill(coordinator.actor)


def test_top_starts_no_cluster(monkeypatch, capsys):
    ray = pytest.importorskip("ray")
    monkeypatch.setattr(ray, "is_initialized", lambda: False)
    monkeypatch.setattr(ray, "init", lambda **_: pytest.fail("ray.init was called"))
    monkeypatch.setenv("RAY_ADDRESS", "local")
    assert main(["top", "--address", "ray"]) == 1
    assert "expected the address of a running cluster" in capsys.readouterr().err
