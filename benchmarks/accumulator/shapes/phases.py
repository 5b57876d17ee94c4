"""A profile of the accumulator: the calling thread's CPU time in each phase of a round."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from benchmarks.accumulator.cases import Gradient
from benchmarks.harness.measure import digits
from gradquorum import SparseConditionalAccumulator
from gradquorum.core.accumulator.core import AccumulatorCore
from gradquorum.core.rounds.state import AccumulatorState

PHASES = ("plain_block", "offer", "distinct_bytes", "compact", "merge")
NUM_ROUNDS = 7


@contextmanager
def _clocked(core: AccumulatorCore, spent: dict[str, float]) -> Iterator[None]:
    """Patch the library's functions within the context, so that they add their CPU time to `spent`."""
    places = dict.fromkeys(PHASES, core._fast_reducer) | {"offer": AccumulatorState}
    before = {name: getattr(place, name) for name, place in places.items()}

    def clocked(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*args: Any, **kwargs: Any) -> Any:
            start = time.thread_time()
            result = function(*args, **kwargs)
            spent[name] += time.thread_time() - start
            return result

        return call

    try:
        for name, place in places.items():
            setattr(place, name, clocked(name, before[name]))
        yield
    finally:
        for name, place in places.items():
            setattr(place, name, before[name])


def row(name: str, gradients: list[Gradient], engine: str, copy: bool) -> list[str]:
    """Return a table row with the milliseconds per round of the applies, the take, and each phase."""
    accumulator = SparseConditionalAccumulator(gradients[0][1].dtype, engine=engine)
    applies = takes = 0.0
    spent: dict[str, float] = defaultdict(float)
    with _clocked(accumulator._client.core, spent):
        for i in range(NUM_ROUNDS + 1):
            if i == 1:  # The first round was the warm-up.
                applies = takes = 0.0
                spent.clear()
            start = time.thread_time()
            for ids, values in gradients:
                accumulator.apply_grad(ids, values, local_step=None, copy=copy)
            middle = time.thread_time()
            accumulator.take_grad(len(gradients))
            applies += middle - start
            takes += time.thread_time() - middle
    own = applies + takes - sum(spent.values())
    figures = [applies, takes, *(spent[phase] for phase in PHASES), own]
    return [f"{name}, {'copy' if copy else 'zero-copy'}", *(digits(x / NUM_ROUNDS * 1e3) for x in figures)]


HEADERS = ["case", "applies", "take", *PHASES, "the rest"]
