"""How much time and memory do micro-batches take, beside PyTorch's own accumulation?"""

from __future__ import annotations

import importlib.util
import multiprocessing
import resource
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.cases import CASES
from benchmarks.measure import Timing, digits, interleave, ratios
from benchmarks.report import Figure, Options, Report, table

MIB = 2**20
NUM_MICRO_BATCHES = 32
NUM_RUNS = 3
OWN, BY_HAND = "torch's own accumulation", "cat, unique, index_add_"

Job = Callable[[], Any]


def run(options: Options) -> Report:
    report = Report(f"PyTorch: {NUM_MICRO_BATCHES} micro-batches")
    if importlib.util.find_spec("torch") is None:
        report.text.append("left out: torch is not installed (RIVALS=1)\n")
        return report
    _micro_batches(report, options.quick)
    return report


def _batches() -> tuple[int, list[Any]]:
    import torch

    case = CASES["raw"]
    return case.table, [
        (torch.from_numpy(ids), torch.from_numpy(rows)) for ids, rows in case.gradients(NUM_MICRO_BATCHES)
    ]


def _gradient_of(num_rows: int, ids: Any, rows: Any) -> Any:
    """Return what the backward pass of an embedding leaves: ids and rows as they came, a tensor around them."""
    import torch

    return torch.sparse_coo_tensor(ids[None], rows, (num_rows, rows.shape[1]), check_invariants=False)


def jobs() -> dict[str, Job]:
    """Return ways to make one coalesced gradient of those of all micro-batches, which are at hand."""
    import torch

    import gradquorum.torch as gqt

    num_rows, batches = _batches()
    dim = batches[0][1].shape[1]
    weight = torch.nn.Parameter(torch.empty((num_rows, dim), device="cpu"))
    micro_batches = gqt.MicroBatchAccumulator([weight], NUM_MICRO_BATCHES)

    def ours() -> Any:
        for ids, rows in batches:
            weight.grad = _gradient_of(num_rows, ids, rows)
            micro_batches.step()
        grad, weight.grad = weight.grad, None
        return grad

    def own() -> Any:
        total = None
        for ids, rows in batches:
            gradient = _gradient_of(num_rows, ids, rows)
            if total is None:  # as autograd does: the first is kept, the others are added in place
                total = gradient.clone()
            else:
                total += gradient
        return total.coalesce().div_(NUM_MICRO_BATCHES)

    def by_hand() -> Any:
        collected = []
        for ids, rows in batches:
            gradient = _gradient_of(num_rows, ids, rows)
            collected.append((gradient._indices()[0].clone(), gradient._values().clone()))
        all_ids, all_rows = (torch.cat(parts) for parts in zip(*collected, strict=True))
        ids, inverse = torch.unique(all_ids, return_inverse=True)
        sums = torch.zeros((len(ids), dim)).index_add_(0, inverse, all_rows).div_(NUM_MICRO_BATCHES)
        return torch.sparse_coo_tensor(ids[None], sums, (num_rows, dim), is_coalesced=True, check_invariants=False)

    return {"ours": ours, OWN: own, BY_HAND: by_hand}


def resident_bytes() -> int:
    """Return the memory this process has now, or where that is not known the most it had."""
    try:
        return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()
    except OSError:
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak if peak > 2**32 else peak * 1024  # macOS counts bytes


def peak_bytes(name: str) -> int:
    """Return by how much memory grows at most while one of the jobs runs several times, its results included.

    What one run leaves, for the next one to reuse for instance, counts in that.
    """
    import threading

    job = jobs()[name]
    base = most = resident_bytes()
    done = threading.Event()

    def watch() -> None:
        nonlocal most
        while not done.wait(0.0005):
            most = max(most, resident_bytes())

    watching = threading.Thread(target=watch)
    watching.start()
    for _ in range(NUM_RUNS):
        result = job()
        most = max(most, resident_bytes())
        del result
    done.set()
    watching.join()
    return most - base


def _micro_batches(report: Report, quick: bool) -> None:
    ways = jobs()
    results = {name: job() for name, job in ways.items()}
    for name, result in results.items():
        same = np.array_equal(result._indices(), results["ours"]._indices())
        if not same or not np.allclose(result._values(), results["ours"]._values(), atol=1e-3):
            raise AssertionError(f"{name}: another gradient than ours")
    del results, result
    timings = interleave(ways, budget=4 if quick else 12, quick=quick, anchors=["ours"])
    context = multiprocessing.get_context("spawn")
    memory = {}
    for name in ways:
        with ProcessPoolExecutor(1, mp_context=context) as pool:
            memory[name] = pool.submit(peak_bytes, name).result()
    report.text.append(
        table(
            ["way", "ms (quartiles)", "peak, MiB"],
            [[name, timing.cell(1e-3), digits(memory[name] / MIB)] for name, timing in timings.items()],
        )
    )
    what = f"{NUM_MICRO_BATCHES} micro-batches of raw"
    for name in (OWN, BY_HAND):
        report.figures.append(Figure.of(f"{what}: {name} / ours", ratios(timings[name], timings["ours"])))
    report.figures.append(Figure(f"{what}: our peak memory / torch's own", memory["ours"] / memory[OWN]))
    report.data["micro_batches"] = {name: _json(timing, memory[name]) for name, timing in timings.items()}


def _json(timing: Timing, peak: int) -> dict[str, object]:
    return {**timing.to_json(), "peak_bytes": peak}
