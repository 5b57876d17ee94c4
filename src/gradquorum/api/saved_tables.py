"""`load_tables`: read-only access to a checkpoint of `Parameters`."""

from __future__ import annotations

import os

import numpy as np

from gradquorum.api.autosave import wait_for_dropped
from gradquorum.api.parameters import Parameters, memory_for, read_only
from gradquorum.core.inputs.paths import check_folder
from gradquorum.core.inputs.specs import Options
from gradquorum.core.system.memory import available_bytes
from gradquorum.tables import checkpoint
from gradquorum.tables import folder as folders
from gradquorum.tables.saved_state import SavedState
from gradquorum.tables.settings import TableSpec
from gradquorum.tables.table import TableLayout
from gradquorum.tables.view import TableView
from gradquorum.targets.store import check_fit


def load_tables(folder: str | os.PathLike[str]) -> Parameters:
    """Load the tables of a `Parameters` checkpoint for evaluation or serving. No accumulator is needed.

    The result is a read-only `Parameters` with `lookup`, `export`, `export_rows`, `num_rows`, `step`, `positions`,
    `num_batches` and `extra`. It holds the rows but not the optimizer state, and does not reflect later saves. Threads
    and forked children can share it.

    Args:
        folder: a checkpoint written by `Parameters` or `gradquorum.torch.save_checkpoint`. Training may have run in one
            process, in several, or on Ray.

    Raises:
        InvalidArgumentError: the folder has no checkpoint, or the checkpoint is corrupt.
        ResourceExhaustedError: the rows do not fit in memory.
        OSError: the checkpoint could not be read.

    Example:
        >>> import tempfile, gradquorum as gq
        >>> group = gq.AccumulatorGroup({"user": gq.SparseSpec("float32", (None, 2), keyed=True)})
        >>> params = gq.Parameters(group, gq.optim.Adagrad())
        >>> params.assign("user", [-7], [[1.0, 2.0]])
        >>> with tempfile.TemporaryDirectory() as folder:
        ...     params.save(folder)
        ...     tables = gq.load_tables(folder)
        >>> tables.lookup({"user": [-7, 8]})["user"].tolist()
        [[1.0, 2.0], [0.0, 0.0]]
    """
    wait_for_dropped()  # A garbage-collected `Parameters` may still be writing its last checkpoint.
    with memory_for("the tables"):
        return _load(check_folder("folder", folder))


@folders.waiting_for_lock
def _load(folder: str) -> Parameters:
    with folders.opened(folder, None) as manifest:
        layouts = {
            name: TableLayout(TableSpec(saved.shape, np.dtype(saved.dtype)), keying=saved.keying)
            for name, saved in manifest.tables.items()
        }
        # `save_checkpoint` stores some embedding tables outside `manifest.tables`, as plain arrays split across files.
        split = {
            name.removeprefix(checkpoint.TABLE_PREFIX): array
            for name, array in manifest.split.items()
            if name.startswith(checkpoint.TABLE_PREFIX)
        }
        layouts |= {name: TableLayout(TableSpec(array.shape, np.dtype(array.dtype))) for name, array in split.items()}
        check_fit(sum(layout.num_bytes for layout in layouts.values()), available_bytes())
        view = TableView(layouts, Options())
        members = {name: view.tables[name] for name in manifest.tables}
        checkpoint.verify_tables(members, folder, manifest)
        checkpoint.load_tables(members, folder, manifest)
        for name, array in split.items():
            for at, rows in checkpoint.read_split(folder, array):
                view.tables[name].restore({"ids": np.arange(at.start, at.stop, dtype=np.int64), "rows": rows})
        saved_state = SavedState(folder, manifest)
    view.freeze(manifest.step)
    tables = read_only(Parameters, {name: layout.spec for name, layout in layouts.items()}, view)
    tables._saved = saved_state
    return tables
