"""How much time and memory do micro-batches take, compared with PyTorch's own gradient accumulation?"""

from __future__ import annotations

import importlib.util
import multiprocessing
import resource
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np

from benchmarks.accumulator.cases import CASES
from benchmarks.harness.measure import Timing, digits, interleave, ratios
from benchmarks.harness.report import Figure, Options, Report, table

MIB = 2**20
NUM_MICRO_BATCHES = 32
NUM_RUNS = 3
OWN, BY_HAND = "torch's own accumulation", "cat, unique, index_add_"

Job = Callable[[], Any]


def run(options: Options) -> Report:
    report = Report(f"PyTorch: {NUM_MICRO_BATCHES} micro-batches")
    if importlib.util.find_spec("torch") is None:
        report.text.append("skipped: torch is not installed (RIVALS=1)\n")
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
    """Return an uncoalesced sparse gradient, as an embedding's backward pass produces it."""
    import torch

    return torch.sparse_coo_tensor(ids[None], rows, (num_rows, rows.shape[1]), check_invariants=False)


def jobs() -> dict[str, Job]:
    """Return the jobs to compare. Each reduces the precomputed gradients of all micro-batches to a coalesced one."""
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
            if total is None:  # Like autograd, keep the first gradient and add the others in place.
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
    """Return the current resident memory of this process, or its peak if the current value is not available."""
    try:
        return int(Path("/proc/self/statm").read_text().split()[1]) * resource.getpagesize()
    except OSError:
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak if peak > 2**32 else peak * 1024  # macOS reports bytes.


def peak_bytes(name: str) -> int:
    """Return the peak memory growth over several runs of a job.

    The growth includes the job's results, and any memory that one run keeps for the next.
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
    variants = jobs()
    results = {name: job() for name, job in variants.items()}
    for name, result in results.items():
        same = np.array_equal(result._indices(), results["ours"]._indices())
        if not same or not np.allclose(result._values(), results["ours"]._values(), atol=1e-3):
            raise AssertionError(f"{name}: the gradient differs from ours")
    del results, result
    timings = interleave(variants, budget=4 if quick else 12, quick=quick, anchors=["ours"])
    context = multiprocessing.get_context("spawn")
    memory = {}
    for name in variants:
        with ProcessPoolExecutor(1, mp_context=context) as pool:
            memory[name] = pool.submit(peak_bytes, name).result()
    report.text.append(
        table(
            ["variant", "ms (quartiles)", "peak, MiB"],
            [[name, timing.cell(1e-3), digits(memory[name] / MIB)] for name, timing in timings.items()],
        )
    )
    what = f"{NUM_MICRO_BATCHES} micro-batches"
    for name in (OWN, BY_HAND):
        report.figures.append(Figure.of(f"{what}: {name} / ours", ratios(timings[name], timings["ours"])))
    report.figures.append(Figure(f"{what}: our peak memory / torch's own", memory["ours"] / memory[OWN]))
    report.data["micro_batches"] = {name: _json(timing, memory[name]) for name, timing in timings.items()}


def _json(timing: Timing, peak: int) -> dict[str, object]:
    return {**timing.to_json(), "peak_bytes": peak}
