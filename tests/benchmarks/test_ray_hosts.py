"""The benchmark of steps across hosts compares equal work, shows losses, and stays off the machine's network."""

from functools import partial

import numpy as np
import pytest

from benchmarks.accumulator.whole_rounds.timing import Turns
from benchmarks.pages import docs, readme
from benchmarks.ray_hosts import benchmark, hosts
from benchmarks.ray_hosts.benchmark import ACTOR, FALLBACK, GLOO, OURS
from benchmarks.ray_hosts.cases import Case
from benchmarks.ray_hosts.timing import System, alternate, timed
from benchmarks.step.benchmark import output_of

CASE = Case(num_workers=2, num_tables=2, num_ids=8, width=2, dense_bytes=80)


def in_numpy(lost=None):
    """Return a system that trains `CASE`. In its first step, it loses the last worker's gradient of `lost`."""
    values = {name: np.zeros(shape, np.float32) for name, shape in (CASE.table_shapes | CASE.dense_sizes).items()}
    losses = {(lost, 1)}

    def step():
        for worker in range(2):
            sparse, dense = CASE.gradient(worker)
            for name, (ids, rows) in (sparse | {name: (..., rows) for name, rows in dense.items()}).items():
                if (name, worker) not in losses:
                    np.subtract.at(values[name], ids, rows / 2)
        losses.clear()

    return System(partial(timed, step), lambda ids: {name: one[ids.get(name, ...)] for name, one in values.items()})


@pytest.mark.parametrize("lost", ["table0", "dense9"])
def test_system_that_loses_one_gradient_is_rejected(lost):
    assert len(alternate({"right": in_numpy()}, CASE, Turns(2, 0.0))["right"]) == 2
    with pytest.raises(AssertionError, match=f"{lost} of wrong"):
        alternate({"right": in_numpy(), "wrong": in_numpy(lost)}, CASE, Turns(2, 0.0))


def test_overview_shows_the_fallback_and_a_loss_to_gloo():
    seconds = {OURS: [1.0, 2.0, 8.0], FALLBACK: [8.0, 16.0, 64.0], ACTOR: [4.0, 8.0, 8.0], GLOO: [0.5, 1.0, 1.0]}
    figures = list(benchmark.step_figures(benchmark.THREE_HOSTS, {CASE.label: seconds}))
    rows = [row.split("|") for row in readme.overview({"ray_hosts": figures}).splitlines()[2:]]
    assert [(row[1].strip(), row[4].strip()) for row in rows] == [("win", "4.0"), ("lose", "0.50"), ("lose", "0.50")]


@pytest.mark.linux
def test_benchmark_is_skipped_with_the_reason_where_namespaces_are_forbidden(tmp_path, monkeypatch):
    unshare = tmp_path / "unshare"
    unshare.write_text("#!/bin/sh\necho 'unshare: Operation not permitted' >&2\nexit 1\n")
    unshare.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    report = benchmark.run(None)
    assert report.figures == []
    assert "network namespaces: unshare: Operation not permitted" in report.text[-1]
    assert report.text[-1] in docs.missing(["ray_hosts"])


def test_cluster_does_not_start_on_the_network_of_the_machine(monkeypatch):
    monkeypatch.setattr(hosts, "_run", lambda *command: pytest.fail(f"ran {command}"))
    with pytest.raises(RuntimeError, match="run_isolated"):
        hosts.start_cluster(())


@pytest.mark.frameworks
@pytest.mark.soak_only
@pytest.mark.parametrize("cluster", [[], ["--one-host"]], ids=["three hosts", "one host"])
def test_all_systems_end_with_the_expected_parameters(cluster):
    if skipped := benchmark.missing():
        pytest.skip(skipped[0])
    sizes = "--num-workers=2", "--num-tables=2", "--num-ids=16", "--dense-bytes=200000"
    times = output_of("benchmarks.ray_hosts", "small", "shards", *sizes, *cluster, "--turns=1", "--seconds=0", "--json")
    assert [list(seconds) for seconds in times.values()] == 2 * [[OURS, FALLBACK, ACTOR, GLOO]]
