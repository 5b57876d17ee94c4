"""Serialization of nested values as arrays, without pickle. ``docs/formats.md`` describes the format.

The *tree* is a JSON document that stores the nesting, and refers to the arrays by name. PyTorch is imported only to
decode a value of one of its types.
"""

from __future__ import annotations

import math
import sys
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Mapping
from enum import Enum
from types import ModuleType
from typing import TYPE_CHECKING, Any

import msgspec
import numpy as np
from numpy.typing import NDArray

from gradquorum.core.errors import InvalidArgumentError

if TYPE_CHECKING:
    from torch import Tensor

Arrays = dict[str, NDArray[Any]]

_SCALARS: dict[type, Callable[[Any], object]] = {str: str.__str__, int: int.__int__, float: float.__float__}
"""These functions convert an instance of a subclass, such as ``torch.__version__``, to the built-in type."""
_MAX_INTEGER_BITS = 14_000
"""Python converts at most 4,300 digits to or from text."""
_TEXTS: dict[str, type] = {"float": float, "complex": complex}
"""Values of these types are rebuilt from their `str`."""
_SEQUENCES: dict[str, Any] = {"list": list, "tuple": tuple, "set": set}
_MAPPINGS: dict[str, type[dict[Any, Any]]] = {"counter": Counter, "dict": dict}
"""The supported mappings. `Counter` is needed for `MultiStepLR`."""
_FACTORIES: dict[str, Any] = {kind.__name__: kind for kind in (dict, list, set, int, float)}
"""The supported `defaultdict` factories. A `defaultdict` with any other factory is loaded as a dict."""


def has_plain_values(tensor: Tensor) -> bool:
    """Return whether `bytes_of` supports a tensor."""
    is_strided = tensor.layout is sys.modules["torch"].strided
    return is_strided and not (tensor.is_quantized or tensor.is_meta or tensor.is_nested)


def bytes_of(tensor: Tensor) -> NDArray[np.uint8]:
    """Return a tensor's bytes, zero-copy if it is contiguous. Bytes are used because NumPy lacks some dtypes."""
    flat = tensor.detach().cpu().resolve_conj().resolve_neg().contiguous().as_strided((tensor.numel(),), (1,))
    # `numpy()` would make the tensor permanently non-resizable, and quantization observers resize their tensors.
    return np.from_dlpack(flat.view(sys.modules["torch"].uint8)).view(np.uint8)


class Encoder:
    """Converts nested values to arrays.

    This is a class because a recursive closure would form a reference cycle, which would keep the tensors alive.
    """

    def __init__(self) -> None:
        self._arrays: Arrays = {}
        self._parents: set[int] = set()
        """The `id` of each container around the value that is being encoded."""

    def to_arrays(self, values: Mapping[str, object]) -> Arrays:
        """Return the tensors in `values` as zero-copy arrays, and everything else as JSON under the key ``tree``.

        Raises:
            InvalidArgumentError: a value cannot be stored. The message gives its path.
        """
        try:
            tree = {name: self.encode(name, value) for name, value in values.items()}
        except InvalidArgumentError as error:
            raise InvalidArgumentError(f"{error}. Nothing was saved") from None
        return self._arrays | {"tree": np.frombuffer(msgspec.json.encode(tree), np.uint8)}

    def encode(self, path: str, value: object) -> object:
        """Return a value's node in the tree. Raise `InvalidArgumentError` if the value cannot be stored."""
        try:
            return self._encode(path, value)
        except RecursionError:
            raise InvalidArgumentError(
                f"{path}: expected nested values, got a container that contains itself or is nested too deeply"
            ) from None

    def _add(self, array: NDArray[Any]) -> str:
        name = str(len(self._arrays))
        self._arrays[name] = array
        return name

    def _add_tensor(self, tensor: Tensor) -> str:
        return self._add(bytes_of(tensor))

    def _encode(self, path: str, value: object) -> object:
        if isinstance(value, np.generic):
            value = value.item()
        for kind, plain in _SCALARS.items():
            if isinstance(value, kind) and not isinstance(value, (bool, Enum)):
                value = plain(value)
        if type(value) is str and value != value.encode(errors="replace").decode():
            raise InvalidArgumentError(f"{path}: expected text that is encodable in UTF-8, got {value!r}; store bytes")
        if type(value) is int and value.bit_length() > _MAX_INTEGER_BITS:
            raise InvalidArgumentError(
                f"{path}: expected an integer of at most {_MAX_INTEGER_BITS} bits, got one of {value.bit_length()}; "
                "store its to_bytes()"
            )
        if value is None or type(value) in (bool, int, str) or (type(value) is float and math.isfinite(value)):
            return value
        if type(value) in _TEXTS.values():
            return [type(value).__name__, str(value)]
        if (node := self._encode_torch(path, value)) is not None:
            return node
        match value:
            case bytes():
                return ["bytes", value.hex()]
            case range():
                return ["range", *(self._encode(path, part) for part in (value.start, value.stop, value.step))]
            case np.ndarray() if value.dtype.kind in "biuf" and value.itemsize <= 8:
                return ["array", self._add(value)]
        if id(value) in self._parents:  # A long list would take minutes to reach the recursion limit.
            raise RecursionError
        self._parents.add(id(value))
        node = self._encode_container(path, value)
        self._parents.remove(id(value))
        return node

    def _encode_container(self, path: str, value: object) -> list[object]:
        match value:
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

    def _encode_torch(self, path: str, value: object) -> list[object] | None:
        """Return the node of a value that has one of PyTorch's types, or None for any other value."""
        if sys.modules.get("torch") is None:
            return None
        import torch

        match value:
            case torch.device():
                return ["device", str(value)]
            case torch.dtype():
                return ["dtype", str(value).removeprefix("torch.")]
            case torch.Size():
                return ["size", *value]
            case torch.Tensor() if value.is_sparse:
                parts = value._indices(), value._values()
                return ["sparse", *(self._encode(path, part) for part in parts), list(value.shape)]
            case torch.Tensor() if has_plain_values(value):
                return ["tensor", self._add_tensor(value), str(value.dtype).removeprefix("torch."), list(value.shape)]
        return None


class Decoder:
    """Decodes the arrays of an `Encoder`. `folder` names their origin in errors."""

    def __init__(self, folder: str, arrays: Arrays) -> None:
        self._folder, self._arrays = folder, arrays
        self._tree = msgspec.json.decode(self._array("tree").tobytes())

    def decode(self, name: str, current: object = None) -> Any:
        """Return the value that was saved under a name, with its tensors on the CPU, or None if there is none.

        `current` is the value that the program has now. A subclass may load into its tensors.
        """
        try:
            return self._decode(self._tree.get(name), current)
        except InvalidArgumentError:
            raise
        except (KeyError, TypeError, ValueError) as error:
            raise InvalidArgumentError(
                f"{self._folder}: cannot decode a value in the checkpoint ({error!r}); "
                "upgrade gradquorum from a clone, and upgrade PyTorch"
            ) from error

    def _array(self, name: str) -> NDArray[Any]:
        return self._arrays.pop(name)

    def _child(self, value: object, key: object) -> object:
        """Return ``value[key]``, or None if there is no such item."""
        if isinstance(value, dict):
            return value.get(key)
        if isinstance(value, (list, tuple)) and isinstance(key, int) and 0 <= key < len(value):
            return value[key]
        return None

    def _decode(self, node: Any, current: object = None) -> Any:
        match node:
            case [tag, text] if tag in _TEXTS:
                return _TEXTS[tag](text)
            case ["bytes", text]:
                return bytes.fromhex(text)
            case ["range", start, stop, step]:
                return range(start, stop, step)
            case ["array", name]:
                return self._array(name)
            case ["device", text]:
                return self._torch().device(text)
            case ["dtype", name]:
                return vars(self._torch())[name]
            case ["size", *sizes]:
                return self._torch().Size(sizes)
            case ["sparse", indices, values, shape]:
                parts = self._loaded_tensor(indices), self._loaded_tensor(values)
                return self._torch().sparse_coo_tensor(*parts, shape, check_invariants=True)
            case ["tensor", *_]:
                return self._loaded_tensor(node)
            case ["deque", items, maxlen]:
                return deque(self._decode(items), maxlen)
            case ["defaultdict", factory, items]:
                return defaultdict(_FACTORIES[factory], self._decode(items, current))
            case [tag, *items] if tag in _SEQUENCES:
                values = [self._decode(item, self._child(current, at)) for at, item in enumerate(items)]
                return _SEQUENCES[tag](values)
            case [tag, *pairs]:
                nodes = {self._decode(key): item for key, item in pairs}
                entries = {key: self._decode(item, self._child(current, key)) for key, item in nodes.items()}
                return _MAPPINGS[tag](entries)
        return node

    def _loaded_tensor(self, node: list[Any]) -> Tensor:
        """Return a tensor whose data is loaded immediately, regardless of its size."""
        torch, (_, name, dtype, shape) = self._torch(), node
        tensor: Tensor = torch.empty(shape, dtype=vars(torch)[dtype], device="cpu")
        tensor.view(-1).view(torch.uint8).copy_(torch.from_numpy(self._array(name)))
        return tensor

    def _torch(self) -> ModuleType:
        try:
            import torch
        except ImportError as error:
            raise InvalidArgumentError(
                f"{self._folder}: the checkpoint's extra has values that need PyTorch: pip install torch"
            ) from error
        return torch
