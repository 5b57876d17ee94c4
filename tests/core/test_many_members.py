"""The cost of a call is linear in the number of members. The tests count allocated bytes instead of time."""

import sys
import tracemalloc

import numpy as np
import pytest

import gradquorum as gq

ROW = np.array([1]), np.ones((1, 1), np.float32)


def bytes_allocated(call):
    """Return the sum of what each line allocates. Unlike a count of lines, this notices a growing tuple's copies."""
    total = before = 0

    def trace(frame, event, argument):
        nonlocal total, before
        total += tracemalloc.get_traced_memory()[1] - before
        tracemalloc.reset_peak()
        before = tracemalloc.get_traced_memory()[0]
        return trace

    earlier = sys.gettrace()
    tracemalloc.start()
    sys.settrace(trace)
    try:
        call()
    finally:
        sys.settrace(earlier)
        tracemalloc.stop()
    return total


def applying_to_all(group):
    gradients = dict.fromkeys(group.members, ROW)
    return lambda: group.apply(gradients)


def taking_with_most_omitted(group):
    group.apply({"0": ROW})
    return lambda: group.take(1)


@pytest.mark.parametrize("prepare", [applying_to_all, taking_with_most_omitted])
def test_call_is_linear_in_the_members(prepare):
    def cost(num_members):
        members = dict.fromkeys(map(str, range(num_members)), gq.SparseSpec("float32", (4, 1)))
        with gq.AccumulatorGroup(members) as group:
            return bytes_allocated(prepare(group))

    assert cost(1600) < 5 * cost(400)
