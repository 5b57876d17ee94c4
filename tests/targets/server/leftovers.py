"""Leak detection for descriptors, threads, child processes and shared memory."""

import contextlib
import gc
import multiprocessing
import os
import threading
import time
from collections import Counter
from pathlib import Path

import gradquorum as gq

SETTLE_SECONDS = 5.0


def start_helpers():
    """Start the processes and threads that live until exit, so that they do not count as leaks."""
    with gq.SparseConditionalAccumulator("float32") as acc:
        future = acc.submit_take(1)
        acc.apply_grad([0], [[1.0]])
        future.result()
    for method in ("spawn", "forkserver"):
        process = multiprocessing.get_context(method).Process(target=int)
        process.start()
        process.join()
        process.close()


def descriptors():
    """Return the target of each open descriptor of this process."""
    found = []
    for descriptor in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):
            found.append(os.readlink(f"/proc/self/fd/{descriptor}").partition("[")[0])
    return sorted(found)


def shared_files():
    """Return our files in /dev/shm, which other programs also use."""
    return sorted(name for name in os.listdir("/dev/shm") if "gradquorum" in name)


def _children():
    """Return the PIDs of this process's children, including zombies."""
    children = Path(f"/proc/self/task/{os.getpid()}/children").read_text()
    return sorted(int(child) for child in children.split())


def _now():
    gc.collect()
    return {
        "descriptors": descriptors(),
        "threads": sorted(thread.name for thread in threading.enumerate()),
        "children": _children(),
        "memory files": ["one"] * Path("/proc/self/maps").read_text().count("memfd:gradquorum"),
        "shared memory": shared_files(),
    }


def leftovers(before=None):
    """Return the current resources by kind. Given `before`, wait briefly for cleanup and return only new ones."""
    now = _now()
    if before is None:
        return now
    deadline = time.monotonic() + SETTLE_SECONDS
    while now != before and time.monotonic() < deadline:
        time.sleep(0.01)
        now = _now()
    new = {kind: (Counter(now[kind]) - Counter(before[kind])) for kind in now}
    return {kind: dict(found) for kind, found in new.items() if found}
