"""Workers and the chief may each have their own stream. A kernel that sleeps makes a missing order visible."""

import asyncio
import threading

import pytest
import torch

import gradquorum as gq
from tests.support import TIMEOUT

pytestmark = pytest.mark.cuda

N, WIDTH = 5000, 64


def keep_busy():
    """Delay the later work of the current stream by about 50 ms."""
    torch.cuda._sleep(100_000_000)


@pytest.fixture
def ids(device):
    return torch.arange(N, device=device)


@pytest.fixture
def acc(device, ids):
    """Return an accumulator whose kernels are loaded, because loading one waits for all streams."""
    acc = gq.SparseConditionalAccumulator("float32", (N, WIDTH), reduction_type="SUM", device=device)
    for copy in True, False, True:
        acc.apply_grad(ids, filled(1), copy=copy)
    assert is_all(acc.take_grad(3).values, 3)
    return acc


def filled(number):
    return torch.full((N, WIDTH), float(number), device="cuda")


def is_all(tensor, number):
    return bool((tensor == number).all())


def delay_sums(monkeypatch):
    """Keep the stream busy between a merge's wait and its sums."""
    from gradquorum.core.gpu.merge import Merge

    def delayed(*arguments):
        keep_busy()
        return sums(*arguments)

    sums = Merge.sums
    monkeypatch.setattr(Merge, "sums", delayed)


def test_an_apply_follows_its_stream_and_any_stream_may_then_overwrite_the_input(acc, ids):
    rows = filled(0)
    torch.cuda.synchronize()
    with torch.cuda.stream(torch.cuda.Stream()):
        keep_busy()
        acc.apply_grad(ids, rows.add_(3), local_step=None)
    rows.fill_(9)
    assert is_all(acc.take_grad(1).values, 3)


def test_a_worker_cannot_reuse_a_block_that_the_chief_still_reads(acc, ids, monkeypatch):
    worker = torch.cuda.Stream()
    with torch.cuda.stream(worker):
        acc.apply_grad(ids, rows := filled(3), local_step=None)
    delay_sums(monkeypatch)
    taken = acc.take_grad(1)
    with torch.cuda.stream(worker):
        reused = [filled(9) for _ in range(3)]
    assert is_all(taken.values, 3)
    del rows, reused


def test_a_lender_may_write_once_its_receipt_is_released(acc, ids, monkeypatch):
    worker = torch.cuda.Stream()
    with torch.cuda.stream(worker):
        receipt = acc.apply_grad(ids, rows := filled(3), local_step=None, copy=False)
    delay_sums(monkeypatch)
    taken = acc.take_grad(1)
    assert receipt.released
    with torch.cuda.stream(worker):
        rows.fill_(9)
    assert is_all(taken.values, 3)


def test_a_take_waits_for_a_compaction_on_another_stream(acc, ids, monkeypatch):
    with monkeypatch.context() as patch, torch.cuda.stream(torch.cuda.Stream()):
        delay_sums(patch)
        for _ in range(3):
            acc.apply_grad(ids, filled(2), local_step=None)
    assert is_all(acc.take_grad(3).values, 6)


@pytest.mark.parametrize(
    "take", [lambda acc: acc.submit_take(1).result(TIMEOUT), lambda acc: asyncio.run(acc.take_grad_async(1))]
)
def test_a_take_in_the_background_is_on_the_stream_of_its_caller(acc, ids, monkeypatch, take):
    acc.apply_grad(ids, filled(5), local_step=None)
    delay_sums(monkeypatch)
    with torch.cuda.stream(torch.cuda.Stream()):
        assert is_all(take(acc).values, 5)


def test_workers_on_their_own_streams_see_the_update_of_a_published_step(acc, ids):
    table = filled(1)
    torch.cuda.synchronize()

    def work(name):
        with torch.cuda.stream(torch.cuda.Stream()), acc.worker(name) as worker:
            for _ in worker:
                worker.apply_grad(ids, table[ids])

    threads = [threading.Thread(target=work, args=(name,)) for name in range(3)]
    acc.publish()
    with acc:
        for thread in threads:
            thread.start()
        for gradient in acc.rounds(3, num_rounds=5, timeout=TIMEOUT):
            keep_busy()
            table.index_add_(0, gradient.indices, gradient.values)
    for thread in threads:
        thread.join()
    assert is_all(table, 4**5)


def test_many_threads_and_streams_give_exact_totals(device, run_thread, switch_often):
    members = {"table": gq.SparseSpec("float32", (300, WIDTH), "SUM"), "layer": gq.DenseSpec("float32", None, "SUM")}
    group = gq.AccumulatorGroup(members, device=device)

    def work(seed):
        with torch.cuda.stream(torch.cuda.Stream()):
            generator, counts = torch.Generator(device).manual_seed(seed), torch.zeros(300, device=device)
            for number in range(60):
                ids = (300 ** torch.rand(N, device=device, generator=generator)).long() - 1
                counts += ids.bincount(minlength=300)
                group.apply({"table": (ids, filled(1)), "layer": filled(1)}, None, copy=number % 3 > 0)
            return counts.cpu()

    work(0)  # This compiles the kernels.
    group.take(60)
    calls = [run_thread(work, seed) for seed in range(6)]
    table, layer, num_taken = torch.zeros(300, WIDTH, device=device), filled(0), 0
    while num_taken < 360:
        taken = group.take(min(7, 360 - num_taken), timeout=TIMEOUT)
        table.index_add_(0, taken["table"].indices, taken["table"].values)
        layer += taken["layer"]
        num_taken += taken.num_gradients
    assert torch.equal(table.cpu(), sum(call.result() for call in calls)[:, None].expand(300, WIDTH))
    assert is_all(layer, 360)


def test_zipf_rounds_repeat_their_bits(device):
    generator = torch.Generator(device).manual_seed(0)
    ids = (10**6) ** torch.rand(8, 100_000, device=device, generator=generator)
    rows = torch.randn(8, 100_000, WIDTH, device=device, generator=generator)
    results = []
    for compact in True, True, False:
        acc = gq.SparseConditionalAccumulator(
            "float32", (10**6 + 1, WIDTH), reduction_type="SUM", compact=compact, device=device
        )
        for gradient in zip(ids.long(), rows, strict=True):
            acc.apply_grad(*gradient)
        results.append(acc.take_grad(8))
    assert torch.equal(results[0].values, results[1].values) and torch.equal(results[0].values, results[2].values)
    exact = torch.zeros(10**6 + 1, WIDTH, dtype=torch.float64, device=device)
    exact = exact.index_add_(0, ids.long().flatten(), rows.flatten(0, 1).double())[results[0].indices]
    assert (results[0].values - exact).norm() < 1e-6 * exact.norm()
