"""A child that is forked while another thread makes the first native call can still use the native module."""

import os
import shutil
import subprocess
import sys

import pytest

pytest.importorskip("gradquorum._native", exc_type=ImportError)
pytestmark = [
    pytest.mark.linux(reason="relies on how glibc registers what is done at a fork"),
    pytest.mark.skipif(shutil.which("cc") is None, reason="needs a C compiler"),
]

SLOW = """
#define _GNU_SOURCE
#include <dlfcn.h>
#include <unistd.h>
int slow = 0, is_inside = 0;
int __register_atfork(void (*prepare)(void), void (*parent)(void), void (*child)(void), void* handle) {
  int (*real)(void (*)(void), void (*)(void), void (*)(void), void*) = dlsym(RTLD_NEXT, "__register_atfork");
  if (slow) {
    is_inside = 1;
    usleep(1000000);
  }
  return real(prepare, parent, child, handle);
}
"""
"""A preloaded library that stretches to one second the window in which the core's shared state is half initialized."""

PROGRAM = """
import ctypes, os, signal, threading, time
import numpy as np
from gradquorum import _native
reducer = _native.SparseReducer("float32", "float32", "SUM", 2)
apply = lambda: reducer.block(np.arange(5000), np.ones((5000, 1), np.float32), 1.0, False, False)
slow, is_inside = (ctypes.c_int.in_dll(ctypes.CDLL(None), name) for name in ("slow", "is_inside"))
slow.value = 1
first = threading.Thread(target=apply)
first.start()
# Not at any other moment: AddressSanitizer's own allocator hangs in a child if a thread was in it at the fork.
while not is_inside.value and os.path.exists(f"/proc/self/task/{first.native_id}"):
    time.sleep(0.001)
child = os.fork()
if child == 0:
    slow.value = 0
    signal.alarm(10)  # ends it if it hangs
    apply()
    os._exit(0)
first.join()
assert os.waitpid(child, 0)[1] == 0
"""


@pytest.mark.slow
def test_child_forked_during_the_first_call_of_another_thread_works(tmp_path):
    library = tmp_path / "slow.so"
    subprocess.run(["cc", "-shared", "-fPIC", "-x", "c", "-", "-o", library, "-ldl"], input=SLOW, text=True, check=True)
    loaded = " ".join([*os.environ.get("LD_PRELOAD", "").split(), str(library)])
    ignored = "ignore:This process:DeprecationWarning"  # The test forks a multithreaded process on purpose.
    command = [sys.executable, "-W", ignored, "-c", PROGRAM]
    subprocess.run(command, env={**os.environ, "LD_PRELOAD": loaded}, check=True, timeout=60)
