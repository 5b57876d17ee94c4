"""Rollback for `load_checkpoint`, in case a hook or other user code raises halfway through the load.

The old values are kept in a temporary file, because they may not fit in memory.
"""

from __future__ import annotations

import contextlib
import copy
import tempfile
from collections.abc import Callable, Iterator, Sequence
from typing import IO, Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn
from torch.optim import Optimizer

from gradquorum.tables.keyed import KeyedTable
from gradquorum.tables.share import slices
from gradquorum.tables.trees import bytes_of, has_plain_values
from gradquorum.torch.checkpoints import custom
from gradquorum.torch.sharding.weight import ShardedTable
from gradquorum.torch.tensors import address_of
from gradquorum.torch.weights.base import MemberWeight
from gradquorum.torch.weights.keyed.weight import KeyedWeight
from gradquorum.torch.weights.partial import PartialTensor
from gradquorum.torch.weights.placeholders.remote import AbstractPoolTable

_CHUNK_ELEMENTS = 1 << 20
"""The number of elements that are in memory at a time."""


@contextlib.contextmanager
def backed_up(folder: str, model: nn.Module, optimizers: Sequence[Optimizer], states: object) -> Iterator[None]:
    """Restore a model, its optimizers and the tensors in `states` if the ``with`` block raises.

    `states` holds the current state dicts of the model and the optimizers.

    On Ray, the shards write their backups in the checkpoint's `folder`, because it may be the only folder that they can
    access.
    """
    failure = None
    with contextlib.ExitStack() as files, contextlib.ExitStack() as undo:
        try:
            backup = _Backup(files.enter_context(tempfile.TemporaryFile(buffering=0)), undo)
            backup.add([*model.parameters(), *model.buffers(), *optimizers, states], with_values=True)
            # Back up the modules' attributes too. These may hold other tensors, such as a dataset. Loading a checkpoint
            # does not modify such tensors, so their values need no copy.
            backup.add(model, with_values=False)
            for module in filter(custom.has_extra_state, model.modules()):
                backup.add_extra_state(module)
            if sharded := [one for one in model.parameters() if isinstance(one, AbstractPoolTable)]:
                backup.add_shards(sharded[0], files.enter_context(tempfile.TemporaryDirectory(".backup", dir=folder)))
        except OSError as error:
            failure = str(error)  # Most loads raise nothing, and so need no backup.
        try:
            yield
        except BaseException as error:
            if failure is not None:
                error.add_note(
                    "load_checkpoint: the model and the optimizer may be partially loaded, because their old values "
                    f"could not be backed up to disk ({failure}). Load a checkpoint before you use them"
                )
            raise
        undo.pop_all()


class _Backup:
    """Saves state, and pushes the callbacks that restore it onto an exit stack."""

    def __init__(self, file: IO[bytes], undo: contextlib.ExitStack) -> None:
        self._file = file
        self._undo = undo
        self._seen: dict[int, object] = {}
        self._saved_views: set[object] = set()

    def add(self, thing: object, *, with_values: bool) -> None:
        """Back up `thing`, recursing into dicts, lists, tuples, and the attributes of modules and optimizers.

        If `with_values` is False, keep a reference to each tensor instead of a copy. Keyed tables are always copied.
        """
        if not isinstance(thing, (Tensor, nn.Module, Optimizer, dict, list, tuple)) or id(thing) in self._seen:
            return
        self._seen[id(thing)] = thing
        children: Sequence[object] = ()
        if isinstance(thing, ShardedTable):
            children = [thing.shard.local]
        elif isinstance(thing, KeyedWeight):
            self._add_keyed_table(thing.own.table)
        elif isinstance(thing, Tensor):
            if with_values and not isinstance(thing, (MemberWeight, PartialTensor)) and not nn.parameter.is_lazy(thing):
                self._add_tensor(thing)
        elif isinstance(thing, dict):
            self._undo.callback(_refill, thing, dict(thing))
            children = list(thing.values())
        elif isinstance(thing, list):
            children = list(thing)
            self._undo.callback(list.__init__, thing, children)
        elif isinstance(thing, tuple):
            children = thing
        else:
            children = [vars(thing)]
        for child in children:
            self.add(child, with_values=with_values)

    def add_extra_state(self, module: nn.Module) -> None:
        """Back up a module's extra state, which may be stored in objects that `add` does not traverse."""

        def restore(state: object) -> None:
            # If `set_extra_state` made the load fail, it may raise again here.
            with contextlib.suppress(Exception):
                module.set_extra_state(state)

        # Skip the module if it does not define `get_extra_state`, or if `deepcopy` rejects a non-leaf tensor.
        with contextlib.suppress(RuntimeError):
            self._undo.callback(restore, copy.deepcopy(module.get_extra_state()))

    def add_shards(self, weight: AbstractPoolTable, folder: str) -> None:
        """Back up all tables of the worker pool that owns `weight`."""
        weight.save_pool(folder)
        self._undo.callback(weight.restore_pool, folder)

    def _add_keyed_table(self, table: KeyedTable) -> None:
        keying, clock, num_updates = table.keying, table.clock, table.num_updates
        num_rows = _CHUNK_ELEMENTS // sum(table.layout.widths.values()) + 1
        parts = [{name: self._write(array) for name, array in part.items()} for part in table.parts(num_rows)]

        def restore() -> None:
            table.clear(keying, clock)
            for part in parts:
                table.restore({name: read() for name, read in part.items()})
            table.num_updates = num_updates

        self._undo.callback(restore)

    def _add_tensor(self, tensor: Tensor) -> None:
        if not has_plain_values(tensor):
            return
        memory = tensor.data
        view = memory.data_ptr(), memory.shape, memory.stride()
        pieces = []
        if memory.numel() and view not in self._saved_views:
            self._saved_views.add(view)
            rows = torch.atleast_1d(memory)
            for at in slices(len(rows), _CHUNK_ELEMENTS // rows[0].numel()):
                pieces.append((rows[at], self._write(bytes_of(rows[at]))))

        def restore() -> None:
            if (address_of(tensor), tensor.shape) != (memory.data_ptr(), memory.shape):
                tensor.data = memory
            for piece, read in pieces:
                old = read()
                # Write only the pieces that changed. This avoids writing to read-only memory, which would crash.
                if not np.array_equal(old, bytes_of(piece)):
                    piece.copy_(torch.from_numpy(old).view(piece.dtype).view(piece.shape))

        self._undo.callback(restore)

    def _write(self, array: NDArray[Any]) -> Callable[[], NDArray[Any]]:
        """Append an array to the file, and return a function that reads it back."""
        position, dtype, size, shape = self._file.tell(), array.dtype, array.size, array.shape
        array.tofile(file := self._file)

        def read() -> NDArray[Any]:
            file.seek(position)
            return np.fromfile(file, dtype, size).reshape(shape)

        return read


def _refill(mapping: dict[object, object], old: dict[object, object]) -> None:
    """Restore only the entries that changed, because some dict subclasses reject all writes."""
    for key in mapping.keys() - old.keys():
        del mapping[key]
    for key, value in old.items():
        if key not in mapping or mapping[key] is not value:
            mapping[key] = value
