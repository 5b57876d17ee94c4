"""Does a step of `Parameters` take longer on a larger table?"""

from __future__ import annotations

import itertools
from collections.abc import Callable

import numpy as np

import gradquorum as gq
from benchmarks.measure import interleave, ratios
from benchmarks.report import Figure, Options, Report, figures_table

SIZES, DIM, BATCH = (2_000_000, 20_000_000), 16, 16_384


def _stepper(num_rows: int, engine: str) -> Callable[[], object]:
    """Return a whole step: lookup, apply and update, on uniform ids that the caches have not seen for a while."""
    group = gq.AccumulatorGroup({"emb": gq.SparseSpec("float32", (num_rows, DIM))}, engine=engine)
    optimizer = gq.optim.Adagrad(initial_accumulator_value=0.1)  # so that all pages of its state are there
    params = gq.Parameters(group, optimizer, init=np.broadcast_to(np.float32(1), (num_rows, DIM)))
    batches = itertools.cycle(np.random.default_rng(0).integers(0, num_rows, (128, BATCH)))

    def step() -> object:
        ids = next(batches)
        rows = params.lookup({"emb": ids})
        group.apply({"emb": (ids, rows["emb"])}, rows.step)
        return params.update(1)

    return step


def run(options: Options) -> Report:
    steps = {str(size): _stepper(size, options.engines[0]) for size in SIZES}
    timings = interleave(steps, budget=3.0, quick=options.quick)
    small, large = timings.values()
    figures = [
        Figure.of("step of `Parameters`, 16,384 ids in 2 M rows of 16, ms", [1e3 * sample for sample in small.samples]),
        Figure.of("the same in 20 M rows / in 2 M", ratios(large, small)),
    ]
    data = {name: timing.to_json() for name, timing in timings.items()}
    return Report("A step on a small and on a large table", [figures_table(figures)], figures, data)
