"""If a C++ allocation fails, the native module raises MemoryError, and neither leaks nor double-frees an array."""

import os
import shutil
import subprocess
import sys

import pytest

pytest.importorskip("gradquorum._native", exc_type=ImportError)
pytestmark = [
    pytest.mark.linux(reason="relies on how Linux finds functions of libraries"),
    pytest.mark.skipif(shutil.which("c++") is None, reason="needs a C++ compiler"),
    pytest.mark.skipif("LD_PRELOAD" in os.environ, reason="sanitizers have an operator new of their own"),
]

FAILING = """
#include <cstdlib>
#include <new>
extern "C" { long left = -1; }
void* operator new(std::size_t size) {
  if (left >= 0 && left-- == 0) throw std::bad_alloc();
  return std::malloc(size);
}
"""
"""An `operator new` that fails once, after `left` successful allocations."""

PROGRAM = """
import ctypes, itertools, sys
import numpy as np
from gradquorum import _native
left = ctypes.c_long.in_dll(ctypes.CDLL(None), "left")
ids, values = np.arange(3), np.ones((3, 2), np.float32)
sparse, dense = (kind("float32", "float32", "MEAN", 1) for kind in (_native.SparseReducer, _native.DenseReducer))
for make_block in (lambda: sparse.block(ids, values, 1.0, True, False), lambda: dense.block(values, 1.0, True, False)):
    make_block()
    references = sys.getrefcount(values)
    for count in itertools.count():
        left.value = count
        try:
            make_block()
            break
        except MemoryError:
            assert sys.getrefcount(values) == references
    left.value = -1
    assert count > 0
"""


@pytest.mark.slow
def test_failed_allocation_in_zero_copy_raises_memory_error_without_a_leak(tmp_path):
    library = tmp_path / "failing.so"
    subprocess.run(["c++", "-shared", "-fPIC", "-x", "c++", "-", "-o", library], input=FAILING, text=True, check=True)
    command = [sys.executable, "-c", PROGRAM]
    subprocess.run(command, env={**os.environ, "LD_PRELOAD": str(library)}, check=True, timeout=60)
