"""Sampling the stacks of other threads does not disturb the program."""

import gc

import pytest

from tests.interpreters import TENSORFLOW, run_python

# The two functions have frames of different sizes, so each overwrites the other's frames with other data.
SAMPLES_WHILE_COLLECTIONS_RELEASE_THE_GIL = """
import gc, os, threading, time
from gradquorum.tensorflow.optimizer import watchdog

def small(depth):
    return small(depth - 1) if depth else time.sleep(0)

def large(depth, a=(), b=(), c=(), d=(), e=(), f=(), g=()):
    return large(depth - 1) if depth else time.sleep(0)

def work():
    while True:
        small(9)
        large(9)

for _ in range(3):
    threading.Thread(target=work, daemon=True).start()
gc.freeze()
gc.callbacks.append(lambda phase, info: time.sleep(1e-4))
gc.set_threshold(1)
for _ in range(500):
    assert not watchdog._session_runs()
    time.sleep(0)
os._exit(0)
"""


@pytest.mark.long
def test_sampling_survives_garbage_collections_that_release_the_gil(gqtf):
    run_python("-c", SAMPLES_WHILE_COLLECTIONS_RELEASE_THE_GIL, preload=TENSORFLOW)


@pytest.mark.parametrize("is_enabled", [True, False])
def test_sampling_leaves_the_garbage_collector_as_it_was(gqtf, request, is_enabled):
    request.addfinalizer(gc.enable)
    if not is_enabled:
        gc.disable()
    gqtf.optimizer.watchdog._session_runs()
    assert gc.isenabled() == is_enabled
