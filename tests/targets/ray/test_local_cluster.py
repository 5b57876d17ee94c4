"""The clusters that this project starts use only loopback, and write nothing to the user's home folder."""

import ipaddress
import json
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.interpreters import python_path

ROOT = Path(__file__).parents[3]

# Every Python process of the cluster loads this script. It blocks and logs any traffic that would leave the machine.
WATCH = """
import os, socket, sys

def watch(event, arguments):
    if event == "socket.getaddrinfo":
        host = arguments[0]
    elif event in ("socket.connect", "socket.sendto") and isinstance(arguments[1], tuple):
        host = arguments[1][0]
    else:
        return
    if host not in (None, "localhost", "127.0.0.1", "::1", socket.gethostname()):
        with open(os.environ["WATCH_LOG"], "a") as log:
            print("left the machine:", host, sys.argv[0], file=log)
        raise OSError("not this machine")

sys.addaudithook(watch)
with open(os.environ["WATCH_LOG"], "a") as log:
    print("watched:", *sys.orig_argv[1:3], file=log)
"""

PROGRAM = """
import json, os, pathlib, time
import ray  # before the helper, as a user's program may
import psutil  # comes with Ray
from gradquorum.targets.ray.local_cluster import local_cluster

before = dict(os.environ)
with local_cluster(num_cpus=1, object_store_memory=100 << 20):
    ray.get(ray.remote(lambda: 0).remote())
    log = pathlib.Path(ray._private.worker._global_node.get_logs_dir_path(), "dashboard.log")
    while "Usage reporting is" not in log.read_text():  # said right after the moment at which Ray would ask
        time.sleep(0.1)
    processes = [psutil.Process(), *psutil.Process().children(recursive=True)]
    sockets = [one for process in processes if process.is_running() for one in process.net_connections()]
    print(json.dumps({
        "nodes": [node["NodeManagerAddress"] for node in ray.nodes()],
        "addresses": sorted({one.laddr.ip for one in sockets}),
        "reports": "Usage reporting is disabled" not in log.read_text(),
        "changed": [name for name in before if os.environ.get(name) != before[name]],
    }))
"""


@pytest.mark.ray
def test_cluster_stays_on_loopback_sends_no_telemetry_and_leaves_home_empty(tmp_path):
    home, log = tmp_path / "home", tmp_path / "log"
    home.mkdir()
    (tmp_path / "sitecustomize.py").write_text(WATCH)
    environment = {**os.environ, "HOME": str(home), "PYTHONPATH": python_path(tmp_path), "WATCH_LOG": str(log)}
    done = subprocess.run([sys.executable, "-c", PROGRAM], env=environment, capture_output=True, text=True, timeout=200)
    assert done.returncode == 0, done.stderr
    seen = json.loads(done.stdout.splitlines()[-1])
    addresses = [ipaddress.ip_address(address.removeprefix("::ffff:")) for address in seen.pop("addresses")]
    assert addresses
    assert [address for address in addresses if not address.is_loopback] == []
    assert seen == {"nodes": ["127.0.0.1"], "reports": False, "changed": []}
    assert "dashboard.py" in log.read_text()  # The hook ran in the process that would send telemetry.
    assert "left the machine" not in log.read_text()
    assert list(home.iterdir()) == []


IN_TURN = """
import os, ray, gradquorum as gq

options = {"num_cpus": 1, "object_store_memory": 100 << 20}
for _ in range(2):
    mode = os.environ.get("RAY_AUTH_MODE")
    with gq.ray.local_cluster(**options):
        assert ray.get(ray.remote(lambda: 1).remote(), timeout=60) == 1
    assert os.environ.get("RAY_AUTH_MODE") == mode
    with ray.init(include_dashboard=False, **options):
        assert ray.get(ray.remote(lambda: 2).remote(), timeout=60) == 2
"""

BESIDE = """
import os, subprocess, sys, gradquorum as gq

def run(command):
    command = command.replace("gradquorum top", f"{sys.executable} -m gradquorum top")
    return subprocess.run(command, shell=True, env=environment, capture_output=True, text=True)

environment = dict(os.environ)
with gq.ray.local_cluster(num_cpus=1, object_store_memory=100 << 20) as ray:
    acc = gq.SparseConditionalAccumulator("float32", (5, 1), "watched", target="ray")
    done = run("RAY_AUTH_MODE=token gradquorum top --address ray")  # Without this setting, Ray may retry for 20 s.
    if done.returncode:  # Older releases of Ray have no tokens.
        done = run(done.stderr.split("`")[-2])
    assert "watched" in done.stdout, done.stderr
"""


def run_without_network(program, folder):
    """Run a program in a namespace with only loopback, because a plain `ray.init` would use the network."""
    isolate = ROOT / "tests" / "only-loopback"
    if subprocess.run([isolate, "true"], capture_output=True).returncode:
        pytest.skip("needs the permission to run unshare")
    environment = {name: value for name, value in os.environ.items() if not name.startswith("RAY_")}
    with tempfile.TemporaryDirectory() as short:  # Ray's sockets need a short path.
        environment |= {"HOME": str(folder), "TMPDIR": short}
        command = [isolate, sys.executable, "-c", program]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stderr


@pytest.mark.long
@pytest.mark.ray
@pytest.mark.slow
def test_plain_cluster_and_local_cluster_can_follow_each_other(tmp_path):
    run_without_network(IN_TURN, tmp_path)


@pytest.mark.long
@pytest.mark.ray
@pytest.mark.slow
def test_top_beside_a_local_cluster_gives_a_command_that_works(tmp_path):
    run_without_network(BESIDE, tmp_path)


def test_nothing_else_starts_a_cluster():
    files = [file for folder in ("src", "tests", "benchmarks") for file in (ROOT / folder).rglob("*.py")]
    starts = re.compile(r"^\s*(\w+ = )?ray\.init\(|cluster_utils", re.MULTILINE)
    found = {file.name for file in files if starts.search(file.read_text()) and file != Path(__file__)}
    starts_confined = {"local_cluster.py", "chaos.py", "hosts.py", "two_hosts.py", "pool_on_raylets.py"}
    only_joins = {"cluster.py", "status.py", "test_connections.py", "test_leaks.py"}
    assert found == {*starts_confined, *only_joins}
