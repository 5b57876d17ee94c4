"""Training on several hosts survives a firewall that silently drops the packets of direct connections."""

import os
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.interpreters import environment_with, ray_authentication
from tests.namespaces import UNSHARE, require

pytestmark = [pytest.mark.ray, pytest.mark.soak_only]

ISOLATED = [*UNSHARE, "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]


def test_training_gives_the_same_bits_if_packets_are_dropped_from_the_start_or_midway():
    pytest.importorskip("ray")
    require(*ISOLATED, "sh", "-c", "ip link add type veth && ip rule add ipproto tcp dport 9 table 9")
    with tempfile.TemporaryDirectory() as home:  # The paths of Ray's sockets must be short.
        Path(home, "ray_bootstrap_config.yaml").write_text("max_workers: 0\n")  # Ray then probes for no cloud.
        variables = {name: None for name in os.environ if name.startswith("RAY_")}
        variables |= {"HOME": home, "RAY_TMPDIR": home, "RAY_USAGE_STATS_ENABLED": 0, "RAY_worker_niceness": 0}
        variables |= ray_authentication()
        # A fork server would start the processes outside the namespaces.
        variables |= {"FORK_SERVER_DISABLED": 1, "FORK_SERVER_MODULES": ""}
        command = [*ISOLATED, sys.executable, Path(__file__).with_name("two_hosts.py")]
        run = subprocess.run(command, env=environment_with(variables), capture_output=True, text=True, timeout=280)
    assert run.stdout.splitlines() == [
        "dropped from step 0: same bits True, stalled False",
        "dropped from step 30: same bits True, stalled True",
    ], run.stderr
