"""Support for keyed tables under DDP.

DDP broadcasts all parameters in its constructor and at the end of `DDP.join()`. But a keyed table's parameter is an
empty placeholder. So we hide keyed tables from DDP, and broadcast them ourselves.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterator, Sequence

import torch
import torch.distributed as dist
from torch import Tensor, nn

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.ddp.tables import Table
from gradquorum.torch.survey import survey
from gradquorum.torch.weights.keyed.weight import KeyedWeight


@contextlib.contextmanager
def tables_hidden(module: nn.Module, sharded: Collection[str] = ()) -> Iterator[None]:
    """Temporarily replace each keyed table, and each table in `sharded`, with a plain one-element parameter."""
    with contextlib.ExitStack() as undo:
        for usage in survey(module):
            if type(usage.weight) is KeyedWeight or usage.name in sharded:
                stand_in = nn.Parameter(torch.zeros(1, device="cpu"), usage.weight.requires_grad)
                for owner, name in usage.owners:
                    parameters = _compat.own_parameters(owner)
                    undo.callback(parameters.__setitem__, name, usage.weight)
                    parameters[name] = stand_in
        yield


def broadcast_keyed(tables: Sequence[Table], group: dist.ProcessGroup, source: int) -> None:
    """Broadcast the keyed tables of rank `source`, including the seed that initializes new rows."""
    for table in tables:
        if type(table.weight) is KeyedWeight:
            state = table.weight.own.state_dict()
            received = {key: _broadcast_rows(table, tensor, group, source) for key, tensor in state.items()}
            if group.rank() != source:
                table.weight.own.load_state_dict(received)  # This validates the ids and all sizes.


def _broadcast_rows(table: Table, tensor: Tensor, group: dist.ProcessGroup, source: int) -> Tensor:
    """Broadcast a tensor whose first dimension may differ between ranks, and return the source's version."""
    global_source = dist.get_global_rank(group, source)
    if tensor.ndim:
        length = torch.tensor(len(tensor), device="cpu")
        dist.broadcast(length, global_source, group)
        if length < 0:
            raise InvalidArgumentError(
                f"{table.name}: rank {source} sent an invalid row count, {int(length)}; every rank must run the same "
                "collectives in the same order"
            )
        if group.rank() != source:
            tensor = tensor.new_empty((int(length), *tensor.shape[1:]))
    dist.broadcast(tensor, global_source, group)
    return tensor
