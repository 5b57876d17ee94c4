"""Shared memory is sealed, counted, and freed with its last user. A buffer is never reused while it is being read."""

import fcntl
import gc
import mmap
import os
import resource

import ml_dtypes
import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.system.memfd import map_private, map_shared
from gradquorum.targets.server.protocol.layout import MIN_ZERO_COPY_BYTES, num_bytes_of, write, write_file
from gradquorum.targets.server.protocol.memory import SharedMemory, as_bytes, make_memory
from gradquorum.targets.server.service.buffers import BufferPool
from tests.targets.server.leftovers import descriptors

pytestmark = pytest.mark.linux


@pytest.fixture(params=["as it is", "as conda's"])
def python(request, monkeypatch):
    """Optionally remove the memfd API, which Python lacks if it was built against an old C library."""
    if request.param == "as conda's":
        for module in (os, fcntl):
            for name in dir(module):
                if name.startswith(("memfd_", "MFD_", "F_SEAL_", "F_ADD_SEALS")):
                    monkeypatch.delattr(module, name)


@pytest.fixture
def descriptor(python):
    found = make_memory(8192)
    yield found
    os.close(found)


@pytest.mark.parametrize("size", [0, 4096, 8191, 8193, 1 << 20])
def test_sealed_memory_neither_shrinks_nor_grows(descriptor, size):
    with pytest.raises(OSError):
        os.ftruncate(descriptor, size)
    assert os.fstat(descriptor).st_size == 8192


def test_memory_is_not_inheritable_and_allocation_needs_a_free_descriptor(descriptor):
    assert not os.get_inheritable(descriptor)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))  # Open descriptors stay open.
    try:
        with pytest.raises(gq.ResourceExhaustedError, match="Too many open files"):
            make_memory(8192)
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_shared_mappings_see_writes_and_a_private_mapping_is_copy_on_write(descriptor):
    one, two, private = map_shared(descriptor, 8192), map_shared(descriptor, 8192), map_private(descriptor, 8192)
    one[0] = 7
    assert (two[0], private[0]) == (7, 7)
    private[0] = 8
    assert (one[0], private[0]) == (7, 8)


@pytest.mark.parametrize("num_bytes", [1 << 50, 1 << 62, 1 << 70])
def test_huge_allocation_raises_resource_exhausted_error(num_bytes):
    with pytest.raises(gq.ResourceExhaustedError) as caught:
        make_memory(num_bytes)
    assert caught.value.needed_bytes == num_bytes


def test_memory_is_counted_while_it_is_mapped():
    memory = SharedMemory()
    mapping, descriptor = memory.make(4096)
    os.close(descriptor)
    array = as_bytes(mapping)[10:20]
    del mapping
    assert memory.num_bytes == 4096
    del array
    assert memory.num_bytes == 0


@pytest.mark.parametrize("most", [5, 1 << 30], ids=["in pieces", "at once"])
def test_arrays_have_the_same_layout_in_a_file_and_in_memory(most, monkeypatch):
    pwrite = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda descriptor, data, at: pwrite(descriptor, data[:most], at))
    table = np.arange(60).reshape(6, 10)
    arrays = [table.astype(ml_dtypes.bfloat16), np.array(2j), table.T, np.ones((3, 0)), table[0, ::3], np.ones(0)]
    expected = bytearray(num_bytes_of(arrays))
    write(expected, arrays)
    with open(write_file(arrays), "rb") as file:
        assert file.read() == expected


def test_failed_write_leaks_no_descriptor(monkeypatch):
    def fail(*args):
        raise OSError("no room")

    before = [path for path in descriptors() if "memfd" in path]
    monkeypatch.setattr(os, "pwrite", fail)
    with pytest.raises(OSError, match="no room"):
        write_file([np.ones(3)])
    assert [path for path in descriptors() if "memfd" in path] == before


def test_failed_mmap_leaks_no_descriptor(monkeypatch):
    def fail(*args, **options):
        raise OSError("no address space")

    before = [path for path in descriptors() if "memfd" in path]
    monkeypatch.setattr(mmap, "mmap", fail)
    with pytest.raises(gq.ResourceExhaustedError):
        SharedMemory().make(4096)
    assert [path for path in descriptors() if "memfd" in path] == before


def test_small_buffer_is_freed_with_the_reply_and_never_borrowed():
    buffers = BufferPool()
    number = buffers.add(mmap.mmap(-1, MIN_ZERO_COPY_BYTES - 1))
    memory = buffers.read(number)
    assert (buffers.num_in_use, buffers.zero_copy_bytes) == (0, 0)
    buffers.mark_zero_copy(number, 96)  # This is a no-op, because small buffers are always copied.
    buffers.reclaim()  # Another thread may call this while the buffer is still being read.
    assert (buffers.num_in_use, buffers.zero_copy_bytes, buffers.reclaimed()) == (0, 0, ())
    assert (buffers.freed(), buffers.freed()) == ((number,), ())
    assert np.shares_memory(buffers.read(number), memory)
    memory[5] = 7
    copy = buffers.take_back(number)
    assert copy[5] == 7 and not np.shares_memory(copy, memory)
    for call in (buffers.read, buffers.take_back):
        with pytest.raises(ValueError):
            call(number)


def test_dropped_small_buffer_cannot_be_read():
    buffers = BufferPool()
    number = buffers.add(mmap.mmap(-1, 4096))
    buffers.drop([number, 99])
    with pytest.raises(ValueError):
        buffers.read(number)


def test_buffer_is_free_once_nothing_reads_it():
    buffers = BufferPool()
    number = buffers.add(mmap.mmap(-1, MIN_ZERO_COPY_BYTES))
    view = buffers.read(number)[64:128].view(np.float32).reshape(4, 4)
    gc.collect()
    assert (buffers.freed(), buffers.num_in_use, buffers.zero_copy_bytes) == ((), 1, 0)  # It may still be copied.
    buffers.mark_zero_copy(number, 96)
    assert buffers.zero_copy_bytes == 96
    del view
    buffers.mark_zero_copy(number, 96)  # This is a no-op, because the reader is gone.
    assert (buffers.num_in_use, buffers.zero_copy_bytes) == (0, 0)
    assert buffers.freed() == (number,)
    assert buffers.freed() == ()


def test_borrow_limit_grows_from_four_to_eight_buffers_by_one_per_16_copies():
    buffers, borrowed, num_copied, copied_before = BufferPool(), [], 0, []
    for _ in range(200):
        memory = buffers.read(buffers.add(mmap.mmap(-1, MIN_ZERO_COPY_BYTES)))
        if buffers.admit_zero_copy():
            borrowed.append(memory)
            copied_before.append(num_copied)
        else:
            num_copied += 1
        del memory
    assert copied_before == [0, 0, 0, 0, 16, 32, 48, 64]
    borrowed.clear()  # Simulate a take. The next round may borrow all eight buffers at once.
    for _ in range(8):
        borrowed.append(buffers.read(buffers.add(mmap.mmap(-1, MIN_ZERO_COPY_BYTES))))
        assert buffers.admit_zero_copy()


def test_buffer_in_use_cannot_be_resubmitted_or_taken_back():
    buffers = BufferPool()
    number = buffers.add(mmap.mmap(-1, MIN_ZERO_COPY_BYTES))
    memory = buffers.read(number)
    for call in (buffers.read, buffers.take_back):
        with pytest.raises(ValueError):
            call(number)
    buffers.drop([number, 99])
    del memory
    assert buffers.freed() == (number,)
    buffers.drop([number])
    with pytest.raises(ValueError):
        buffers.read(number)


def test_reclaim_removes_a_buffer_and_frees_its_pages():
    buffers = BufferPool()
    descriptor = make_memory(MIN_ZERO_COPY_BYTES)
    clients = map_shared(descriptor, MIN_ZERO_COPY_BYTES)
    clients[0] = 7
    number, kept = (
        buffers.add(map_shared(descriptor, MIN_ZERO_COPY_BYTES)),
        buffers.add(mmap.mmap(-1, MIN_ZERO_COPY_BYTES)),
    )
    reading = buffers.read(kept)
    del reading  # The client is told that this buffer is free, so it may be writing to it.
    assert buffers.freed() == (kept,)
    memory = buffers.read(number)
    buffers.reclaim()  # This skips the buffer, which is being read.
    assert memory[0] == 7
    del memory
    buffers.reclaim()
    assert (buffers.freed(), buffers.reclaimed(), buffers.reclaimed()) == ((), (number,), ())
    assert os.fstat(descriptor).st_blocks == 0
    assert clients[0] == 0
    assert buffers.read(kept).nbytes == MIN_ZERO_COPY_BYTES
    os.close(descriptor)


@pytest.mark.parametrize("num_bytes", [4096, MIN_ZERO_COPY_BYTES])
def test_recall_removes_a_buffer_unless_it_is_requested_or_being_read(num_bytes):
    buffers = BufferPool()
    asked_for, read, free = (buffers.add(mmap.mmap(-1, num_bytes)) for _ in range(3))
    memory = buffers.read(free)
    del memory
    assert buffers.freed() == (free,)
    reading = buffers.read(read)
    buffers.recall()
    assert buffers.is_awaited
    assert (buffers.read(free), buffers.take_back(free)) == (None, None)
    assert buffers.reclaimed() == (free,)
    for call in (buffers.read, buffers.take_back):
        with pytest.raises(ValueError):  # The client has been told that the buffer is gone.
            call(free)
    assert buffers.read(asked_for) is not None
    assert not buffers.is_awaited
    assert reading.nbytes == num_bytes
