"""The native engine releases the GIL only for calls that take longer than a GIL handover."""

import sys
import threading
import time

import numpy as np
import pytest

from gradquorum.core.engine import get_engine
from gradquorum.core.engine.records import ReducerSpec
from tests.support import TIMEOUT, available_engines

pytestmark = pytest.mark.skipif("native" not in available_engines(), reason="NumPy decides for the reference engine")

FLOAT32 = np.dtype(np.float32)


def lets_another_thread_run(call, seconds):
    """Return whether another thread gets the GIL while `call` is repeated for `seconds`, with no forced switches."""
    gate, has_run, before = threading.Lock(), [], sys.getswitchinterval()
    thread = threading.Thread(target=lambda: has_run.append(gate.acquire()))
    gate.acquire()
    sys.setswitchinterval(10 * TIMEOUT)
    try:
        thread.start()
        time.sleep(0.05)  # Let any thread that is still waiting with the old switch interval get the GIL.
        until = time.monotonic() + seconds
        gate.release()
        while not has_run and time.monotonic() < until:
            call()
        return bool(has_run)
    finally:
        sys.setswitchinterval(before)
        thread.join()


def making_of_block(ids, zero_copy, check_finite=False, width=64):
    reducer = get_engine("native").sparse_reducer(ReducerSpec(FLOAT32, FLOAT32, "MEAN", 1))
    values = np.ones((len(ids), width), FLOAT32)
    return lambda: reducer.block(ids, values, zero_copy=zero_copy, check_finite=check_finite)


@pytest.mark.parametrize(
    ("ids", "zero_copy", "check_finite"),
    [
        pytest.param(np.arange(4096), False, False, id="copied"),
        pytest.param(np.arange(4096), True, True, id="looked at"),
        pytest.param(np.arange(4096)[::-1].copy(), True, False, id="put in order"),
        pytest.param(np.arange(8193), True, False, id="zero-copy with many ids"),
    ],
)
def test_gil_is_released_for_a_large_gradient(ids, zero_copy, check_finite):
    assert lets_another_thread_run(making_of_block(ids, zero_copy, check_finite), TIMEOUT)


@pytest.mark.parametrize(("num_rows", "zero_copy"), [(8, False), (8192, True)])
def test_gil_is_kept_for_cheap_calls(num_rows, zero_copy):
    assert not lets_another_thread_run(making_of_block(np.arange(num_rows), zero_copy), 0.1)


def test_gil_is_kept_while_a_small_gradient_is_sorted_and_copied():
    assert not lets_another_thread_run(making_of_block(np.arange(256)[::-1].copy(), False, width=32), 0.1)


def merging(num_rows):
    reducer = get_engine("native").sparse_reducer(ReducerSpec(FLOAT32, FLOAT32, "MEAN", 1))
    values = np.ones((num_rows, 32), FLOAT32)
    blocks = [reducer.block(np.arange(num_rows), values, zero_copy=False, check_finite=False) for _ in range(2)]
    return lambda: reducer.merge(blocks, (32,), 2)


def test_gil_is_kept_for_a_small_merge():
    assert not lets_another_thread_run(merging(256), 0.1)


def test_gil_is_released_for_a_large_merge():
    assert lets_another_thread_run(merging(4096), TIMEOUT)
