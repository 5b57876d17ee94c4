"""TensorFlow's servers start only where the network has nothing but loopback."""

import re
import socket
import subprocess
import sys

import pytest

from benchmarks.harness.network import NOT_CONFINED, is_confined
from benchmarks.pages import docs
from benchmarks.tf_cluster import benchmark as bench_tf_cluster
from benchmarks.tf_cluster.servers import free_cluster
from tests import manual
from tests.interpreters import ROOT
from tests.namespaces import ONLY_LOOPBACK, require

WITH_VETH = [*ONLY_LOOPBACK, "sh", "-c", 'ip link add type veth && exec "$@"', "sh"]


@pytest.mark.parametrize(("other", "expected"), [("tunl0", True), ("eth0", False), ("tun0", False)])
def test_only_idle_tunnels_may_exist_beside_loopback(monkeypatch, other, expected):
    monkeypatch.setattr(socket, "if_nameindex", lambda: [(1, "lo"), (2, other)])
    assert is_confined() == expected


@pytest.mark.frameworks
def test_tensorflow_tests_skip_beside_another_interface():
    require(*WITH_VETH, "true")
    command = [*WITH_VETH, sys.executable, "-m", "pytest", "--tier=ci", "-qrs", "tests/tensorflow/cluster"]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=120).stdout
    assert NOT_CONFINED in output
    assert re.match(r"\d+ skipped(, \d+ deselected)? in ", output.splitlines()[-1])


@pytest.mark.frameworks
def test_benchmarks_start_no_server_beside_another_interface(monkeypatch):
    monkeypatch.setattr(socket, "if_nameindex", lambda: [(1, "lo"), (2, "eth0")])
    assert NOT_CONFINED in bench_tf_cluster.run(None).text[0]
    assert NOT_CONFINED in docs.missing(["tf_cluster"])
    with pytest.raises(SystemExit, match="only-loopback"):
        free_cluster(1)


def test_only_guarded_files_start_a_server():
    starts = re.compile(
        r"(train|distribute)\.Server\b|create_local_(server|cluster)|train_and_evaluate|tensorflow_cluster"
        r"|MultiWorkerMirroredStrategy|ParameterServerStrategy|tests\.tensorflow\.(cluster|estimator|strategy_jobs)"
    )
    files = {file for folder in ("tests", "benchmarks", "examples") for file in (ROOT / folder).rglob("*.py")}
    files -= set((ROOT / "tests/tensorflow").rglob("*.py"))
    found = {file.relative_to(ROOT).as_posix() for file in files if starts.search(file.read_text("utf-8"))}
    assert found == {
        "tests/benchmarks/test_network.py",
        "examples/tensorflow_cluster.py",
        "benchmarks/tf_cluster/__main__.py",
    }
    # tests/test_docs.py runs the blocks that have no name.
    blocks = [block for page in manual.PAGES for block in manual.blocks_of(page) if block.name is None]
    assert not [block.code for block in blocks if starts.search(block.code)]
