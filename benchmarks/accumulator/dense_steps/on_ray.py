"""The rival on Ray, which must be initialized. `systems.py` says what a system is."""

from __future__ import annotations

import numpy as np
import ray

from benchmarks.accumulator.dense_steps.systems import NUM_WORKERS, Case, Steps, Tensors
from benchmarks.accumulator.whole_rounds.systems import TIMEOUT


class _Holder:
    """Holds the parameters, and updates them without allocating."""

    def __init__(self, case: Case) -> None:
        self._values = case.filled(0)
        self._scratch = np.empty(case.size, np.float32)

    def read(self) -> Tensors:
        return self._values

    def update(self, first: Tensors, *others: Tensors) -> Tensors:
        for name, value in self._values.items():
            total = first[name]
            for other in others:
                total = np.add(total, other[name], out=self._scratch)
            value -= np.multiply(total, np.float32(1 / NUM_WORKERS), out=self._scratch)
        return self._values


class _Worker:
    def __init__(self, case: Case, index: int) -> None:
        self._gradient = case.gradient(index)

    def compute(self, _values: Tensors) -> Tensors:
        return self._gradient


def one_actor(case: Case) -> Steps:
    """The driver passes only references: the parameters to the workers, and their gradients to one actor."""
    options = {"num_cpus": 0, "enable_task_events": False}
    holder = ray.remote(_Holder).options(**options).remote(case)
    workers = [ray.remote(_Worker).options(**options).remote(case, index) for index in range(NUM_WORKERS)]
    values = holder.read.remote()

    def read() -> np.ndarray:
        return np.concatenate(list(ray.get(values, timeout=TIMEOUT).values()))

    try:
        while True:
            values = holder.update.remote(*[worker.compute.remote(values) for worker in workers])
            if not ray.wait([values], timeout=TIMEOUT)[0]:
                raise TimeoutError(f"the actor did not finish a step within {TIMEOUT:.0f} s")
            yield read
    finally:
        for actor in holder, *workers:
            ray.kill(actor)
