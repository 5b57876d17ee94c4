"""Serialization of nested values as arrays, without pickle. ``docs/formats.md`` describes the format.

`save_checkpoint` uses this for `state_dict`s. The *tree* is a JSON document that stores the nesting, and refers to the
arrays by name. A large tensor (1 MiB or more) is stored as a *split* array. Such an array is divided among one or more
files of its own, so that it can be loaded one file at a time.
"""

from __future__ import annotations

import dataclasses
import math
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from enum import Enum
from typing import Any

import msgspec
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.tables import checkpoint
from gradquorum.torch.sharding.shard import FixedShard
from gradquorum.torch.tensors import with_huge_pages

Arrays = dict[str, NDArray[Any]]

_SCALARS: dict[type, Callable[[Any], object]] = {str: str.__str__, int: int.__int__, float: float.__float__}
"""These functions convert an instance of a subclass, such as ``torch.__version__``, to the built-in type."""
_TEXTS: dict[str, type] = {"float": float, "complex": complex, "device": torch.device}
"""Values of these types are rebuilt from their `str`."""
_SEQUENCES: dict[str, Any] = {"list": list, "size": torch.Size, "tuple": tuple, "set": set}
_MAPPINGS: dict[str, type[dict[Any, Any]]] = {"counter": Counter, "dict": dict}
"""The supported mappings. `Counter` is needed for `MultiStepLR`."""
_FACTORIES: dict[str, Any] = {kind.__name__: kind for kind in (dict, list, set, int, float)}
"""The supported `defaultdict` factories. A `defaultdict` with any other factory is loaded as a dict."""


def has_plain_values(tensor: Tensor) -> bool:
    """Return whether `bytes_of` supports a tensor."""
    return tensor.layout is torch.strided and not (tensor.is_quantized or tensor.is_meta or tensor.is_nested)


def bytes_of(tensor: Tensor) -> NDArray[np.uint8]:
    """Return a tensor's bytes, zero-copy if it is contiguous. Bytes are used because NumPy lacks some dtypes."""
    flat = tensor.detach().cpu().resolve_conj().resolve_neg().contiguous().as_strided((tensor.numel(),), (1,))
    # `numpy()` would make the tensor permanently non-resizable, and quantization observers resize their tensors.
    return np.from_dlpack(flat.view(torch.uint8)).view(np.uint8)


def _view_key(tensor: Tensor) -> object:
    """Return a key that is equal for two live tensors only if they are the same view of the same memory."""
    form = tensor.shape, tensor.stride(), tensor.dtype, tensor.is_conj(), tensor.is_neg()
    return tensor.device, tensor.data_ptr(), form


def _is_same_view(tensor: Tensor, other: object) -> bool:
    return type(other) is Tensor and has_plain_values(other) and _view_key(other) == _view_key(tensor)


class Encoder:
    """Converts nested values to arrays.

    This is a class because a recursive closure would form a reference cycle, which would keep the tensors alive.
    """

    def __init__(self, tables: Mapping[str, Tensor]) -> None:
        """Store `tables`, the embedding weights, under their names, so that `gradquorum.load_tables` can find them."""
        self._arrays: Arrays = {}
        self._names: dict[object, str] = {}
        """The name of each stored tensor's array, by the tensor's `_view_key`."""
        for name, rows in tables.items():
            self._names[_view_key(rows)] = checkpoint.TABLE_PREFIX + name
            self._arrays[checkpoint.TABLE_PREFIX + name] = np.from_dlpack(rows.detach().cpu())

    def to_arrays(self, values: Mapping[str, object]) -> Arrays:
        """Return the tensors in `values` as zero-copy arrays, and everything else as JSON under the key ``tree``.

        Raises:
            InvalidArgumentError: a value has an unsupported type. The message gives its path.
        """
        try:
            tree = {name: self._encode(name, value) for name, value in values.items()}
        except InvalidArgumentError as error:
            raise InvalidArgumentError(f"{error}. Nothing was saved") from None
        return self._arrays | {"tree": np.frombuffer(msgspec.json.encode(tree), np.uint8)}

    def check(self, path: str, value: object) -> None:
        """Raise `InvalidArgumentError` if `to_arrays` would reject a value."""
        self._encode(path, value)

    def _add(self, array: NDArray[Any]) -> str:
        name = str(len(self._arrays))
        self._arrays[name] = array
        return name

    def _add_tensor(self, tensor: Tensor) -> str:
        """Add a tensor. A large tensor that occurs twice, such as a tied weight, is stored once."""
        key = _view_key(tensor)
        if tensor.nbytes < checkpoint.SPLIT_BYTES or key not in self._names:
            self._names[key] = self._add(bytes_of(tensor))
        return self._names[key]

    def _encode(self, path: str, value: object) -> object:
        if isinstance(value, np.generic):
            value = value.item()
        for kind, plain in _SCALARS.items():
            if isinstance(value, kind) and not isinstance(value, (bool, Enum)):
                value = plain(value)
        if value is None or type(value) in (bool, int, str) or (type(value) is float and math.isfinite(value)):
            return value
        if type(value) in _TEXTS.values():
            return [type(value).__name__, str(value)]
        match value:
            case bytes():
                return ["bytes", value.hex()]
            case range():
                return ["range", value.start, value.stop, value.step]
            case torch.dtype():
                return ["dtype", str(value).removeprefix("torch.")]
            case np.ndarray() if value.dtype.kind in "biuf":
                return ["array", self._add(value)]
            case Tensor() if value.is_sparse:
                parts = value._indices(), value._values()
                return ["sparse", *(self._encode(path, part) for part in parts), list(value.shape)]
            case Tensor() if has_plain_values(value):
                return ["tensor", self._add_tensor(value), str(value.dtype).removeprefix("torch."), list(value.shape)]
            case deque():
                return ["deque", self._encode(path, list(value)), value.maxlen]
            case defaultdict(default_factory=type() as factory) if factory in _FACTORIES.values():
                return ["defaultdict", factory.__name__, self._encode(path, dict(value))]
        for tag, sequence in _SEQUENCES.items():
            if isinstance(value, sequence):
                return [tag, *(self._encode(f"{path}[{at}]", item) for at, item in enumerate(value))]
        for tag, mapping in _MAPPINGS.items():
            if isinstance(value, mapping):
                pairs = ([self._encode(path, key), self._encode(f"{path}[{key!r}]", value[key])] for key in value)
                return [tag, *pairs]
        raise InvalidArgumentError(
            f"{path}: expected a plain tensor, an array, a number, a string, None, or a list, tuple, set or dict of "
            f"those, got a {type(value).__name__}; convert it first, for example with its state_dict()"
        )


@dataclasses.dataclass
class OwnRows:
    """Tells `Decoder.read` that a value was saved for a whole table, and that only a shard's rows are wanted.

    Attributes:
        shard: this rank's shard of the table.
        current: the shard's rows or optimizer state, which `fill` overwrites.
    """

    shard: FixedShard
    current: object


class Decoder:
    """Decodes the output of an `Encoder`.

    `read` returns the values, but does not load the data of large tensors. `fill` loads that data later. To save
    memory, it overwrites the program's existing tensors where possible.
    """

    def __init__(self, folder: str, manifest: checkpoint.Manifest) -> None:
        self._folder = folder
        self._split = manifest.split
        self._arrays = checkpoint.read_rest(folder, manifest)
        self._tree = msgspec.json.decode(self._array("tree").tobytes())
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
        try:
            for name, value in current.items():
                self._num_occurrences.clear()
                values[name] = self._decode(self._tree.get(name), value)
        except InvalidArgumentError:
            raise
        except (KeyError, TypeError, ValueError) as error:
            raise InvalidArgumentError(
                f"{self._folder}: cannot decode a value in the checkpoint ({error!r}); upgrade gradquorum and PyTorch"
            ) from error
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
        return self._arrays.pop(name)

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
            case [tag, text] if tag in _TEXTS:
                return _TEXTS[tag](text)
            case ["bytes", text]:
                return bytes.fromhex(text)
            case ["range", start, stop, step]:
                return range(start, stop, step)
            case ["dtype", name]:
                return vars(torch)[name]
            case ["array", name]:
                return self._array(name)
            case ["tensor" | "sparse", _, _, shape] if shape and isinstance(current, OwnRows):
                return self._own_rows(node, current)
            case ["sparse", indices, values, shape]:
                return torch.sparse_coo_tensor(
                    self._loaded_tensor(indices), self._loaded_tensor(values), shape, check_invariants=True
                )
            case ["tensor", name, dtype, shape] if name in self._split:
                return self._unfilled_tensor(name, vars(torch)[dtype], shape, current)
            case ["tensor", *_]:
                return self._loaded_tensor(node)
            case ["deque", items, maxlen]:
                return deque(self._decode(items), maxlen)
            case ["defaultdict", factory, items]:
                return defaultdict(_FACTORIES[factory], self._decode(items, current))
            case [tag, *items] if tag in _SEQUENCES:
                return _SEQUENCES[tag]([self._decode(item, _child(current, at)) for at, item in enumerate(items)])
            case [tag, *pairs]:
                nodes = {self._decode(key): item for key, item in pairs}
                return _MAPPINGS[tag]({key: self._decode(item, _child(current, key)) for key, item in nodes.items()})
        return node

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

    def _loaded_tensor(self, node: list[Any]) -> Tensor:
        """Return a tensor whose data is loaded immediately, regardless of its size."""
        _, name, dtype, shape = node
        tensor = torch.empty(shape, dtype=vars(torch)[dtype], device="cpu")
        tensor.view(-1).view(torch.uint8).copy_(torch.from_numpy(self._array(name)))
        return tensor


def _child(value: object, key: object) -> object:
    """Return ``value[key]``, or None if there is no such item."""
    if isinstance(value, OwnRows):
        return OwnRows(value.shard, _child(value.current, key))
    if isinstance(value, dict):
        return value.get(key)
    if isinstance(value, (list, tuple)) and isinstance(key, int) and 0 <= key < len(value):
        return value[key]
    return None
