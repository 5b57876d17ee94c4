"""Detection of Linux memory limits, tested with fake files in /proc and /sys/fs/cgroup."""

import io
import os

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.system import memory

pytestmark = pytest.mark.posix(reason="Windows gets no limit from us")

MiB = 1 << 20
NO_LIMIT = 9223372036854771712  # The value that cgroups v1 reports if there is no limit.
V2 = "30 25 0:26 {} /sys/fs/cgroup rw,nosuid shared:4 - cgroup2 cgroup2 rw,nsdelegate\n"
V1 = "40 36 0:36 {} /sys/fs/cgroup/memory ro,relatime master:17 - cgroup cgroup rw,memory\n"
CPU = "37 36 0:33 / /sys/fs/cgroup/cpu rw - cgroup cgroup rw,cpu\n"


def group(folder, names, limit, used, stat):
    limit = limit if limit in ("max", NO_LIMIT) else limit * MiB
    files = {names[0]: f"{limit}\n", names[1]: f"{used * MiB}\n"}
    if stat:
        files["memory.stat"] = "".join(f"{name} {size * MiB}\n" for name, size in stat.items())
    return {os.path.normpath(f"{folder}/{name}"): text for name, text in files.items()}


def v2(path, limit, used=0, mount="/sys/fs/cgroup", **stat):
    return group(mount + path, ("memory.max", "memory.current"), limit, used, stat)


def v1(path, limit, used=0, mount="/sys/fs/cgroup/memory", **stat):
    return group(mount + path, ("memory.limit_in_bytes", "memory.usage_in_bytes"), limit, used, stat)


FLAT = {"/sys/fs/cgroup/memory/a/memory.use_hierarchy": "0\n"}
MACHINES = {  # Each entry has /proc/self/cgroup, /proc/self/mountinfo and other files, and leaves 20 MiB.
    "v2, own limit": ("0::/a/b", V2.format("/"), v2("/a/b", 50, 30)),
    "v2, Slurm job above its task": ("0::/job/step/task", V2.format("/"), v2("/job", 50, 30) | v2("/job/step", "max")),
    "v2, siblings fill the parent": ("0::/a/b", V2.format("/"), v2("/a", 500, 480) | v2("/a/b", 100, 10)),
    "v2, container with a namespace": ("0::/", V2.format("/"), v2("/", 50, 30)),
    "v2, container without one": ("0::/pod/c/init", V2.format("/pod/c"), v2("/", 90) | v2("/init", 20)),
    "v2, mounted above the namespace": ("0::/", V2.format("/../.."), v2("/", 20)),
    "v2, page cache": ("0::/a", V2.format("/"), v2("/a", 50, 49, inactive_file=9, active_file=10, file=40, shmem=21)),
    "v2, colon in the name": ("0::/a:b", V2.format("/"), v2("/a:b", 20)),
    "v2, mounted elsewhere": ("0::/a", "1 1 0:2 / /my\\040groups rw - cgroup2 none rw", v2("/a", 20, 0, "/my groups")),
    "v1, parent": ("4:memory:/a/b\n1:cpu:/c", CPU + V1.format("/"), v1("/a", 20) | v1("/a/b", NO_LIMIT) | v1("/c", 1)),
    "v1, container": ("4:memory:/docker/abc\n0::/", V1.format("/docker/abc"), v1("/", 50, 30)),
    "v1, container without mountinfo": ("4:memory:/docker/abc", "", v1("/", 50, 30)),
    "v1, hidden parent": ("4:memory:/pod/c", V1.format("/pod/c"), v1("/", NO_LIMIT, 30, hierarchical_memory_limit=50)),
    "v1, page cache": ("4:memory:/a", V1.format("/"), v1("/a", 50, 45, inactive_file=1, total_inactive_file=15)),
    "v1, parent without hierarchy": ("4:memory:/a/b", V1.format("/"), v1("/a", 1) | FLAT | v1("/a/b", 20)),
    "v1, joint controllers": ("4:cpu,memory:/a", "1 1 0:2 / /c rw - cgroup none rw,cpu,memory", v1("/a", 20, 0, "/c")),
    "no cgroups": ("", "", {"/proc/meminfo": "MemTotal: 999999 kB\nMemAvailable:   20480 kB\n"}),
}


@pytest.fixture
def machine(monkeypatch):
    def pretend(groups, mounts, files):
        proc = {
            "/proc/self/cgroup": groups,
            "/proc/self/mountinfo": mounts,
            "/proc/meminfo": "MemAvailable: 1048576 kB",
        }

        def fake_open(path, **options):
            if path not in proc | files:
                raise FileNotFoundError(path)
            return io.StringIO((proc | files)[path])

        monkeypatch.setattr(memory, "open", fake_open, raising=False)

    return pretend


@pytest.mark.parametrize("name", MACHINES)
def test_available_memory_follows_the_tightest_limit(machine, name):
    machine(*MACHINES[name])
    assert memory.available_bytes() == 20 * MiB


@pytest.mark.parametrize(("groups", "root"), [("0::/mine", "/other"), ("0::/../other", "/"), ("nonsense", "/")])
def test_limit_of_an_unrelated_cgroup_is_ignored(machine, groups, root):
    machine(groups, V2.format(root), v2("/", 20))
    assert memory.available_bytes() == 1024 * MiB


def test_no_memory_is_available_when_usage_exceeds_the_limit(machine):
    machine("0::/", V2.format("/"), v2("/", 20, 30))
    assert memory.available_bytes() == 0


def test_available_memory_falls_back_to_physical_memory(machine):
    machine("", "", {"/proc/meminfo": "MemTotal: 1 kB\n"})
    assert memory.available_bytes() == os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def test_available_memory_is_positive_and_at_most_physical_memory():
    assert 0 < memory.available_bytes() <= os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


@pytest.mark.linux
def test_table_size_is_checked_against_the_limit_not_free_memory(machine):
    machine("0::/job/task", V2.format("/"), v2("/job", 20, 19))
    # Most of the table's pages may never be written, so memory in use does not count.
    assert gq.shared_table(4 * MiB, "float32").nbytes == 16 * MiB
    for size, consistent in [(6 * MiB, False), (4 * MiB, True)]:
        with pytest.raises(gq.ResourceExhaustedError, match=f"{20 * MiB} bytes"):
            gq.shared_table(size, "float32", consistent=consistent)


@pytest.mark.linux
@pytest.mark.parametrize("name", ["v2, Slurm job above its task", "v1, container"])
def test_server_rejects_a_gradient_larger_than_available_memory(machine, name):
    machine(*MACHINES[name])
    with gq.Server() as server, gq.ConditionalAccumulator("float32", target=server.address) as acc:
        with pytest.raises(gq.ResourceExhaustedError, match=f"{20 * MiB} available"):
            acc.apply_grad(np.zeros(6 * MiB, "float32"))
        assert acc.num_accumulated() == 0
