"""What does a step on raw ids cost, in time and memory, and what happens while a keyed table grows?"""

from __future__ import annotations

import contextlib
import importlib
import importlib.util
import itertools
import sys
import tempfile
import warnings
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from time import perf_counter
from typing import Any

import numpy as np

import gradquorum as gq
from benchmarks.harness import tuning
from benchmarks.harness.measure import interleave, ratios
from benchmarks.harness.report import Figure, Options, Report, figures_tables
from benchmarks.keyed.systems import BATCH, DIM, FIXED, NUM_IDS, OURS, SYSTEMS

BLOCK = 20
"""The number of steps in a turn. The first half of the turns only fills the tables, and is not reported."""
_SPREAD = np.int64(0x9E3779B97F4A7C15 - 2**64)
"""An odd multiplier, which maps distinct integers to distinct 64-bit ids."""
_trainer: dict[str, Any] = {}


def _status_bytes(field: str) -> int:
    return 1024 * int(Path("/proc/self/status").read_text().partition(f"{field}:")[2].split()[0])


def _numbers(block: int) -> np.ndarray:
    """Return Zipf-distributed ids, `[BLOCK, 2, BATCH]`. They start at 1 and are not ordered by frequency."""
    shares = np.cumsum(np.arange(1, NUM_IDS) ** -1.05)
    ranks = np.searchsorted(shares / shares[-1], np.random.default_rng(block).random((BLOCK, 2, BATCH)))
    return 1 + np.random.default_rng(0).permutation(NUM_IDS - 1)[ranks]


def _begin(name: str) -> None:
    warnings.simplefilter("ignore")
    make, modules = SYSTEMS[name]
    for module in modules:
        importlib.import_module(module)
    if "torch" in sys.modules:
        tuning.flush_subnormals()
    tuning.release_freed_memory()
    _trainer["before"] = _status_bytes("VmRSS")
    _trainer["step"] = make()
    tuning.release_freed_memory()


def _block(ids: np.ndarray) -> tuple[float, int]:
    """Return the seconds per step, and the growth of resident memory since training began."""
    start = perf_counter()
    for one in ids:
        _trainer["step"](one)
    return (perf_counter() - start) / len(ids), _status_bytes("VmRSS") - _trainer["before"]


def _process(*, is_tuned: bool = False) -> ProcessPoolExecutor:
    """Return a new process whose frameworks use one thread."""
    threads = dict.fromkeys(("OMP_NUM_THREADS", "TF_NUM_INTRAOP_THREADS", "TF_NUM_INTEROP_THREADS"), "1")
    return tuning.process(is_tuned=is_tuned, TF_CPP_MIN_LOG_LEVEL="3", **threads)


def _steps(names: list[str], num_turns: int) -> list[Figure]:
    seconds, memory, seen = {name: [] for name in names}, {}, []
    with contextlib.ExitStack() as stack:
        processes = {name: stack.enter_context(_process(is_tuned=True)) for name in names}
        for begun in [process.submit(_begin, name) for name, process in processes.items()]:
            begun.result()
        for turn in range(num_turns):
            seen.append(numbers := _numbers(turn))
            for name, process in processes.items():
                step, memory[name] = process.submit(_block, numbers if name == FIXED else numbers * _SPREAD).result()
                seconds[name] += [step] if 2 * turn >= num_turns else []
    least = 2 * DIM * 4 * sum(len(np.unique(np.concatenate(seen)[:, table])) for table in range(2))
    figures = []
    for name in names:
        figures.append(Figure.of("step, ms", [1e3 * one for one in seconds[name]], name, "system"))
        figures.append(Figure.of("time / ours", list(np.divide(seconds[name], seconds[OURS])), name, "system"))
        figures.append(Figure("memory / data size", memory[name] / least, None, name, "system"))
    return figures


class _Training:
    """A single-threaded training loop on `Parameters`, with rows of width 16."""

    def __init__(self, **options: Any) -> None:
        self.group = gq.AccumulatorGroup({"emb": gq.SparseSpec("float32", (None, 16), keyed=True)}, num_threads=1)
        self.params = gq.Parameters(self.group, gq.optim.Adagrad(), init=gq.init.Uniform(-1, 1), **options)
        self.num_ids, self.longest = 0, 0.0

    def step(self, numbers: np.ndarray) -> None:
        ids, start = numbers * _SPREAD, perf_counter()
        rows = self.params.lookup({"emb": ids})
        self.group.apply({"emb": (ids, rows["emb"])}, rows.step)
        self.params.update(1)
        self.longest = max(self.longest, perf_counter() - start)

    def meet(self, num_ids: int) -> _Training:
        """Train on new ids until the table has seen `num_ids` of them."""
        while self.num_ids < num_ids:
            self.step(np.arange(self.num_ids, self.num_ids + 2 * BATCH))
            self.num_ids += 2 * BATCH
        return self

    def stepper(self) -> Any:
        batches = itertools.cycle(np.random.default_rng(0).integers(self.num_ids, size=(128, 2 * BATCH)))
        return lambda: self.step(next(batches))


def _growth(small: int, large: int, quick: bool) -> list[Figure]:
    before, grown = _status_bytes("VmRSS"), _Training().meet(large)
    peak, longest = (_status_bytes("VmHWM") - before) / (_status_bytes("VmRSS") - before), grown.longest
    steps = {"small": _Training().meet(small).stepper(), "large": grown.stepper()}
    on_small, on_large = interleave(steps, budget=3.0, quick=quick).values()
    words = f"{small / 1e6:g} M", f"{large / 1e6:g} M"
    return [
        Figure.of(
            f"step of `Parameters`, 16,384 ids among {words[0]}, width 16, ms",
            [1e3 * one for one in on_small.samples],
            corner="growth",
        ),
        Figure.of(f"the same among {words[1]} / among {words[0]}", ratios(on_large, on_small), corner="growth"),
        Figure(f"longest step while growing to {words[1]}, ms", 1e3 * longest, corner="growth"),
        Figure("peak memory while growing / final memory", peak, corner="growth"),
    ]


def _churn(num_ids: int) -> list[Figure]:
    before, training = _status_bytes("VmRSS"), _Training(evict_after=10)
    first, last = (training.meet(count) and _status_bytes("VmRSS") - before for count in (num_ids, 5 * num_ids))
    what = f"`evict_after=10`, no repeated ids: memory after {5 * num_ids / 1e6:g} M / after {num_ids / 1e6:g} M"
    return [Figure(what, last / first, corner="growth")]


def _saving(num_ids: int) -> list[Figure]:
    import torch

    table = gq.torch.KeyedEmbedding(DIM)
    optimizer = gq.torch.optim.Adagrad(table.parameters())
    for numbers in torch.arange(num_ids).split(BATCH):
        optimizer.zero_grad()
        table(numbers * _SPREAD).sum().backward()
        optimizer.step()
    # Growing a table remaps it, and its old pages count as resident only after they have been read again.
    for _ in table.weight.own.table.parts(BATCH):
        pass
    num_bytes = 2 * DIM * 4 * num_ids
    figures = []
    with tempfile.TemporaryDirectory() as folder:
        variants = {
            "`save_checkpoint`": lambda: gq.torch.save_checkpoint(folder, table, optimizer),
            "`load_checkpoint`": lambda: gq.torch.load_checkpoint(folder, table, optimizer),
            "both `state_dict`s": lambda: (table.state_dict(), optimizer.state_dict()),
        }
        for name, variant in variants.items():
            Path("/proc/self/clear_refs").write_text("5")  # This resets the peak.
            before = _status_bytes("VmRSS")
            variant()
            what = f"extra memory of {name} / {num_bytes / 1e9:.1f} GB of data"
            figures.append(Figure(what, (_status_bytes("VmHWM") - before) / num_bytes, corner="growth"))
    return figures


def run(options: Options) -> Report:
    report = Report("Keyed tables")
    if sys.platform != "linux":
        report.text.append("skipped: keyed tables need Linux\n")
        return report
    names = [name for name, (_, modules) in SYSTEMS.items() if importlib.util.find_spec(modules[0])]
    report.text += [
        f"skipped: {name} ({modules[0]} is not installed)"
        for name, (_, modules) in SYSTEMS.items()
        if name not in names
    ]
    if OURS in names:
        report.figures += _steps(names, 2 if options.quick else 10)
    scale = 100_000 if options.quick else 1_000_000
    for measure, arguments in (_growth, (2 * scale, 20 * scale, options.quick)), (_churn, (2 * scale,)):
        with _process() as process:
            report.figures += process.submit(measure, *arguments).result()
    if OURS in names:
        with _process() as process:
            report.figures += process.submit(_saving, 4 * scale).result()
    report.text.append(figures_tables(report.figures))
    return report
