"""The CPU affinity of this process. With ``OMP_PROC_BIND`` or similar, OpenMP pins the main thread to one core."""

from __future__ import annotations

import contextlib
import ctypes
import os
import re
from collections.abc import Iterator

from gradquorum.core.system.support import is_linux

BINDING_VARIABLES = "OMP_PROC_BIND", "OMP_PLACES", "GOMP_CPU_AFFINITY", "KMP_AFFINITY"


def num_cores() -> int:
    """Return how many cores this thread may use."""
    if hasattr(os, "sched_getaffinity"):
        return len(os.sched_getaffinity(0))
    return os.cpu_count() or 1


@contextlib.contextmanager
def unbound() -> Iterator[None]:
    """Temporarily undo OpenMP's pinning of this thread, so that new threads and processes do not inherit it."""
    with contextlib.ExitStack() as stack:
        if is_linux() and any(name in os.environ for name in BINDING_VARIABLES):
            bound = os.sched_getaffinity(0)
            stack.callback(os.sched_setaffinity, 0, bound)
            os.sched_setaffinity(0, bound.union(_cores_of_places()))
        yield


@contextlib.contextmanager
def batch_scheduling() -> Iterator[None]:
    """On Linux, keep the threads that the block starts from preempting a running thread whenever they wake."""
    with contextlib.ExitStack() as stack:
        with contextlib.suppress(OSError):  # A sandbox may forbid this.
            if is_linux() and os.sched_getscheduler(0) == os.SCHED_OTHER:
                os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
                stack.callback(os.sched_setscheduler, 0, os.SCHED_OTHER, os.sched_param(0))
        yield


def _cores_of_places() -> Iterator[int]:
    """Yield the cores on which the loaded OpenMP runtimes pin threads.

    OpenMP groups these cores into *places*, which respect the limits that `taskset` and job schedulers set.
    """
    with open("/proc/self/maps", errors="surrogateescape") as maps:
        paths = set(re.findall(r"/.*/lib[gi]?omp[^/\n]*$", maps.read(), re.MULTILINE))
    for path in paths:
        with contextlib.suppress(OSError, AttributeError):  # The file is gone, or is another library.
            openmp = ctypes.CDLL(path)
            for place in range(openmp.omp_get_num_places()):
                cores = (ctypes.c_int * openmp.omp_get_place_num_procs(place))()
                openmp.omp_get_place_proc_ids(place, cores)
                yield from cores
