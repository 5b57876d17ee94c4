"""Nested values as arrays, so that a file holds them without a pickle. ``docs/formats.md`` has the format."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Mapping
from enum import Enum
from typing import Any

import msgspec
import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gradquorum.core.errors import InvalidArgumentError

Arrays = dict[str, NDArray[Any]]

_SCALARS: dict[type, Callable[[Any], object]] = {str: str.__str__, int: int.__int__, float: float.__float__}
"""These give the plain value of a subclass, such as that of ``torch.__version__``."""
_SEQUENCES: dict[str, type[list[Any] | tuple[Any, ...] | set[Any]]] = {"list": list, "tuple": tuple, "set": set}
_MAPPINGS: dict[str, type[dict[Any, Any]]] = {"counter": Counter, "dict": dict}
"""`MultiStepLR` has a `Counter`."""


def to_arrays(values: Mapping[str, object]) -> Arrays:
    """Return the tensors among some values, on their own memory, and under ``tree`` all else as JSON.

    Raises:
        InvalidArgumentError: a value is of another kind. The message gives its path.
    """
    encoder = _Encoder()
    tree = {name: encoder.encode(name, value) for name, value in values.items()}
    return encoder.arrays | {"tree": np.frombuffer(msgspec.json.encode(tree), np.uint8)}


def from_arrays(folder: str, arrays: Arrays) -> dict[str, Any]:
    """Return what `to_arrays` was given, with its tensors on the CPU."""
    decoder = _Decoder(arrays)
    try:
        return {name: decoder.decode(node) for name, node in msgspec.json.decode(arrays["tree"].tobytes()).items()}
    except (KeyError, TypeError, ValueError) as error:
        raise InvalidArgumentError(
            f"{folder}: expected values of known kinds, got {error!r}; upgrade gradquorum and PyTorch"
        ) from error


class _Encoder:
    """Collects the arrays. A recursive closure would be a cycle, which holds them until the garbage collector runs."""

    def __init__(self) -> None:
        self.arrays: Arrays = {}

    def add(self, array: NDArray[Any]) -> str:
        name = str(len(self.arrays))
        self.arrays[name] = array
        return name

    def encode(self, path: str, value: object) -> object:
        if isinstance(value, np.generic):
            value = value.item()
        for kind, plain in _SCALARS.items():
            if isinstance(value, kind) and not isinstance(value, (bool, Enum)):
                value = plain(value)
        if isinstance(value, float) and not math.isfinite(value):
            return ["float", str(value)]
        if value is None or type(value) in (bool, int, float, str):
            return value
        if isinstance(value, np.ndarray) and value.dtype.kind in "biuf":
            return ["array", self.add(value)]
        if isinstance(value, Tensor) and value.is_sparse:
            return [
                "sparse",
                self.encode(path, value._indices()),
                self.encode(path, value._values()),
                list(value.shape),
            ]
        if isinstance(value, Tensor) and value.layout is torch.strided and not (value.is_quantized or value.is_meta):
            # As bytes, because NumPy lacks some of PyTorch's dtypes.
            flat = value.detach().cpu().resolve_conj().resolve_neg().contiguous().as_strided((value.numel(),), (1,))
            return [
                "tensor",
                self.add(flat.view(torch.uint8).numpy()),
                str(value.dtype).removeprefix("torch."),
                list(value.shape),
            ]
        for tag, sequence in _SEQUENCES.items():
            if isinstance(value, sequence):
                return [tag, *(self.encode(f"{path}[{at}]", item) for at, item in enumerate(value))]
        for tag, mapping in _MAPPINGS.items():
            if isinstance(value, mapping):
                return [
                    tag,
                    *([self.encode(path, key), self.encode(f"{path}[{key!r}]", item)] for key, item in value.items()),
                ]
        raise InvalidArgumentError(
            f"{path}: expected a plain tensor, an array, a number, a string, None, or a list, tuple, set or dict of "
            f"those, got a {type(value).__name__}; convert it, as with its state_dict(). Nothing was saved"
        )


class _Decoder:
    """Undoes `_Encoder`."""

    def __init__(self, arrays: Arrays) -> None:
        self.arrays = arrays

    def decode(self, node: Any) -> Any:
        match node:
            case ["float", text]:
                return float(text)
            case ["array", name]:
                return self.arrays[name]
            case ["sparse", indices, values, shape]:
                return torch.sparse_coo_tensor(self.decode(indices), self.decode(values), shape, check_invariants=True)
            case ["tensor", name, dtype, shape]:
                tensor = torch.empty(shape, dtype=vars(torch)[dtype], device="cpu")
                tensor.view(-1).view(torch.uint8).numpy()[:] = self.arrays.pop(name)
                return tensor
            case [tag, *items] if tag in _SEQUENCES:
                return _SEQUENCES[tag](map(self.decode, items))
            case [tag, *pairs]:
                return _MAPPINGS[tag]({self.decode(key): self.decode(item) for key, item in pairs})
        return node
