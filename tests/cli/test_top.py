"""``gradquorum top`` shows what a server's accumulators are waiting for, and which worker is slow."""

import io
import json
import subprocess
import types

import pytest
from rich.console import Console

import gradquorum as gq
from gradquorum.cli import main
from gradquorum.cli.top import _screen
from gradquorum.core.rounds.records import Overview
from gradquorum.targets.server.client.session import fetch_status
from tests import terminal
from tests.support import STRICT_PYTHON, TIMEOUT, accept, wait_until


def top(address, *options):
    command = [*STRICT_PYTHON, "-m", "gradquorum", "top", "--address", str(address), *options]
    return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)


@pytest.fixture
def server(tmp_path):
    with gq.Server(tmp_path / "server") as server:
        yield server


@pytest.fixture
def acc(server):
    """Return an accumulator at step 4 (3 is published). Worker b is idle, c has left, and a take needs 3 gradients."""
    acc = gq.SparseConditionalAccumulator("float32", (5, 1), "[emb]", target=server.address)
    acc.set_global_step(4)
    acc.publish(3)
    acc.worker("b")
    acc.worker("c").leave()
    accept(acc, [0], [1.0], worker="a")
    accept(acc, [0], [1.0], worker=7)
    acc.apply_grad([0], [[1.0]], local_step=1)
    acc.submit_take(3)
    wait_until(lambda: fetch_status(server.address).accumulators["[emb]"].overview.num_required, "the take")
    return acc


def test_fetch_status_returns_an_overview_of_each_accumulator(server, acc):
    (seen,) = [status.overview for status in fetch_status(server.address).accumulators.values()]
    assert seen == Overview(4, 3, 2, 3, 1, 1, 0, 0, seen.num_bytes, (7, "a", "b"), ("b",))
    assert 0 < seen.num_bytes < 10_000


def test_top_prints_once_without_a_terminal(server, acc):
    done = top(server.address)
    heading, row, _, totals, slowest, _, *workers = done.stdout.splitlines()
    assert heading.split()[:3] == ["name", "step", "gradients"]
    assert " ".join(row.split()) == "[emb] 4 (3 is published) 2 of 3 3 b 1 0 0.0 MiB"
    assert totals == "[emb]: 0 steps, 0.0 steps/s; 1 of 3 gradients stale (33%)"
    assert slowest.startswith("slowest worker: ")
    assert sorted(line.split()[:2] for line in workers) == [["7", "1"], ["a", "1"], ["b", "0"], ["c", "0"]]
    assert (done.returncode, done.stderr) == (0, "")


def test_top_prints_all_figures_as_json(server, acc, capsys):
    for name in ("\x1b\udcff", 2**70):
        acc.worker(name)
    assert main(["top", "--address", server.address, "--json"]) == 0
    out = capsys.readouterr().out
    assert out.replace("\n", "").isprintable()
    seen = json.loads(out)["rounds"]["[emb]"]
    assert [seen[key] for key in ("step", "num_required", "accepted", "stale", "stale_share")] == [4, 3, 2, 1, 1 / 3]
    assert seen["slowest"] == seen["workers"][0]["name"]
    accepted = {worker["name"]: worker["accepted"] for worker in seen["workers"]}
    assert accepted == {7: 1, "a": 1, "b": 0, "c": 0, "\x1b\udcff": 0, str(2**70): 0}


@pytest.mark.slow
def test_top_names_the_slow_worker_within_five_screens_and_the_report_agrees(server, tmp_path):
    acc = gq.SparseConditionalAccumulator("float32", (5, 1), "emb", target=server.address)
    with terminal.training(acc):
        assert 1 <= terminal.watch(server.address) <= 5
        terminal.check_report(acc, tmp_path / "run.html")


def test_top_truncates_no_heading_in_80_columns(server, acc):
    for name in "def":
        acc.worker(f"worker {name}")
    console = Console(width=80, file=io.StringIO())
    console.print(_screen(fetch_status(server.address), 24))
    heading = console.file.getvalue().splitlines()[0]
    assert heading.split() == ["name", "step", "gradients", "workers", "missing", "stale", "undelivered", "memory"]


def test_top_in_a_terminal_draws_immediately_and_refreshes_every_second(server, acc, capsys, monkeypatch):
    def sleep(seconds):
        pauses.append((seconds, "newcomer" in capsys.readouterr().out))
        if len(pauses) == 2:
            raise KeyboardInterrupt
        acc.worker("newcomer")

    pauses = []
    monkeypatch.setenv("FORCE_COLOR", "1")  # This makes any output count as a terminal.
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr("gradquorum.cli.top.time", types.SimpleNamespace(sleep=sleep))
    assert main(["top", "--address", server.address]) == 130
    assert pauses == [(1.0, False), (1.0, True)]


def test_top_shows_failed_saves_and_failed_restores(tmp_path, capsys, caplog):
    def screen():
        assert main(["top", "--address", server.address, "--once"]) == 0
        return capsys.readouterr().out

    folder = tmp_path / "rounds"
    folder.mkdir()
    (folder / "broken.safetensors").write_bytes(b"")
    with gq.Server(checkpoint=folder) as server:
        assert "broken: not running: it could not be restored: the checkpoint" in screen()
        acc = gq.SparseConditionalAccumulator("float32", (5, 1), "emb", target=server.address)
        accept(acc, [0], [1.0])
        folder.rename(tmp_path / "away")
        with pytest.raises(gq.GradQuorumError, match="could not be saved"):
            acc.take_grad(1)
        assert "'emb' could not be saved" in caplog.text
        assert "emb: SAVES FAIL (1 so far): the accumulator 'emb' could not be saved" in screen()
        (tmp_path / "away").rename(folder)
        acc.take_grad(1)
        (folder / "broken.safetensors").unlink()
        after = screen()
        assert ("1 earlier saves failed" in after, "FAIL" in after, "broken" in after) == (True, False, False)


def test_top_treats_a_socket_named_ray_as_a_server(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with gq.Server(tmp_path / "ray") as server, server.accumulator("float32", (5, 1), "emb"):
        assert main(["top", "--address", "ray"]) == 0
    assert "emb: 0 steps" in capsys.readouterr().out


@pytest.mark.slow
def test_top_escapes_control_characters_and_markup_in_names(server):
    acc = gq.SparseConditionalAccumulator("float32", shared_name="two\nlines\x1b[31m", target=server.address)
    acc.worker("[bold]\n")
    _, row, _, totals, *_, worker = top(server.address).stdout.splitlines()
    assert (totals.split()[0], worker.split()[0]) == (repr("two\nlines\x1b[31m") + ":", repr("[bold]\n"))
    assert row.split() == [repr("two\nlines\x1b[31m"), "0", "0", "1", repr("[bold]\n"), "0", "0", "0.0", "MiB"]


@pytest.mark.slow
def test_top_without_a_server_fails_in_one_line(tmp_path):
    done = top(tmp_path / "nobody")
    assert done.returncode == 1
    assert done.stderr.startswith("gradquorum: ")
    assert "nobody" in done.stderr
    assert done.stderr.count("\n") == 1
