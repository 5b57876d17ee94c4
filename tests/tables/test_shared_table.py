"""`shared_table`: an array in shared memory, which is sent as a handle."""

import fcntl
import gc
import mmap
import multiprocessing
import os
import pickle
import resource
import signal
import subprocess
import sys

import ml_dtypes
import numpy as np
import pytest

import gradquorum as gq
from tests.sending import received, sent
from tests.support import TIMEOUT
from tests.targets.server import children
from tests.targets.server.leftovers import descriptors, shared_files
from tests.targets.server.running import exit_code, start

DTYPES = ["float16", "bfloat16", "float32", "float64", "complex64", "complex128", "int32", "int64"]
both_kinds = pytest.mark.parametrize("consistent", [False, True], ids=["plain", "consistent"])
start_methods = pytest.mark.parametrize("method", ["fork", "spawn", "forkserver"])


def num_descriptors():
    """Return the number of this process's table descriptors. Other tests' connections may close at any time."""
    gc.collect()
    return sum("memfd:gradquorum-" in path for path in descriptors())


# Creation and cleanup


@both_kinds
@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("shape", [(), (0,), (3,), (3, 2), (0, 4), (2, 1, 5)], ids=str)
def test_new_table_is_zeroed_and_its_pickle_shares_its_memory(shape, dtype, consistent):
    table = gq.shared_table(shape, dtype, consistent=consistent)
    same = received(table)
    for one in (table, same):
        assert one.shape == shape
        assert one.dtype == np.dtype(getattr(ml_dtypes, dtype, dtype))
        np.testing.assert_array_equal(one[...], np.zeros(shape, one.dtype))
    table[...] = 3
    np.testing.assert_array_equal(np.asarray(same), np.full(shape, 3, table.dtype))


@pytest.mark.parametrize(
    ("shape", "expected"), [(3, (3,)), (np.int64(3), (3,)), ([3, 2], (3, 2)), (np.array([3]), (3,))]
)
def test_table_accepts_any_numpy_style_shape(shape, expected):
    assert gq.shared_table(shape, "f4").shape == expected


@both_kinds
@pytest.mark.parametrize(
    "dtype", ["bool", "uint8", "S4", "O", "datetime64[s]", [("a", "f4"), ("b", "i8")], None], ids=str
)
def test_unsupported_dtype_raises_an_error_listing_the_supported_ones(dtype, consistent):
    with pytest.raises(gq.InvalidDTypeError, match="expected one of float16, bfloat16, float32"):
        gq.shared_table((3,), dtype, consistent=consistent)


@pytest.mark.parametrize("shape", [None, 2.5, -1, (2, -1), (2, None), "ab", {3}, True, (1,) * 33], ids=str)
def test_invalid_shape_is_rejected(shape):
    with pytest.raises(gq.InvalidArgumentError, match="shape"):
        gq.shared_table(shape, "float32")


def test_negative_size_raises_an_error_naming_the_dimension():
    with pytest.raises(gq.InvalidArgumentError, match=r"^shape\[1\]: expected a size of 0 or more; got -2$"):
        gq.shared_table((4, -2), "float32")


def test_non_boolean_consistent_argument_is_rejected():
    with pytest.raises(gq.InvalidArgumentError, match="consistent"):
        gq.shared_table(3, "float32", consistent="yes")


@both_kinds
@pytest.mark.parametrize("shape", [2**43, (2**31, 2**31), 2**62, (2**63 - 1,), (0, 2**62)], ids=str)
def test_oversized_table_raises_and_leaks_no_descriptor(shape, consistent):
    before = num_descriptors()
    with pytest.raises(gq.ResourceExhaustedError, match="shape"):
        gq.shared_table(shape, "float64", consistent=consistent)
    assert num_descriptors() == before


def test_table_raises_a_gradquorum_error_outside_linux(monkeypatch):
    monkeypatch.setattr(sys, "platform", "darwin")
    with pytest.raises(gq.GradQuorumError, match="several processes need Linux, and this is darwin"):
        gq.shared_table(3, "float32")


@both_kinds
def test_failed_mmap_raises_and_leaks_no_descriptor(monkeypatch, consistent):
    table = gq.shared_table(3, "float32", consistent=consistent)
    handle, before = sent(table), num_descriptors()

    def fail(*args, **options):
        raise OSError("no address space")

    monkeypatch.setattr(mmap, "mmap", fail)
    for call in (lambda: gq.shared_table(3, "float32", consistent=consistent), lambda: pickle.loads(handle)):
        with pytest.raises(gq.ResourceExhaustedError, match="address space"):
            call()
    assert num_descriptors() == before


@both_kinds
def test_reaching_the_open_file_limit_raises_resource_exhausted(consistent):
    table = gq.shared_table(3, "float32", consistent=consistent)
    handle, limits = sent(table), resource.getrlimit(resource.RLIMIT_NOFILE)
    calls = [lambda: pickle.loads(handle)] + [lambda: table.__setitem__(0, 1.0)] * consistent
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))  # Files that are already open stay open.
    try:
        for call in calls:
            with pytest.raises(gq.ResourceExhaustedError, match="this process can open no more files"):
                call()
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)
    np.testing.assert_array_equal(received(table)[...], np.zeros(3))


@both_kinds
def test_dropped_table_closes_its_descriptors(consistent):
    before = num_descriptors()
    table = gq.shared_table((100, 3), "float32", consistent=consistent)
    same = received(table)
    row = table[5]
    assert num_descriptors() > before
    del table, same, row
    assert num_descriptors() == before


def test_table_memory_cannot_be_resized_or_sealed():
    table = gq.shared_table(4096, "float64")
    path = f"/proc/self/fd/{table._memory.handle().descriptor}"
    descriptor = os.open(path, os.O_RDWR)
    try:
        for size in (0, 2**20):
            with pytest.raises(PermissionError):
                os.ftruncate(descriptor, size)
        with pytest.raises(PermissionError):
            # These are F_ADD_SEALS and F_SEAL_WRITE, which not every Python defines.
            fcntl.fcntl(descriptor, 1033, 0x8)
    finally:
        os.close(descriptor)
    table[-1] = 1.0


# A plain table behaves like an array


def test_views_pickle_as_handles_and_copies_as_copies():
    table = gq.shared_table((6, 4), "float32")
    empty = gq.shared_table((6, 0), "float32")
    views = table[2:5], table[1], table.T, table[::-2, 1:], table.reshape(-1)[5:9], table[:1].squeeze(), empty[2:]
    for view in views:
        same = received(view)
        assert same.shape == view.shape
        view[...] = np.random.default_rng(0).random(view.shape)
        np.testing.assert_array_equal(same, view)
    for made in (table.copy(), table[[1, 2]], table + 1, table[table > 0], np.array(table)):
        before = made.copy()
        same = received(made)
        assert type(same) is np.ndarray
        table += 1
        np.testing.assert_array_equal(same, before)


@pytest.mark.parametrize("dtype", ["uint8", "int32", ">f4", [("mean", "f4"), ("variance", "f4")]], ids=str)
def test_view_of_another_dtype_pickles_as_a_handle(dtype):
    table = gq.shared_table((6, 4), "float32")
    view = table.view(dtype)
    same = received(view)
    table[...] = np.random.default_rng(0).random(table.shape)
    assert same.dtype == view.dtype
    np.testing.assert_array_equal(same, view)


def test_results_of_arithmetic_are_plain_arrays():
    table = gq.shared_table((6, 4), "float32")
    for result in (table + 1, 1 - table, table[[1, 2]], np.exp(table), table.sum(axis=0)):
        assert type(result) is np.ndarray
    assert isinstance(table.sum(), np.float32)
    before = table
    table += 1
    table *= 2
    assert table is before
    assert np.add(table, 1, out=table) is table
    np.testing.assert_array_equal(received(table), np.full((6, 4), 3))


# Other processes


@both_kinds
@start_methods
def test_child_process_shares_the_tables_memory(method, consistent):
    table = gq.shared_table((3, 2), "float64", consistent=consistent)
    table[1] = 4.0
    assert exit_code(start(children.add, table, 1.0, method=method)) == 0
    np.testing.assert_array_equal(table[...], [[1, 1], [5, 5], [1, 1]])


@start_methods
def test_handle_can_be_sent_through_queues_and_back(method):
    context = multiprocessing.get_context(method)
    inbox, outbox = context.Queue(), context.Queue()
    child = start(children.add_received, inbox, outbox, 2.0, method=method)
    table = gq.shared_table(3, "float32")
    inbox.put(table)
    back = outbox.get(timeout=TIMEOUT)
    back[0] = 7.0
    np.testing.assert_array_equal(table, [7, 2, 2])
    inbox.put(None)
    assert exit_code(child) == 0
    for queue in (inbox, outbox):
        queue.close()
        queue.join_thread()


@both_kinds
def test_unrelated_process_can_unpickle_a_handle_repeatedly(consistent):
    table = gq.shared_table(3, "float32", consistent=consistent)
    program = "import pickle, sys; d = sys.stdin.buffer.read(); pickle.loads(d)[0] = 1; pickle.loads(d)[1] = 2"
    subprocess.run([sys.executable, "-c", program], input=sent(table), check=True, timeout=60)
    np.testing.assert_array_equal(table[...], [1, 2, 0])


@pytest.mark.slow
def test_table_outlives_its_creator_and_leaves_no_files():
    shm_before = shared_files()
    here, there = multiprocessing.Pipe()
    maker = start(children.make_and_die, there, method="spawn")
    table = here.recv()
    here.send("used")
    assert exit_code(maker) == -signal.SIGKILL
    np.testing.assert_array_equal(table, [0, 1, 2, 3])
    assert exit_code(start(children.add, table, 1.0, method="spawn")) == 0  # This process can still pass the table on.
    np.testing.assert_array_equal(table, [1, 2, 3, 4])
    assert shared_files() == shm_before


@pytest.mark.slow
def test_child_keeps_the_table_after_the_parent_drops_it():
    table = gq.shared_table(3, "float32")
    table[0] = 1.0
    here, there = multiprocessing.Pipe()
    child = start(children.hold, table, there, method="spawn")
    assert here.recv() == 1.0
    table[0] = 2.0
    del table
    gc.collect()
    here.send("go on")
    assert here.recv() == 2.0
    assert exit_code(child) == 0


@both_kinds
def test_handle_of_a_dropped_table_raises_unavailable(consistent):
    table = gq.shared_table(3, "float32", consistent=consistent)
    handle = sent(table)
    del table
    gc.collect()
    with pytest.raises(gq.UnavailableError, match=f"process {os.getpid()}, which pickled the table"):
        pickle.loads(handle)


def test_handle_from_an_exited_process_raises_unavailable():
    program = (
        "import sys, gradquorum as gq; table = gq.shared_table(3, 'f4'); from multiprocessing import reduction;"
        "reduction.dump(table, sys.stdout.buffer)"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True, timeout=60)
    with pytest.raises(gq.UnavailableError, match="which pickled the table"):
        pickle.loads(done.stdout)


def test_handle_with_a_reused_descriptor_number_raises_unavailable(tmp_path):
    table = gq.shared_table(3, "float32")
    handle, number = sent(table), table._memory.handle().descriptor
    del table
    gc.collect()
    os.mkfifo(tmp_path / "fifo")  # Opening a FIFO read-only would block forever.
    fifo = os.open(tmp_path / "fifo", os.O_RDWR)
    ends = {fifo, os.dup2(fifo, number)}
    try:
        with pytest.raises(gq.UnavailableError, match="another file"):
            pickle.loads(handle)
    finally:
        for end in ends:
            os.close(end)
