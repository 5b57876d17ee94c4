"""The rivals: other implementations of a mean of sparse gradients, one per file.

Each file has a function `prepare(gradients)`, which does all one-time setup and returns the job to time. The job
returns the sorted ids `[r]` and their mean rows `[r, dim]`. Each row's sum is divided by the number of gradients that
touched the row.
"""

from __future__ import annotations

import importlib
import importlib.util
from collections.abc import Callable, Mapping
from typing import Any

import numpy as np

from benchmarks.accumulator.cases import Gradient

Job = Callable[[], tuple[Any, Any]]
Prepare = Callable[[list[Gradient]], Job]

TENSORFLOW = "TF op"
_MODULES = {
    TENSORFLOW: ("tensorflow", "tensorflow_op"),
    "torch add+coalesce": ("torch", "torch_coalesce"),
    "torch unique+index_add": ("torch", "torch_index_add"),
    "SciPy selector": ("scipy", "scipy_selector"),
    "NumPy sort+reduceat": ("numpy", "numpy_reduceat"),
}


def names() -> list[str]:
    return list(_MODULES)


def missing() -> list[str]:
    """Return a message for each rival that is not installed, without importing any rival."""
    return [
        _skipped(name, package) for name, (package, _) in _MODULES.items() if importlib.util.find_spec(package) is None
    ]


def _skipped(name: str, package: str) -> str:
    return f"skipped: {name} ({package} is not installed)"


def load() -> tuple[dict[str, Prepare], list[str]]:
    """Return the installed rivals, and a message for each missing one."""
    found, skipped = {}, []
    for name, (package, module) in _MODULES.items():
        try:
            found[name] = importlib.import_module(f"{__name__}.{module}").prepare
        except ModuleNotFoundError as error:
            if error.name is None or error.name.split(".")[0] != package:
                raise
            skipped.append(_skipped(name, package))
    return found, skipped


def check_equal(jobs: Mapping[str, Job]) -> None:
    """Run each job once. Raise `AssertionError` unless its ids and rows equal those of the first job."""
    results = {name: job() for name, job in jobs.items()}
    expected_ids, expected_values = next(iter(results.values()))
    for name, (ids, values) in results.items():
        np.testing.assert_array_equal(ids, expected_ids, err_msg=name)
        np.testing.assert_array_equal(values, expected_values, err_msg=name)
