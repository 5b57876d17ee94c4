"""The memory that this process may still use.

Linux overcommits: an allocation succeeds even if memory is short, and the OOM killer later kills a process. So we call
`available_bytes` before a large allocation. Windows does not overcommit, so we set no limit there.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
from collections.abc import Iterator
from pathlib import PurePosixPath

from gradquorum.core.system.support import is_windows

LARGE_BYTES = 1 << 24
"""Callers do not check the memory before an allocation below this size, because a check reads several files."""

_FILES = {
    1: ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_"),
    2: ("memory.max", "memory.current", ""),
}
"""By cgroup version: the limit file, the usage file, and the prefix of the hierarchical counters in `memory.stat`."""
_USUAL_MOUNTS = {1: "/sys/fs/cgroup/memory", 2: "/sys/fs/cgroup"}


def available_bytes() -> int:
    """Return how many more bytes of memory this process can fill before the OOM killer acts.

    This is the machine's available memory, or less if a cgroup (v1 or v2) has less room below its limit. The process's
    own cgroup and all its ancestors count. A limit that cannot be read is ignored. The page cache counts as available,
    and so does memory that is allocated but not yet written. Swap does not.
    """
    return max(min([_available_on_machine(), *(limit - used for limit, used in _cgroup_limits())]), 0)


def limit_bytes() -> int:
    """Return the most memory that this process could ever use: the machine's, or the lowest limit of its cgroups."""
    return min([_physical_bytes(), *(limit for limit, _ in _cgroup_limits())])


def _physical_bytes() -> int:
    if is_windows():
        return sys.maxsize
    return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")


def _available_on_machine() -> int:
    found = re.search(r"^MemAvailable:\s*(\d+) kB", _read("/proc/meminfo"), re.MULTILINE)
    return int(found[1]) * 1024 if found else _physical_bytes()


def _cgroup_limits() -> Iterator[tuple[int, int]]:
    """Yield `(limit, used)` in bytes for each of this process's cgroups that has a memory limit."""
    for controllers, group in re.findall(r"^\d+:([^:]*):(/.*)$", _read("/proc/self/cgroup"), re.MULTILINE):
        if not controllers or "memory" in controllers.split(","):
            version = 1 if controllers else 2
            for folder in _folders(version, PurePosixPath(group)):
                yield from _limits_in(folder, version)


def _folders(version: int, group: PurePosixPath) -> Iterator[PurePosixPath]:
    """Yield the folders of a cgroup and of its ancestors, as far up as they are mounted."""
    for root, mount_point in list(_mounts(version)) or [("/", _USUAL_MOUNTS[version])]:
        if group.is_relative_to(root) and ".." not in group.relative_to(root).parts:
            below = group.relative_to(root)  # A container mounts its own cgroup, not the machine's root.
            for path in (below, *below.parents):
                folder = mount_point / path
                # If `use_hierarchy` is 0, an ancestor's limit does not apply to its descendants.
                if path == below or _read(folder / "memory.use_hierarchy").strip() != "0":
                    yield folder
        elif set(PurePosixPath(root).parts) == {"/", ".."}:
            # A root such as "/../.." means that the mounted cgroup lies above our cgroup namespace. It is an ancestor
            # of our cgroup, so its limit applies.
            yield PurePosixPath(mount_point)


def _mounts(version: int) -> Iterator[tuple[str, str]]:
    """Yield the root cgroup and the mount point of each mount that can have memory limits."""
    mount = r"^\S+ \S+ \S+ (\S+) (\S+) .* - (cgroup2?) \S* (\S+)$"
    for root, mount_point, kind, options in re.findall(mount, _read("/proc/self/mountinfo"), re.MULTILINE):
        if (version, kind) == (2, "cgroup2") or (version == 1 and "memory" in options.split(",")):
            yield _unescape(root), _unescape(mount_point)


def _unescape(path: str) -> str:
    return re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), path)


def _limits_in(folder: PurePosixPath, version: int) -> Iterator[tuple[int, int]]:
    limit_file, usage_file, total = _FILES[version]
    limit = _number(folder / limit_file)
    if limit is None:  # The limit is "max", or the cgroup does not exist here.
        return
    stat = {name: int(size) for name, size in re.findall(r"^(\w+) (\d+)$", _read(folder / "memory.stat"), re.MULTILINE)}
    # Count only the page cache that the kernel can reclaim. These two counters leave out shared memory.
    cache = sum(stat.get(total + name, stat.get(name, 0)) for name in ("inactive_file", "active_file"))
    used = max((_number(folder / usage_file) or 0) - cache, 0)
    yield limit, used
    if "hierarchical_memory_limit" in stat:  # v1 also reports the limits of unmounted ancestors.
        yield stat["hierarchical_memory_limit"], used


def _number(path: PurePosixPath) -> int | None:
    text = _read(path).strip()
    return int(text) if text.isdecimal() else None


def _read(path: str | PurePosixPath) -> str:
    """Return the text of a file, or an empty string if the file cannot be read."""
    with contextlib.suppress(OSError), open(str(path), errors="surrogateescape") as file:
        return file.read()
    return ""
