"""A check of the kernels against NumPy, on a tiny table. Triton needs a C compiler, and supports only some GPUs."""

import functools
from collections.abc import Iterator

import numpy as np
import torch
from numpy.typing import NDArray

from gradquorum.core.engine import dense_adam, get_engine
from gradquorum.core.engine.row_updates import RowUpdate
from gradquorum.core.gpu import why_unavailable
from gradquorum.core.system.threads import run_in_new_thread


@functools.cache
def find_fault(device: torch.device, *, with_tables: bool = False) -> str | None:
    """Return why the kernels do not work on a device, or None. Running out of memory raises, and is not remembered.

    An accumulator needs only the sum of rows, so the kernels for tables are compiled only `with_tables`.
    """
    if reason := why_unavailable():
        return reason
    try:
        # A new thread has none of the caller's modes, such as autocast or a default device.
        results = run_in_new_thread(lambda: list(_results(device, with_tables)))
    except Exception as error:
        # CUDA's own error, as when there is no room for its context, has no class of its own.
        if isinstance(error, torch.OutOfMemoryError) or "out of memory" in str(error):
            raise
        return f"Triton cannot run our kernels on {device}: {type(error).__name__}: {error}"
    wrong = [what for what, is_right in results if not is_right]
    return f"{wrong[0]} has a wrong result on {device}" if wrong else None


def _results(device: torch.device, with_tables: bool) -> Iterator[tuple[str, bool]]:
    """Yield each operation's name, and whether the device agrees with the host."""
    from gradquorum.core.gpu import merge, tables

    values = np.linspace(1, 2, 128, dtype=np.float32).reshape(4, 8, 4)
    host, repeated = dense_adam.AdamTable(*values[:3]), np.array([5, 1, 5, 5, 2, 0, 1, 7])
    *table, gradient = torch.tensor(values, device=device)
    ids, rows = merge.sum_rows(torch.tensor(repeated, device=device), gradient, len(gradient))
    host_ids, host_rows = get_engine().merge_rows(repeated, values[3], 1)
    yield "a sum of rows", _agree(ids, host_ids) and _agree(rows, host_rows)
    if not with_tables:
        return

    update = RowUpdate("adagrad", 0.5)
    tables.update_rows(update, table[0], table[2:], ids, rows)
    get_engine().update_rows(update, host.weight, host[2:], host_ids, host_rows, 1)
    yield "a row update", _agree(table[0], host.weight)

    step, planned = dense_adam.AdamStep(0.5, 1e-8, 0.9, 0.999), dense_adam.Backlog.empty(host.weight, 2)
    backlog = tables.DeviceBacklog(table[0], planned.plans.shape)
    for count in 3, 1:
        dense_adam.defer(step, host, planned, host_ids[:count], host_rows[:count])
        tables.defer(step, table, backlog, planned, ids[:count], rows[:count])
    dense_adam.flush_deferred(host, planned)
    yield "a lookup", _agree(tables.current_rows(table, backlog, ids), host.weight[host_ids])
    tables.catch_up(table, backlog, None, 0)
    yield "a deferred update", _agree(torch.stack(table), values[:3])


def _agree(got: torch.Tensor, expected: NDArray[np.generic]) -> bool:
    return got.shape == expected.shape and got.cpu().allclose(torch.from_numpy(expected))
