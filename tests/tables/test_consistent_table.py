"""`shared_table(..., consistent=True)`: readers see only complete versions, and writes are serialized."""

import copy
import operator
import signal
import subprocess
import sys
import threading

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.system import memfd
from gradquorum.tables import shared
from tests.sending import received
from tests.support import Call, cut_off
from tests.targets.server import children
from tests.targets.server.running import exit_code, start


def test_consistent_table_supports_in_place_arithmetic():
    before = table = gq.shared_table((6, 4), "float32", consistent=True)
    same = received(table)
    table += np.full((6, 4), 4, np.float32)
    table -= 1
    table *= np.float32(2)
    table /= 3
    assert table is before
    assert same.version == 4
    np.testing.assert_array_equal(same[...], np.full((6, 4), 2))


@pytest.mark.parametrize(
    ("operate", "other"),
    [(operator.ifloordiv, 3), (operator.imod, 3), (operator.ipow, 2), (operator.iand, 6), (operator.ior, 6),
     (operator.ixor, 6), (operator.ilshift, 1), (operator.irshift, 1), (operator.imatmul, [[1, 2], [3, 4]])],
)  # fmt: skip
def test_consistent_table_supports_the_other_in_place_numpy_operators(operate, other):
    table, array = gq.shared_table((2, 2), "int64", consistent=True), np.array([[5, 6], [7, 8]])
    table[...] = array
    assert operate(table, other) is table
    np.testing.assert_array_equal(table[...], operate(array, other))


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_reader_sees_only_complete_versions_during_writes(method):
    table, enough = gq.shared_table((512, 64), "float64", consistent=True), gq.shared_table((), "int64")
    child = start(children.fill_until, table, enough, method=method)
    seen = set()
    while len(seen) < 20:
        found = table[...]
        assert found.min() == found.max() >= max(seen, default=0)
        seen.add(found[0, 0])
        assert child.is_alive()
    enough[()] = 1
    assert exit_code(child) == 0


def test_reader_falls_back_to_the_lock_after_repeated_overlapping_writes(monkeypatch, run_thread):
    table, reader, fence = gq.shared_table(3, "float64", consistent=True), threading.current_thread(), shared._fence

    def write_twice():
        for _ in range(2):
            table[...] = table.version + 1

    def overtaken():
        fence()
        if threading.current_thread() is reader and not memfd._entered:
            run_thread(write_twice).result()

    monkeypatch.setattr(shared, "_fence", overtaken)
    found = table[...]
    assert found.min() == found.max() == table.version > 2


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_writes_from_several_processes_are_serialized(method):
    table = gq.shared_table((3, 500), "int64", consistent=True)
    writers = [start(children.fill_row, table, row, 200, method=method) for row in (0, 1)]
    children.fill_row(table, 2, 200)
    assert [exit_code(writer) for writer in writers] == [0, 0]
    assert table.version == 600
    np.testing.assert_array_equal(table[...], np.full((3, 500), 200))


def test_in_place_updates_from_several_threads_are_not_lost(run_thread, switch_often):
    table = gq.shared_table(3, "int64", consistent=True)

    def count():
        nonlocal table
        for _ in range(200):
            table += 1

    for call in [run_thread(count) for _ in range(4)]:
        call.result()
    assert table.version == 800
    np.testing.assert_array_equal(table[...], [800, 800, 800])


def test_writer_killed_midway_leaves_the_previous_version():
    table = gq.shared_table((3, 2), "float32", consistent=True)
    assert exit_code(start(children.die_writing, table, method="spawn")) == -signal.SIGKILL
    assert table.version == 1
    np.testing.assert_array_equal(table[...], [[5, 5], [0, 0], [0, 0]])
    table[2] = 7.0
    assert table.version == 2
    np.testing.assert_array_equal(table[...], [[5, 5], [0, 0], [7, 7]])


@pytest.mark.parametrize("dies", [False, True])
def test_failed_write_on_another_handle_does_not_leak_into_the_next_version(dies):
    table = gq.shared_table((4, 2), "float32", consistent=True)
    table[0] = 5.0
    if dies:
        assert exit_code(start(children.die_writing_half, table, method="spawn")) == -signal.SIGKILL
    else:
        with pytest.raises(ZeroDivisionError):
            received(table)[:] = children.half_written(lambda: 1 / 0)
    table[3] = 7.0
    assert table.version == 2
    np.testing.assert_array_equal(table[...], [[5, 5], [0, 0], [0, 0], [7, 7]])


def test_write_that_fails_changes_nothing():
    table = gq.shared_table((3, 2), "float32", consistent=True)
    table[0] = 5.0
    for index, values in [(3, 1.0), ([0, 9], 1.0), (0, [1.0, 2.0, 3.0]), (0, "x"), ("x", 1.0)]:
        with pytest.raises((IndexError, ValueError)):
            table[index] = values
        assert table.version == 1
        np.testing.assert_array_equal(table[...], [[5, 5], [0, 0], [0, 0]])
    table[1] = 6.0
    np.testing.assert_array_equal(table[...], [[5, 5], [6, 6], [0, 0]])


def test_write_changes_nothing_if_its_index_cannot_be_copied():
    class Index:
        def __index__(self):
            return 1

        def __deepcopy__(self, memo):
            raise MemoryError

    table = gq.shared_table((3, 2), "float32", consistent=True)
    with pytest.raises(MemoryError):
        table[Index()] = 5.0
    assert table.version == 0
    np.testing.assert_array_equal(table[...], np.zeros((3, 2)))


def test_reads_return_independent_copies():
    table = gq.shared_table((3, 2), "float32", consistent=True)
    found = [table[1], table[1:], table[[1, 2]], table[...], table[1, 0], np.asarray(table), np.array(table)]
    found += [copy.copy(table), copy.deepcopy(table)]
    table[...] = 1.0
    table[...] = 2.0
    for one in found:
        np.testing.assert_array_equal(one, np.zeros_like(one))
    found[0][...] = 9.0
    np.testing.assert_array_equal(table[...], np.full((3, 2), 2.0))


def test_random_writes_through_several_handles_match_numpy():
    rng = np.random.default_rng(5)
    table, plain = gq.shared_table((20, 3), "float32", consistent=True), np.zeros((20, 3), np.float32)
    handles = [table, received(table), received(table)]
    for version in range(1, 400):
        ids = rng.permutation(20)[: rng.integers(0, 6)]
        index = [ids, np.arange(20) % 7 == version % 7, slice(2, 9, 3), (ids, 1), ..., int(ids.sum()) % 20]
        chosen = index[rng.integers(len(index))]
        amount = rng.random(np.shape(plain[chosen]), np.float32)
        writer = handles[int(rng.integers(3)) * (version % 3 == 0)]  # Consecutive writes usually use the same handle.
        writer[chosen] += amount
        plain[chosen] += amount
        ids[:] = 0  # The table must not keep a reference to the caller's index array.
        assert table.version == version
        np.testing.assert_array_equal(handles[version % 3][...], plain)


def test_consistent_table_rejects_iteration_and_zero_copy_access():
    table = gq.shared_table((3, 2), "float32", consistent=True)
    assert (len(table), table.version) == (3, 0)
    with pytest.raises(TypeError, match=r"table\[\.\.\.\]"):
        iter(table)
    with pytest.raises(ValueError, match="copy"):
        table.__array__(copy=False)  # NumPy 2 calls this for np.asarray(table, copy=False).
    assert np.asarray(table, np.float64).dtype == np.float64
    assert repr(table) == "<ConsistentTable float32 (3, 2): version 0>"


def test_reentrant_write_raises_instead_of_deadlocking():
    class Values:
        def __array__(self, dtype=None, copy=None):
            same[1] = 2.0
            return np.ones(2, np.float32)

    table = gq.shared_table((3, 2), "float32", consistent=True)
    same = received(table)
    with pytest.raises(gq.GradQuorumError, match="this write would deadlock"):
        table[0] = Values()
    same[2] = 3.0
    np.testing.assert_array_equal(table[...], [[0, 0], [0, 0], [3, 3]])


def test_ctrl_c_at_any_moment_of_a_write_does_not_block_later_writes():
    table = gq.shared_table(3, "float32", consistent=True)
    moment, errors = 0, []

    def write():
        try:
            table[0] = 1.0
        except KeyboardInterrupt as error:
            errors.append(error)  # Keep the exception and its frames alive, as a notebook does.
            raise

    while cut_off(write, moment, events=("call", "c_return")):
        Call(table.__setitem__, 1, moment).result()
        table[2] = moment
        np.testing.assert_array_equal(table[1:], [moment, moment])
        moment += 1
    assert moment > 20


FORK = """
import os, threading
import numpy as np
import gradquorum as gq
table = gq.shared_table(2, "float32", consistent=True)
begun, forked = threading.Event(), threading.Event()
class Values:
    def __array__(self, dtype=None, copy=None):
        begun.set()
        forked.wait()
        return np.ones(2, np.float32)
writer = threading.Thread(target=table.__setitem__, args=(..., Values()))
writer.start()
begun.wait()
child = os.fork()
if child == 0:
    later = threading.Thread(target=table.__setitem__, args=(0, 2.0))  # most likely with the number of `writer`
    later.start()
    later.join()
    os._exit(0)
forked.set()
os.waitpid(child, 0)
print(table.version, *table[...])
"""


def test_forked_child_waits_for_a_write_in_progress_in_the_parent():
    # The program forks a multithreaded process on purpose, which raises a DeprecationWarning.
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORK]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.stdout.split() == ["2", "2.0", "1.0"], done.stderr


FORK_AND_DIE = """
import os, signal, threading
import numpy as np
import gradquorum as gq
table = gq.shared_table(2, "float32", consistent=True)
begun = threading.Event()
class Values:
    def __array__(self, dtype=None, copy=None):
        begun.set()
        signal.pause()
here, there = os.pipe()
writer = os.fork()
if writer == 0:
    threading.Thread(target=table.__setitem__, args=(..., Values())).start()
    begun.wait()
    child = os.fork()
    if child:
        os.write(there, str(child).encode())
    signal.pause()
child = int(os.read(here, 20))
os.kill(writer, signal.SIGKILL)
os.waitpid(writer, 0)
signal.signal(signal.SIGALRM, lambda *_: os.kill(child, signal.SIGKILL))
signal.alarm(20)
table[0] = 2.0
print(*table[...], signal.alarm(0) > 0)
os.kill(child, signal.SIGKILL)
"""


def test_killed_writer_releases_the_lock_while_its_forked_child_lives():
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", FORK_AND_DIE]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.stdout.split() == ["2.0", "0.0", "True"], done.stderr


def test_comparisons_are_elementwise():
    table = gq.shared_table((2, 1), "float32", consistent=True)
    table[1] = 3.0
    array = np.array([[0.0], [3.0]], np.float32)
    assert ((table == 0).tolist(), (table != 0).tolist()) == ([[True], [False]], [[False], [True]])
    assert (table == array).all() and (array == table).all() and (table <= array).all() and not (table < array).any()
    with pytest.raises(TypeError, match="unhashable"):
        hash(table)
