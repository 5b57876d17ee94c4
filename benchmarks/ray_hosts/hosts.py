"""Three hosts on one machine: network namespaces on a bridge of their own, which has no route to any other network."""

from __future__ import annotations

import os
import secrets
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from benchmarks.harness import tuning
from benchmarks.harness.network import interfaces
from benchmarks.harness.variants import ROOT

HEAD, OTHERS = 1, (2, 3)
"""The numbers of the hosts. A program that `run_isolated` starts is on the head."""
_BRIDGE, _LINK = "lan0", "eth0"
_PORT = 6379
_OBJECT_STORE_BYTES = 1_500_000_000


def address_of(host: int) -> str:
    return f"192.0.2.{host}"  # RFC 5737 reserves these addresses, so no real host has one.


def interface_of(host: int) -> str:
    """Return the interface through which the workers on a host reach all workers."""
    return "lo" if host == HEAD else _LINK


def on(host: int) -> dict[str, float]:
    """Return the Ray resources that place an actor on a host."""
    return {f"node:{address_of(host)}": 0.01}


def _isolated(command: Sequence[str]) -> list[str]:
    """Return a command that builds the network, and runs `command` on the head. All processes end with that one."""
    lines = [
        "mount -t tmpfs none /run",  # `ip netns` keeps its names here. Only the new mount namespace sees this mount.
        "ip link set lo up",
        f"ip link add {_BRIDGE} up type bridge",
        f"ip address add {address_of(HEAD)}/24 dev {_BRIDGE}",
    ]
    for host in OTHERS:
        lines += [
            f"ip netns add host{host}",
            f"ip link add to{host} master {_BRIDGE} up type veth peer name {_LINK} netns host{host}",
            f"ip -n host{host} address add {address_of(host)}/24 dev {_LINK}",
            f"ip -n host{host} link set {_LINK} up",
            f"ip -n host{host} link set lo up",
        ]
    unshare = ["unshare", "--net", "--mount", "--pid", "--fork", "--kill-child", "--mount-proc"]
    if os.getuid():
        unshare.append("--map-root-user")
    return [*unshare, "sh", "-c", " && ".join([*lines, 'exec "$@"']), "sh", *command]


def obstacle() -> str | None:
    """Return why the hosts cannot be made on this machine, or None if they can."""
    needs = "it needs Linux, iproute2, and the permission to make network namespaces"
    if sys.platform != "linux":
        return needs
    try:
        trial = subprocess.run(_isolated(["true"]), capture_output=True, text=True)
    except OSError as error:
        return f"{needs}: {error}"
    if trial.returncode:
        return f"{needs}: {' '.join(trial.stderr.split())}"
    return None


def is_isolated() -> bool:
    """Return whether `run_isolated` has started this process."""
    return os.getpid() == 1 and interfaces() == {"lo", _BRIDGE, *(f"to{host}" for host in OTHERS)}


def run_isolated(command: Sequence[str]) -> int:
    """Run a command on the head of a new network, with the default `malloc`. Return its exit status."""
    # The user's settings of Ray could name another cluster, or switch the network off.
    variables = {name: value for name, value in tuning.variables(is_tuned=False).items() if not name.startswith("RAY_")}
    paths = [str(ROOT), *filter(None, [variables.get("PYTHONPATH")])]
    with tempfile.TemporaryDirectory() as home:
        # With this file, Ray asks no cloud metadata address.
        Path(home, "ray_bootstrap_config.yaml").write_text("max_workers: 0\n")
        variables |= dict.fromkeys(["HOME", "TMPDIR", "RAY_TMPDIR"], home)
        variables |= {"RAY_USAGE_STATS_ENABLED": "0", "OMP_NUM_THREADS": "1", "PYTHONPATH": os.pathsep.join(paths)}
        # `ray start` requires a token that all hosts share, and does not create one.
        variables |= {"RAY_AUTH_MODE": "token", "RAY_AUTH_TOKEN": secrets.token_hex(32)}
        return subprocess.call(_isolated(command), env=variables)


def start_cluster(others: Sequence[int]) -> None:
    """Start Ray on the head and on these other hosts, and connect to it. The cluster ends with this process.

    Raises:
        RuntimeError: this process is not isolated, so Ray would listen on the machine's network.
    """
    if not is_isolated():
        raise RuntimeError("start_cluster: expected a process that run_isolated has started")
    import ray

    head = f"{address_of(HEAD)}:{_PORT}"
    _run(*_ray_start(HEAD), "--head", "--include-dashboard=false", f"--port={_PORT}")
    for host in others:
        _run("ip", "netns", "exec", f"host{host}", *_ray_start(host), f"--address={head}")
    ray.init(address=head, _node_ip_address=address_of(HEAD), log_to_driver=False, logging_level="ERROR")


def _ray_start(host: int) -> list[str]:
    options = [f"--node-ip-address={address_of(host)}", "--num-cpus=1", f"--object-store-memory={_OBJECT_STORE_BYTES}"]
    return [str(Path(sys.executable).with_name("ray")), "start", "--disable-usage-stats", *options]


def _run(*command: str) -> None:
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)} ended with status {done.returncode}:\n{done.stdout[-4000:]}")
