"""Records that the C++ kernels and their NumPy fallback share, and their conversion to arrays for checkpoints.

Rows keep the gradients' dtype until they are summed. Sums have the `accumulate_dtype`, which may be wider. A complex
row is stored as a real row of twice the width. When serialized, bfloat16 is viewed as uint16, so that every array has a
plain NumPy dtype.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.dtypes import is_bfloat16, real_dtype
from gradquorum.core.errors import InvalidArgumentError

Arrays = Mapping[str, NDArray[Any]]


class ReducerSpec(NamedTuple):
    """The settings that determine the arithmetic of one member.

    Attributes:
        dtype: the dtype of the gradients and of the result.
        accumulate_dtype: the dtype of the sums.
        reduction_type: what a row's sum is divided by. ``"MEAN"`` uses the number of gradients that touched the row,
            ``"MEAN_BY_COUNT"`` the number of all gradients, and ``"MEAN_BY_WEIGHT"`` their total weight. ``"SUM"`` does
            not divide.
        num_threads: the number of threads that may sum the gradients; None for all cores of this process.
    """

    dtype: np.dtype[Any]
    accumulate_dtype: np.dtype[Any]
    reduction_type: str
    num_threads: int | None = None


class _Weighted(Protocol):
    @property
    def weight(self) -> float: ...


def total_weight(blocks: Iterable[_Weighted]) -> float:
    """Return the sum of the blocks' weights."""
    # Avoid `sum`. From Python 3.12 on, it uses compensated summation, so it rounds differently from the native engine.
    total = 0.0
    for block in blocks:
        total += block.weight
    return total


_LATE = "late."
_WEIGHTS = ReducerSpec(np.dtype(np.float64), np.dtype(np.float64), "SUM")


class SparseParts(NamedTuple):
    """The content of a sparse block: one gradient, or the sum of several."""

    indices: NDArray[np.int64]
    """The ids, `[n]`, ascending and unique."""
    rows: NDArray[Any]
    """The rows, `[n, width]`, in a real dtype."""
    counts: NDArray[np.int64] | None
    """The number of gradients that touched each row, `[n]`; None for a single gradient."""
    weight: float
    """The gradient's weight. For a sum it is the total weight, and the rows are already weighted."""
    late: SparseParts | None = None
    """The total weight of the late gradients that touched each id. Only the `Weighted` policy sets this field.

    The weights are stored as a nested block, with one float64 for each id that a late gradient touched.
    """
    is_late: bool = False
    """Whether the block contains a late gradient. Only the `Weighted` policy sets it."""

    def to_arrays(self) -> dict[str, NDArray[Any]]:
        """Serialize the block to named arrays."""
        arrays = {"indices": self.indices, "rows": as_plain(self.rows), "weight": np.array([self.weight])}
        if self.counts is not None:
            arrays["counts"] = self.counts
        if self.is_late:
            arrays["is_late"] = np.ones(1, np.uint8)
        if self.late is not None:
            arrays.update({_LATE + name: array for name, array in self.late.to_arrays().items()})
        return arrays

    @classmethod
    def from_arrays(
        cls, arrays: Arrays, spec: ReducerSpec, num_elements: int | None, num_gradients: int
    ) -> SparseParts:
        """Validate the result of `to_arrays` and deserialize it.

        Args:
            arrays: the untrusted arrays, by name.
            spec: the member's settings.
            num_elements: the number of elements in a row, or None for an empty gradient of unknown row shape.
            num_gradients: the number of gradients in the block.

        Raises:
            InvalidArgumentError: the arrays are not a valid block of this member.
        """
        _check_names(arrays, ("indices", "rows", "counts", "weight", "is_late"), prefix=_LATE)
        indices = _array(arrays, "indices", np.int64, ndim=1)
        n = len(indices)
        if n and not (indices[1:] > indices[:-1]).all():
            raise InvalidArgumentError("indices: expected strictly ascending ids")
        if num_elements is None and n:
            raise InvalidArgumentError(f"indices: got {n} ids, but the shape of their rows is missing")
        width = _width(spec, num_elements) if n else None  # A sum without rows has no known width.
        rows = _values(arrays, "rows", spec, (n, width))
        counts = None
        if "counts" in arrays:
            counts = _array(arrays, "counts", np.int64, ndim=1)
            if counts.shape != (n,) or (n and not 1 <= counts.min() <= counts.max() <= num_gradients):
                raise InvalidArgumentError(f"counts: expected {n} values between 1 and {num_gradients}")
        elif num_gradients != 1:
            raise InvalidArgumentError(
                f"counts: this array is missing, but a sum of {num_gradients} gradients needs it"
            )
        late = {name.removeprefix(_LATE): array for name, array in arrays.items() if name.startswith(_LATE)}
        parts = None
        if late:
            parts = cls.from_arrays(late, _WEIGHTS, 1, 1 if "counts" not in late else num_gradients)
            at = np.minimum(np.searchsorted(indices, parts.indices), max(n - 1, 0))
            late_counts = np.int64(1) if parts.counts is None else parts.counts
            most = np.ones(n, np.int64) if counts is None else counts
            if (
                len(parts.indices) > n
                or not np.array_equal(indices[at], parts.indices)
                or not (late_counts <= most[at]).all()
                or not ((parts.rows.reshape(-1) > 0) & (parts.rows.reshape(-1) <= late_counts)).all()
            ):
                raise InvalidArgumentError("late: expected weights above 0, and only for rows in the block")
        is_late = "is_late" in arrays
        if is_late and _array(arrays, "is_late", np.uint8, ndim=1, size=1)[0] != 1:
            raise InvalidArgumentError("is_late: if this array is present, its value must be 1")
        return cls(indices, rows, counts, _weight(arrays, is_empty=not n), parts, is_late)


class DenseParts(NamedTuple):
    """The content of a dense block: one gradient, or the running sum of several."""

    total: NDArray[Any] | None
    """The flattened values, `[n]`, in a real dtype; None if all gradients in the block omit this member."""
    num_carriers: int
    """The number of gradients that include this member."""
    weight: float
    """The gradient's weight, or the total weight of a sum."""
    weighted: bool
    """Whether `total` is a sum to which the weights have already been applied."""
    num_late: int = 0
    """The number of late gradients that include this member. Only the `Weighted` policy sets it."""
    late_weight: float = 0.0
    """The sum of the weights of those late gradients."""

    def to_arrays(self) -> dict[str, NDArray[Any]]:
        """Serialize the block to named arrays."""
        arrays: dict[str, NDArray[Any]] = {
            "num_carriers": np.array([self.num_carriers], np.int64),
            "weight": np.array([self.weight]),
            "weighted": np.array([self.weighted], np.uint8),
        }
        if self.total is not None:
            arrays["total"] = as_plain(self.total)
        if self.num_late:
            arrays["num_late"] = np.array([self.num_late], np.int64)
            arrays["late_weight"] = np.array([self.late_weight])
        return arrays

    @classmethod
    def from_arrays(cls, arrays: Arrays, spec: ReducerSpec, num_elements: int | None, num_gradients: int) -> DenseParts:
        """Validate the result of `to_arrays` and deserialize it; see `SparseParts.from_arrays`."""
        names = ("total", "num_carriers", "weight", "weighted", "num_late", "late_weight")
        _check_names(arrays, names)
        carriers = int(_array(arrays, "num_carriers", np.int64, ndim=1, size=1)[0])
        weighted = bool(_array(arrays, "weighted", np.uint8, ndim=1, size=1)[0])
        if not 0 <= carriers <= num_gradients or (carriers > 0) != ("total" in arrays):
            raise InvalidArgumentError(
                f"num_carriers: expected 0 without the array 'total', or 1 to {num_gradients} with it, "
                f"got {carriers} {'with' if 'total' in arrays else 'without'} it"
            )
        if num_gradients != 1 and not weighted:
            raise InvalidArgumentError(f"weighted: expected True for a sum of {num_gradients} gradients, got False")
        total = None
        if carriers:
            if num_elements is None:
                raise InvalidArgumentError("total: the array is present, but the gradient's shape is missing")
            total = _values(arrays, "total", spec, (_width(spec, num_elements),))
        num_late, late_weight = 0, 0.0
        if "num_late" in arrays:
            num_late = int(_array(arrays, "num_late", np.int64, ndim=1, size=1)[0])
            late_weight = float(_array(arrays, "late_weight", np.float64, ndim=1, size=1)[0])
            if not 0 < num_late <= carriers or not 0 < late_weight <= num_late:
                raise InvalidArgumentError(
                    f"num_late: expected 1 to {carriers} late gradients with a mean weight in (0, 1], "
                    f"got {num_late} with a total weight of {late_weight}"
                )
        return cls(total, carriers, _weight(arrays, is_empty=not carriers), weighted, num_late, late_weight)


def _width(spec: ReducerSpec, num_elements: int | None) -> int | None:
    return None if num_elements is None else num_elements * (2 if spec.dtype.kind == "c" else 1)


def _check_names(arrays: Arrays, names: tuple[str, ...], prefix: str | None = None) -> None:
    for name in arrays:
        if name not in names and not (prefix and name.startswith(prefix)):
            raise InvalidArgumentError(f"expected arrays named {', '.join(names)}, got {name!r}")


def as_plain(values: NDArray[Any]) -> NDArray[Any]:
    """View bfloat16 as uint16. Return any other array unchanged."""
    return values.view(np.uint16) if is_bfloat16(values.dtype) else values


def _array(arrays: Arrays, name: str, dtype: Any, *, ndim: int, size: int | None = None) -> NDArray[Any]:
    """Validate the dtype, rank and size of the named array, and return it contiguous and aligned."""
    array = arrays.get(name)
    if not isinstance(array, np.ndarray):
        raise InvalidArgumentError(f"{name}: expected an array, got {type(array).__name__}")
    if array.dtype != dtype or array.ndim != ndim or (size is not None and array.size != size):
        raise InvalidArgumentError(
            f"{name}: expected {np.dtype(dtype).name} with {ndim} dims, got {array.dtype.name} {array.shape}"
        )
    return np.require(array, np.dtype(dtype), ["C", "A"])


def _values(arrays: Arrays, name: str, spec: ReducerSpec, shape: tuple[int | None, ...]) -> NDArray[Any]:
    """Validate and return rows in the gradients' dtype or the accumulate dtype. None in `shape` matches any size."""
    array = arrays.get(name)
    storage, accumulate = real_dtype(spec.dtype), real_dtype(spec.accumulate_dtype)
    stored = np.dtype(np.uint16) if is_bfloat16(storage) else storage
    if (
        not isinstance(array, np.ndarray)
        or array.dtype not in (stored, accumulate)
        or array.ndim != len(shape)
        or any(want not in (None, size) for want, size in zip(shape, array.shape, strict=True))
    ):
        got = f"{array.dtype.name} {array.shape}" if isinstance(array, np.ndarray) else type(array).__name__
        raise InvalidArgumentError(f"{name}: expected {stored.name} or {accumulate.name} {shape}, got {got}")
    dtype = stored if array.dtype == stored else accumulate
    values: NDArray[Any] = np.require(array, dtype, ["C", "A"])
    return values.view(storage) if dtype == stored else values


def _weight(arrays: Arrays, *, is_empty: bool) -> float:
    weight = float(_array(arrays, "weight", np.float64, ndim=1, size=1)[0])
    if not (weight > 0 or (weight == 0 and is_empty)):
        raise InvalidArgumentError(f"weight: expected a number above 0, or 0 for an empty block, got {weight}")
    return weight


class IdGroups(NamedTuple):
    """A vector of `n` ids, grouped by value. An embedding lookup sorts its ids once, and reuses the result."""

    distinct: NDArray[np.int64]
    """The distinct ids, ascending."""
    places: NDArray[np.int64]
    """The position of each id in `distinct`, `[n]`."""
    order: NDArray[np.int64]
    """The permutation that sorts the ids stably, `[n]`."""
    bounds: NDArray[np.int64]
    """Offsets into `order`. The id `distinct[i]` occurs at the positions `order[bounds[i]:bounds[i + 1]]`."""

    def place_of(self, row: int | None) -> int | None:
        """Return the position of an id in `distinct`, or None if it is absent."""
        if row is None:
            return None
        place = int(self.distinct.searchsorted(row))
        return place if place < len(self.distinct) and self.distinct[place] == row else None
