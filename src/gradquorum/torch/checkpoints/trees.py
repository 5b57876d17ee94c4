"""The encoding of `gradquorum.tables.trees`, extended for the large tensors of a model's `state_dict`s.

A large tensor (1 MiB or more) is stored as a *split* array. Such an array is divided among one or more files of its
own, so that it can be loaded one file at a time.
"""

from __future__ import annotations

import dataclasses
import math
from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.tables import checkpoint
from gradquorum.tables.trees import Decoder, Encoder, bytes_of, has_plain_values
from gradquorum.torch.sharding.shard import FixedShard
from gradquorum.torch.tensors import address_of, with_huge_pages


def _view_key(tensor: Tensor) -> object:
    """Return a key that is equal for two live tensors only if they are the same view of the same memory."""
    form = tensor.shape, tensor.stride(), tensor.dtype, tensor.is_conj(), tensor.is_neg()
    return tensor.device, address_of(tensor) or tensor.data_ptr(), form  # A subclass may keep its memory elsewhere.


def _is_same_view(tensor: Tensor, other: object) -> bool:
    return type(other) is Tensor and has_plain_values(other) and _view_key(other) == _view_key(tensor)


class ModelEncoder(Encoder):
    """An `Encoder` that stores each large tensor once, and embedding weights under their names."""

    def __init__(self, tables: Mapping[str, Tensor]) -> None:
        """Store `tables`, the embedding weights, under their names, so that `gradquorum.load_tables` can find them."""
        super().__init__()
        self._names: dict[object, str] = {}
        """The name of each stored tensor's array, by the tensor's `_view_key`."""
        for name, rows in tables.items():
            self._names[_view_key(rows)] = checkpoint.TABLE_PREFIX + name
            self._arrays[checkpoint.TABLE_PREFIX + name] = np.from_dlpack(rows.detach().cpu())

    def _add_tensor(self, tensor: Tensor) -> str:
        """Add a tensor. A large tensor that occurs twice, such as a tied weight, is stored once."""
        key = _view_key(tensor)
        if tensor.nbytes < checkpoint.SPLIT_BYTES or key not in self._names:
            self._names[key] = self._add(bytes_of(tensor))
        return self._names[key]


@dataclasses.dataclass
class OwnRows:
    """Tells `ModelDecoder.read` that a value was saved for a whole table, and that only a shard's rows are wanted.

    Attributes:
        shard: this rank's shard of the table.
        current: the shard's rows or optimizer state, which `fill` overwrites.
    """

    shard: FixedShard
    current: object


class ModelDecoder(Decoder):
    """Decodes the output of a `ModelEncoder`.

    `read` returns the values, but does not load the data of large tensors. `fill` loads that data later. To save
    memory, it overwrites the program's existing tensors where possible.
    """

    def __init__(self, folder: str, manifest: checkpoint.Manifest) -> None:
        self._split = manifest.split
        super().__init__(folder, checkpoint.read_rest(folder, manifest))
        self._unfilled: list[tuple[checkpoint.SplitArray, Tensor]] = []
        self._unfilled_shards: list[tuple[list[Any], FixedShard, Tensor]] = []
        self._tensors: defaultdict[str, list[Tensor]] = defaultdict(list)
        """The tensors that each split array is loaded into. Item `i` is for its `i`-th occurrence in a `state_dict`."""
        self._num_occurrences: Counter[str] = Counter()
        """How often each split array has occurred so far in the value that is being decoded."""
        self._reused_addresses: set[int] = set()

    def read(self, **current: object) -> dict[str, Any]:
        """Return the saved values by name, with their tensors on the CPU. A name that was not saved gives None.

        Each value is typically a `state_dict`. A small tensor that was saved twice is loaded as two tensors. For a
        large tensor, the result depends on where it occurs:

        * Twice in one value: it is loaded as two tensors, unless the two entries are the same tensor in `current`.
        * In two values that are read together: the values share one tensor. This saves memory for an optimizer wrapper,
          whose state repeats the state of its inner optimizer.

        Args:
            current: the names to read, each with the value that the program has now, or None. `fill` may overwrite the
                large tensors in these values.
        """
        self._tensors.clear()
        values = {}
        for name, value in current.items():
            self._num_occurrences.clear()
            values[name] = self.decode(name, value)
        return values

    def verify(self) -> None:
        """Raise `InvalidArgumentError` if a file that `fill` will read is damaged."""
        for saved, _ in self._unfilled:
            deque(checkpoint.read_split(self._folder, saved), maxlen=0)
        for node, _, _ in self._unfilled_shards:
            deque(self._read_rows(node), maxlen=0)

    def fill(self) -> None:
        """Load the data of the large tensors that `read` has returned."""
        for saved, tensor in self._unfilled:
            whole = tensor.view(-1).view(vars(torch)[saved.dtype]).view(saved.shape)
            for at, rows in checkpoint.read_split(self._folder, saved):
                whole[at] = torch.from_numpy(rows)
                del rows  # Otherwise two files would be in memory while the next one is read.
        for node, shard, tensor in self._unfilled_shards:
            for ids, chunk in self._read_rows(node):
                owned = shard.share.find(ids)
                tensor[shard.local_ids(ids[owned])] = chunk[owned].to(tensor.dtype)

    def _read_rows(self, node: list[Any]) -> Iterator[tuple[NDArray[np.int64], Tensor]]:
        """Yield the ids and rows of a saved tensor, one file at a time. A file may end in the middle of a row."""
        _, name, dtype, (_, *row_shape) = node
        row_bytes = math.prod(row_shape) * vars(torch)[dtype].itemsize
        files = checkpoint.read_split(self._folder, self._split[name]) if name in self._split else None
        start, unread = 0, np.empty(0, np.uint8)
        for _, array in files or [(None, self._arrays[name])]:
            unread = np.concatenate([unread, array.reshape(-1).view(np.uint8)])
            if count := len(unread) // row_bytes:
                rows = torch.from_numpy(unread[: count * row_bytes]).view(vars(torch)[dtype])
                yield np.arange(start, start + count), rows.view(count, *row_shape)
                start, unread = start + count, unread[count * row_bytes :]

    def _own_rows(self, node: list[Any], wanted: OwnRows) -> Tensor:
        """Return the tensor for a shard's rows of a saved tensor. `fill` loads its data later, unless it is sparse."""
        shard, tensor, shape = wanted.shard, wanted.current, node[-1]
        expected = [shard.spec.shape[0], *(tensor.shape if isinstance(tensor, Tensor) else shape)[1:]]
        if shape != expected:
            raise InvalidArgumentError(
                f"{self._folder}: {shard.name}: expected a tensor {expected}, got a tensor {shape}; the checkpoint "
                "belongs to a different model"
            )
        if node[0] == "sparse":
            whole: Tensor = self._decode(node)
            return whole.index_select(0, torch.from_numpy(shard.slots.ids(slice(0, shard.max_rows))))
        if type(tensor) is not Tensor or not has_plain_values(tensor):
            tensor = self._memory_for(shard.local.dtype, [shard.max_rows, *shape[1:]], None)
        self._unfilled_shards.append((node, shard, tensor))
        return tensor

    def _array(self, name: str) -> NDArray[Any]:
        if name in self._split:
            return np.concatenate([rows for _, rows in checkpoint.read_split(self._folder, self._split[name])])
        return super()._array(name)

    def _memory_for(self, dtype: torch.dtype, shape: list[int], current: object) -> Tensor:
        """Return a tensor to load into: `current` if it matches and is not already in use, or else a new tensor."""
        if type(current) is Tensor and has_plain_values(current) and current.is_cpu and not current.is_inference():
            fits = current.is_contiguous() and (current.dtype, list(current.shape)) == (dtype, shape)
            if fits and current.data_ptr() not in self._reused_addresses:
                self._reused_addresses.add(current.data_ptr())
                return current.detach()
        return with_huge_pages(torch.empty(shape, dtype=dtype, device="cpu"))

    def _decode(self, node: Any, current: object = None) -> Any:
        match node:
            case ["tensor" | "sparse", _, _, shape] if shape and isinstance(current, OwnRows):
                return self._own_rows(node, current)
            case ["tensor", name, dtype, shape] if name in self._split:
                return self._unfilled_tensor(name, vars(torch)[dtype], shape, current)
        return super()._decode(node, current)

    def _child(self, value: object, key: object) -> object:
        if isinstance(value, OwnRows):
            return OwnRows(value.shard, self._child(value.current, key))
        return super()._child(value, key)

    def _unfilled_tensor(self, name: str, dtype: torch.dtype, shape: list[int], current: object) -> Tensor:
        """Return the tensor for the next occurrence of a split array. `fill` loads its data later."""
        tensors, at = self._tensors[name], self._num_occurrences[name]
        self._num_occurrences[name] += 1
        if at == len(tensors):
            tensor = next((one for one in tensors if _is_same_view(one, current)), None)
            if tensor is None:
                tensor = self._memory_for(dtype, shape, current)
                self._unfilled.append((self._split[name], tensor))
            tensors.append(tensor)
        return tensors[at]
