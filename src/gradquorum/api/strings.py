"""`string_ids`: hashes strings to ids for keyed tables."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Set
from typing import Any

import numpy as np
from numpy.typing import NDArray
from xxhash import xxh3_64_intdigest as hashed

from gradquorum.api.argument_types import TensorLike
from gradquorum.core.errors import InvalidArgumentError

_MISSING = "None", "nan", "NaN", "<NA>", "NaT", "--"
"""The string forms of the missing values in Python, NumPy and pandas."""


def string_ids(strings: TensorLike | Iterable[object]) -> NDArray[np.int64]:
    """Hash each string to an id that is the same in every process, on every machine and in every release.

    The id is the XXH3-64 hash of the string's UTF-8 bytes with seed 0, interpreted as a signed integer, so programs in
    other languages can compute it too. Among 100 million strings, the probability of any collision is 0.03 %.

    Args:
        strings: a string, a (nested) list of strings, or a NumPy, pandas, Arrow or Polars array. Bytes are treated as
            text that is already encoded.

    Returns:
        An int64 array of the same shape.

    Raises:
        InvalidArgumentError: a value is missing or is not a string. The message gives its position.

    Example:
        >>> import gradquorum as gq
        >>> gq.string_ids(["alice", "bob"]).tolist()
        [5593767425381308080, 1442208253991303397]
    """
    array = _as_objects(strings)
    values = array.ravel().tolist()
    try:
        ids = np.fromiter(map(hashed, map(str.encode, values)), np.uint64, len(values))
    except (TypeError, UnicodeEncodeError):  # Some value is not a string, or cannot be encoded.
        ids = np.array([hashed(_encoded(value, i, array.shape)) for i, value in enumerate(values)], np.uint64)
    return ids.view(np.int64).reshape(array.shape)


def _as_objects(strings: object) -> NDArray[np.object_]:
    """Convert any supported container to a NumPy array of Python objects, without validating the elements."""
    if isinstance(strings, Set | Mapping):
        raise InvalidArgumentError(
            f"strings: expected an ordered collection, got a {type(strings).__name__}; pass a list"
        )
    if isinstance(strings, np.ma.MaskedArray):
        strings = strings.tolist()  # Masked values become None.
    elif hasattr(strings, "to_pylist") and not hasattr(strings, "columns"):
        strings = strings.to_pylist()  # Converting an Arrow array directly to NumPy can lose a null.
    elif isinstance(strings, Iterable) and not (isinstance(strings, str | bytes) or hasattr(strings, "__array__")):
        strings = list(strings)
    return np.asarray(strings, object)


def _encoded(value: Any, position: int, shape: tuple[int, ...]) -> bytes:
    """Return a value as UTF-8, or raise an error that locates it. `position` is its index in the flattened array."""
    try:
        return value if isinstance(value, bytes) else str.encode(value)
    except UnicodeEncodeError:
        remedy = "it cannot be encoded in UTF-8, so fix its encoding or pass its bytes"
    except TypeError:
        remedy = f"convert each {type(value).__name__} to a string"
        if isinstance(value, int | np.integer):
            remedy = "use integers directly as ids, or convert the column to strings"
        elif isinstance(value, float | np.floating) and not np.isnan(value):
            remedy = (
                "these are floats, which lose the last digits of long ids; read the column as strings (dtype=str in "
                "pandas), or as integers, which are ids already"
            )
        elif isinstance(value, list | tuple | np.ndarray):
            remedy = "nested lists must have the same length; otherwise flatten them and keep their offsets"
        elif str(value) in _MISSING:
            remedy = "fill in missing values, for example with ''"
    where = [int(index) for index in np.unravel_index(position, shape)]
    raise InvalidArgumentError(f"strings: expected a string at {where}, got {value!r:.80}; {remedy}")
