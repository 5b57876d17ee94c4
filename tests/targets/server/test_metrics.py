"""Prometheus metrics for a server's accumulators."""

import contextlib
import re
import signal
import socket
import subprocess
import threading
import time
import urllib.request

import pytest

import gradquorum as gq
from gradquorum.targets.server.client.session import fetch_status
from tests.support import STRICT_PYTHON, TIMEOUT, accept, wait_until

prometheus_client = pytest.importorskip("prometheus_client")


@pytest.fixture
def registry(server):
    from gradquorum.metrics import ServerCollector

    registry = prometheus_client.CollectorRegistry(auto_describe=True)
    registry.register(ServerCollector(server.address))
    return registry


@pytest.fixture
def server(tmp_path):
    with gq.Server(tmp_path / "server") as server:
        yield server


def values_of(registry, name):
    """Return an accumulator's values by metric name."""
    return {
        sample.name.removeprefix("gradquorum_"): sample.value
        for metric in registry.collect()
        for sample in metric.samples
        if sample.labels == {"round": name}
    }


@pytest.mark.filterwarnings("ignore::gradquorum.StaleGradientWarning")
def test_metrics_are_reported_per_accumulator(server, registry):
    acc = gq.SparseConditionalAccumulator("float32", (5, 1), "emb", target=server.address)
    other = gq.SparseConditionalAccumulator("float32", (5, 1), "other", target=server.address)
    other.set_global_step(9)
    acc.worker("late")
    for worker in "ab":
        accept(acc, [0], [1.0], worker=worker)
    acc.take_grad(2)
    acc.apply_grad([0], [[1.0]], local_step=0)
    accept(acc, [0], [1.0], worker="a", local_step=1)
    acc.take_grad(1)
    acc.publish(1)
    acc.apply_grad([0], [[1.0]], local_step=0)
    accept(acc, [0], [1.0], worker="a")
    waiting = acc.submit_take(4)
    wait_until(lambda: fetch_status(server.address).accumulators["emb"].overview.num_required, "the take")
    seen = values_of(registry, "emb")
    assert 0 < seen.pop("held_bytes") < 10_000
    assert all(0 < seen.pop(f"{phase}_seconds_total") < TIMEOUT for phase in ("wait", "merge"))
    assert seen.pop("update_seconds_total") == 0  # No step was published right after its take.
    assert seen == {
        "step": 2,
        "published_step": 1,
        "accumulated_gradients": 1,
        "required_gradients": 4,
        "live_workers": 3,
        "missing_workers": 2,
        "undelivered_rounds": 0,
        "taken_gradients_total": 3,
        "stale_gradients_total": 2,
        "save_failing": 0,
        "failed_saves_total": 0,
        "restore_failed": 0,
    }
    assert waiting.cancel()
    assert "required_gradients" not in values_of(registry, "emb")
    assert values_of(registry, "other")["step"] == 9


def by_worker(collector, metric):
    samples = [sample for family in collector.collect() for sample in family.samples]
    return {sample.labels["worker"]: sample.value for sample in samples if sample.name == f"gradquorum_worker_{metric}"}


def test_metrics_count_by_worker_with_a_cap_on_the_labels(server):
    from gradquorum.metrics import ServerCollector

    collector = ServerCollector(server.address, max_workers=3)
    acc = server.accumulator("float32", (5, 1), "emb")
    acc.set_global_step(2)
    for name in (1, "1", "(other)", "d", "e", None, 1):
        accept(acc, [0], [1.0], worker=name, local_step=2)
    for name in ("1", "e"):
        acc.apply_grad([0], [[1.0]], worker=name, local_step=1)
    assert by_worker(collector, "accepted_gradients_total") == {"1": 2, "'1'": 1, "'(other)'": 1, "(other)": 3}
    assert by_worker(collector, "stale_gradients_total") == {"1": 0, "'1'": 1, "'(other)'": 0, "(other)": 1}
    for metric in ("median_delay_seconds", "p95_delay_seconds", "last_heard_seconds"):
        assert by_worker(collector, metric).keys() == {"1", "'1'", "'(other)'"}
    with pytest.raises(gq.InvalidArgumentError, match="max_workers"):
        ServerCollector(server.address, max_workers=0)


def test_metrics_report_failed_saves_and_failed_restores(tmp_path):
    from gradquorum.metrics import ServerCollector

    def saves():
        return [values_of(collector, "emb")[name] for name in ("save_failing", "failed_saves_total")]

    folder = tmp_path / "rounds"
    folder.mkdir()
    (folder / "broken.safetensors").write_bytes(b"")
    with gq.Server(checkpoint=folder) as server:
        collector = ServerCollector(server.address)
        assert values_of(collector, "broken") == {"restore_failed": 1}
        (folder / "broken.safetensors").unlink()
        with server.accumulator("float32", (5, 1), "broken"):
            assert values_of(collector, "broken")["restore_failed"] == 0
        acc = gq.SparseConditionalAccumulator("float32", (5, 1), "emb", target=server.address)
        accept(acc, [0], [1.0])
        folder.rename(tmp_path / "away")
        with pytest.raises(gq.GradQuorumError, match="could not be saved"):
            acc.take_grad(1)
        assert saves() == [1, 1]
        (tmp_path / "away").rename(folder)
        acc.take_grad(1)
        assert saves() == [0, 1]


def test_up_metric_reports_whether_the_server_responds(server, registry):
    assert registry.get_sample_value("gradquorum_up") == 1
    server.close()
    assert registry.get_sample_value("gradquorum_up") == 0


def test_metrics_omit_unnamed_accumulators_and_escape_names(server, registry):
    unnamed = gq.SparseConditionalAccumulator("float32", target=server.address)
    named = gq.SparseConditionalAccumulator("float32", shared_name='\udcff"\n\x1b[31m', target=server.address)
    text = prometheus_client.generate_latest(registry).decode()
    assert re.findall("gradquorum_step{.*", text) == [r"""gradquorum_step{round="'\\udcff\"\\n\\x1b[31m'"} 0.0"""]
    assert (unnamed.global_step, named.global_step) == (0, 0)


def serve(address, *options):
    command = [*STRICT_PYTHON, "-m", "gradquorum", "serve", "--address", str(address), *options]
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)


@pytest.mark.slow
def test_serve_exposes_metrics_over_http(tmp_path):
    key = tmp_path / "key"
    key.write_bytes(b"a key of the user's own")
    with serve(tmp_path / "server", "--metrics", "0", "--authkey-file", str(key)) as process:
        try:
            url = process.stdout.readline().split()[-1]
            assert re.fullmatch(r"http://127\.0\.0\.1:\d+/metrics", url)
            assert "listening" in process.stdout.readline()
            gq.connect(tmp_path / "server", key.read_bytes())
            acc = gq.SparseConditionalAccumulator("float32", (5, 1), "emb")
            gq.connect("local")
            acc.set_global_step(3)
            gq.SparseConditionalAccumulator("float32", (5, 1), "emb", target=str(tmp_path / "server")).set_global_step(
                3
            )
            with urllib.request.urlopen(url, timeout=TIMEOUT) as answer:
                lines = answer.read().decode().splitlines()
            assert {"gradquorum_up 1.0", 'gradquorum_step{round="emb"} 3.0'} <= set(lines)
            assert any(line.startswith("process_resident_memory_bytes ") for line in lines)
            process.send_signal(signal.SIGTERM)
            assert process.wait(TIMEOUT) == 0
            assert process.stderr.read() == ""
        finally:
            process.kill()


@pytest.mark.parametrize("where", ["http", "70000", "localhost:", "-1", "²"])
@pytest.mark.slow
def test_serve_rejects_an_invalid_metrics_port(tmp_path, where):
    with serve(tmp_path / "server", f"--metrics={where}") as process:
        assert process.wait(TIMEOUT) == 2
        assert "expected [HOST:]PORT" in process.stderr.read()


@pytest.mark.slow
def test_serve_fails_if_it_cannot_bind_the_metrics_address(tmp_path):
    with socket.create_server(("127.0.0.2", 0)) as occupied:
        core, port = occupied.getsockname()
        with serve(tmp_path / "server", "--metrics", f"{core}:{port}") as process:
            assert process.wait(TIMEOUT) == 1
            assert f"--metrics: cannot listen at {core}, port {port}" in process.stderr.read()
    assert list(tmp_path.iterdir()) == []


@pytest.mark.filterwarnings("ignore::gradquorum.StaleGradientWarning")
def test_stale_gradient_counter_survives_load_state_dict(server, registry):
    acc = gq.SparseConditionalAccumulator("float32", (5, 1), "emb", target=server.address)
    state = acc.state_dict()
    acc.set_global_step(2)
    for _ in range(4):
        acc.apply_grad([0], [[1.0]], local_step=0)
    acc.load_state_dict(state)
    assert values_of(registry, "emb")["stale_gradients_total"] == 4


def test_metrics_can_be_filtered_by_name(registry):
    some = registry.restricted_registry(["gradquorum_up"])
    assert [metric.name for metric in some.collect()] == ["gradquorum_up"]


def _write_slowly(connection):
    with contextlib.suppress(OSError):
        while True:
            connection.sendall(b"G")
            time.sleep(0.1)


def _is_ended(connection):
    try:
        return connection.recv(1) == b""
    except ConnectionError:
        return True


@pytest.mark.parametrize("client", [None, _write_slowly], ids=["silent", "slow"])
@pytest.mark.slow
def test_idle_metrics_connections_are_limited_and_time_out(server, monkeypatch, client):
    from gradquorum.cli import metrics_port

    monkeypatch.setattr(metrics_port, "_MAX_SECONDS", 1.0)
    monkeypatch.setattr(metrics_port, "REGISTRY", prometheus_client.CollectorRegistry())
    url = metrics_port.serve_metrics(server.address, None, "127.0.0.1", 0)
    where = "127.0.0.1", int(url.split(":")[2].split("/")[0])
    with contextlib.ExitStack() as stack:
        idle = [stack.enter_context(socket.create_connection(where, TIMEOUT)) for _ in range(metrics_port._MAX_CLIENTS)]
        for each in idle if client else []:
            threading.Thread(target=client, args=[each], daemon=True).start()
        one_more = stack.enter_context(socket.create_connection(where, TIMEOUT))
        assert _is_ended(one_more)  # It is closed at once, without a thread.
        assert all(_is_ended(each) for each in idle)  # They time out after one second.
    with urllib.request.urlopen(url, timeout=TIMEOUT) as answer:
        assert b"gradquorum_up 1.0" in answer.read()
