"""A pool's memory and threads. With sparse gradients, neither grows with the table or the number of steps."""

import ctypes
import os
import platform
import re
import resource
from pathlib import Path

import pytest

import gradquorum as gq
from tests.support import TIMEOUT

torch = pytest.importorskip("torch")

pytestmark = [
    pytest.mark.linux,
    pytest.mark.skipif("asan" in os.environ.get("LD_PRELOAD", ""), reason="the sanitizer holds freed memory back"),
    pytest.mark.filterwarnings("ignore:Sparse invariant checks are implicitly disabled"),
]
DIM, BATCH_SIZE, MIB = 16, 4096, 1 << 20
"""A batch has 32 kB of ids, and its gradient 256 kB."""


def resident(kind):
    """Return this process's resident bytes of one kind: "Anon" for private memory, or "Shmem" for shared memory."""
    return 1024 * int(re.search(rf"Rss{kind}:\s*(\d+)", Path("/proc/self/status").read_text())[1])


def loss_of(model, ids):
    return model.table(ids).square().mean(), (resident("Anon"), resident("Shmem"))


@pytest.fixture(scope="module")
def workers(by_value):
    """One pool for all tests. Each test puts its own table into the model."""
    with gq.torch.WorkerPool(model := torch.nn.Module(), 1, batches_per_step=2) as pool:
        yield model, pool


@pytest.fixture
def train(workers):
    """Return a function that trains a new table and returns the worker's and the chief's memory use at each step."""
    model, pool = workers

    def train(num_rows, num_steps):
        model.table = torch.nn.Embedding.from_pretrained(torch.ones(num_rows, DIM), freeze=False, sparse=True)
        optimizer = gq.torch.optim.Adagrad(model.parameters())
        batches, sizes = (torch.randint(num_rows, (BATCH_SIZE,)) for _ in range(2 * num_steps)), []
        for step in pool.backward(loss_of, batches, timeout=TIMEOUT):
            optimizer.step()
            own, shared = step.outputs[0]
            sizes.append({"worker": own, "chief": resident("Anon"), "shared": shared + resident("Shmem")})
        return sizes

    return train


@pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="other allocators have other settings")
def test_next_batch_reuses_freed_memory_without_page_faults(workers):
    def count_faults(model, batch):
        before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
        activations = [bytearray(MIB) for _ in range(16)]
        return model.table.weight.sum(), (resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before) / len(
            activations
        )

    model, pool = workers
    model.table = torch.nn.Embedding(1, 1)
    faults_per_mib = [step.outputs[0] for step in pool.backward(count_faults, range(10), timeout=TIMEOUT)]
    assert max(faults_per_mib[2:]) < 32  # One MiB has 256 pages.


def test_worker_merges_gradients_with_only_its_share_of_the_cores(workers):
    def count_threads(model, ids):
        return model.table(ids).sum(), len(os.listdir("/proc/self/task"))

    model, pool = workers
    model.table = torch.nn.Embedding(1000, 64, sparse=True)
    [step] = pool.backward(count_threads, torch.randint(1000, (2, 20_000)), timeout=TIMEOUT)
    assert step.outputs[1] <= max(len(os.sched_getaffinity(0)) // 2, 1)


def test_worker_memory_does_not_grow_with_the_table(train):
    small, large = (train(num_rows, 5)[-1]["worker"] for num_rows in (10_000, 10_000 + 64 * MIB // (4 * DIM)))
    assert large - small < 8 * MIB


@pytest.fixture
def without_huge_pages():
    """Keep Linux from filling the holes in earlier tests' memory with huge pages, which it may do at any time."""
    prctl, set_thp_disable = ctypes.CDLL(None).prctl, 41
    prctl.argtypes = [ctypes.c_int] + [ctypes.c_ulong] * 4
    prctl(set_thp_disable, 1, 0, 0, 0)
    yield
    prctl(set_thp_disable, 0, 0, 0, 0)


def test_memory_does_not_grow_with_the_number_of_steps(train, without_huge_pages):
    sizes = train(10_000, 200)  # Leaking only the batches would add 9 MiB in the last 150 steps.
    for whose in sizes[0]:
        early, late = ([one[whose] for one in part] for part in (sizes[30:50], sizes[-20:]))
        assert min(late) - max(early) < 3 * MIB, whose
