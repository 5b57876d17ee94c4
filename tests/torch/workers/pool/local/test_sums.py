"""Summing gradients through shared memory: exact results, and writers that are late, hang or die."""

import contextlib
import mmap
import resource
import subprocess
import sys

import pytest

import gradquorum as gq
from gradquorum.pool.pickling import decode, encode
from gradquorum.pool.worker import Task

torch = pytest.importorskip("torch")

from gradquorum.torch.workers.pool.local.slots import Slots  # noqa: E402
from gradquorum.torch.workers.pool.local.sums import SharedSums  # noqa: E402

pytestmark = pytest.mark.linux

SPECS = {
    "table": gq.SparseSpec("float32", (50, 3), "SUM"),
    "dense": gq.DenseSpec("float64", (7, 5), "SUM"),
    "unused": gq.SparseSpec("float32", (50, 3), "SUM"),
}


def put(slots, step, value, num_bytes=2):
    return slots.put(1, step, num_bytes, lambda memory: memory.fill(value))


def sparse(ids, rows):
    return torch.sparse_coo_tensor(ids[None], rows, (50, 3), check_invariants=False)


@contextlib.contextmanager
def hanging_writer(slots, slot):
    """Make another process hold a slot's lock, and kill that process on exit."""
    code = f"import fcntl; fcntl.lockf({slots._descriptor}, fcntl.LOCK_EX, 1, {slot}); print(flush=True); input()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-Sc", code], pass_fds=[slots._descriptor], **pipes) as process:
        try:
            assert process.stdout.readline()
            yield
        finally:
            process.kill()


def test_slot_ignores_repeated_and_late_writes():
    slots = Slots.create(2)
    assert [put(slots, 2, 10), put(slots, 2, 11), put(slots, 1, 12)] == [None] * 3
    assert list(slots.get(1, 2)) == [10, 10]
    put(slots, 3, 13, 100_000)
    assert list(slots.get(1, 3)) == [13] * 100_000


def test_slot_stays_usable_after_a_writer_fails_hangs_or_dies():
    slots = Slots.create(2)
    with pytest.raises(ZeroDivisionError):
        slots.put(1, 1, 2, lambda memory: 1 / 0)
    with hanging_writer(slots, 1):
        assert list(put(slots, 1, 10)) == [10, 10]
    assert put(slots, 1, 11) is None
    assert list(slots.get(1, 1)) == [11, 11]


def test_put_returns_data_that_exceeds_the_file_size_limit(monkeypatch):
    monkeypatch.setattr(resource, "getrlimit", lambda _: (2 * mmap.PAGESIZE, -1))
    slots = Slots.create(2)
    assert put(slots, 1, 10) is None
    assert list(put(slots, 2, 11, mmap.PAGESIZE)) == [11] * mmap.PAGESIZE


def test_sums_are_bitwise_identical_to_an_accumulators_and_own_their_memory():
    torch.manual_seed(0)
    batches = [
        {"table": sparse(torch.randint(50, (200,)), torch.randn(200, 3)), "dense": torch.randn(5, 7).double().T / 3},
        {"table": sparse(torch.randint(50, (99,)), torch.randn(3, 99).T), "dense": torch.randn(7, 5).double() / 7},
        {"table": sparse(torch.arange(0), torch.randn(0, 3))},
        {},
        {"table": sparse(torch.arange(50), torch.randn(50, 3)), "dense": torch.randn(7, 5).double() / 11},
    ]
    group = gq.AccumulatorGroup(SPECS, order="worker")
    slots = Slots.create(len(batches))
    sums = SharedSums(slots, SPECS, 1)
    offered = []
    with hanging_writer(slots, 1):
        for slot, gradients in enumerate(batches):
            group.apply(gradients, local_step=0, worker=slot)
            offered.append(decode(encode(sums.offer(gradients, Task((0, 0, slot), 1, 1.0, b"")))))
    assert not any(batches)
    assert [slot for slot, content in enumerate(offered) if content is not None] == [1]
    got = sums.take(1, offered)
    alone = sums.take(1, offered[:1])
    slots.clear()
    expected = gq.torch.take_grad(group, len(batches))
    assert expected.pop("unused") is None
    torch.testing.assert_close(got, expected, rtol=0, atol=0)
    assert alone["dense"].all()
    assert alone["table"].values().all()


@pytest.mark.parametrize("bad", [-1, 50])
def test_sums_reject_an_id_outside_the_table(bad):
    sums = SharedSums(Slots.create(1), SPECS, 1)
    with pytest.raises(gq.InvalidArgumentError, match=f"table: .*{bad}"):
        sums.offer({"table": sparse(torch.tensor([bad]), torch.ones(1, 3))}, Task((0, 0, 0), 1, 1.0, b""))
