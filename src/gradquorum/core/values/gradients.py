"""Gradients as values: the slices that workers offer, and the results of takes."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from gradquorum.core.values import norms


class IndexedSlices(NamedTuple):
    """Rows of a large table, with TensorFlow's field names and order.

    Any object with these attributes, such as a `tf.IndexedSlices`, is accepted wherever this is.

    Attributes:
        values: the rows, `[n, *row]`.
        indices: the row number in the table for each of them, `[n]`.
        dense_shape: the shape of the table, `[1 + rank of a row]`, or None.

    Example:
        >>> import gradquorum as gq
        >>> with gq.SparseConditionalAccumulator("float32", (5, 1)) as acc:
        ...     _ = acc.apply_indexed_slices_grad(gq.IndexedSlices([[1.0], [3.0]], [1, 1]))
        ...     slices = acc.take_indexed_slices_grad(1)
        >>> slices.indices, slices.values, slices.dense_shape
        (array([1]), array([[4.]], dtype=float32), array([5, 1]))
    """

    values: Any
    indices: Any
    dense_shape: Any = None


class SparseGradient:
    """The combined gradient of a round. It unpacks as `(indices, values, shape)`, and its owner may write to it.

    Attributes:
        indices: int64 `[r]`, ascending, unique.
        values: `[r, *row]` in the accumulator's dtype.
        num_gradients: gradients in the round.
        step: the round's step before the take advanced it, as in the receipts of its gradients.
        counts: int64 `[r]`, the number of gradients that touched each row.
        workers: the named workers that contributed, sorted, numbers before strings.

    Example:
        >>> import gradquorum as gq
        >>> with gq.SparseConditionalAccumulator("float32", (5, 1)) as acc:
        ...     _ = acc.apply_grad([3, 1], [[2.0], [4.0]], worker="a")
        ...     gradient = acc.take_grad(1)
        >>> indices, values, shape = gradient
        >>> indices, values.ravel(), shape, gradient.workers
        (array([1, 3]), array([4., 2.], dtype=float32), array([5, 1]), ('a',))
    """

    __slots__ = ("_shape", "counts", "indices", "num_gradients", "step", "values", "workers")
    __match_args__ = ("indices", "values", "shape")

    def __init__(
        self,
        indices: NDArray[np.int64],
        values: NDArray[Any],
        shape: NDArray[np.int64] | tuple[int, tuple[int, ...]],
        num_gradients: int,
        step: int,
        counts: NDArray[np.int64],
        workers: tuple[int | str, ...] = (),
    ) -> None:
        self.indices = indices
        self.values = values
        self._shape = shape
        self.num_gradients = num_gradients
        self.step = step
        self.counts = counts
        self.workers = workers

    @property
    def shape(self) -> NDArray[np.int64]:
        """int64 `[1 + rank of a row]`: the number of rows of the table, or -1, then the sizes of a row."""
        shape = self._shape
        if isinstance(shape, tuple):  # rows, and the shape of the values; few ask, so the array is made for the first
            rows, (_, *row_shape) = shape
            array = np.array((rows, *row_shape), np.int64)
            # Nothing is called between these two lines, so no other thread comes between: all get the same array.
            if self._shape is shape:
                self._shape = array
        return self._shape  # type: ignore[return-value]

    @shape.setter
    def shape(self, shape: NDArray[np.int64]) -> None:
        self._shape = shape

    def __iter__(self) -> Iterator[NDArray[Any]]:
        return iter((self.indices, self.values, self.shape))

    def __len__(self) -> int:
        return 3

    def __getitem__(self, item: int | slice) -> Any:
        return (self.indices, self.values, self.shape)[item]

    def __reduce__(self) -> tuple[object, ...]:
        state = (self.indices, self.values, self.shape, self.num_gradients, self.step, self.counts, self.workers)
        return SparseGradient, state

    def as_indexed_slices(self) -> IndexedSlices:
        """Return the same arrays as `IndexedSlices`."""
        return IndexedSlices(self.values, self.indices, self.shape)

    def norm(self) -> float:
        """Return the Euclidean norm of all values; a complex value counts as two numbers.

        It is computed in float64 without intermediate overflow or underflow: it is infinite only if a value is, or if
        the norm itself exceeds float64, and NaN if a value is NaN. Missing rows count as zeros.

        Example:
            >>> import gradquorum as gq
            >>> with gq.SparseConditionalAccumulator("float32", (5, 1)) as acc:
            ...     _ = acc.apply_grad([3, 1], [[3e30], [4e30]])
            ...     gradient = acc.take_grad(1)
            >>> round(gradient.norm() / 1e30, 5), gradient.clip_by_norm(10.0).values.ravel()
            (5.0, array([8., 6.], dtype=float32))

        Source:
            `tf.norm` of the dense gradient, which computes in the gradient's dtype and can overflow.
        """
        return float(norms.norm_of(self.values))

    def row_norms(self) -> NDArray[np.float64]:
        """Return the norm of each row of `values`, float64 `[r]`, computed in the same way as `norm`."""
        return norms.row_norms(self.values)

    def is_finite(self) -> bool:
        """Return whether all values are finite."""
        return norms.is_finite(self.values)

    def clip_by_norm(self, max_norm: float) -> SparseGradient:
        """Return the gradient, scaled down if necessary so that its norm is at most `max_norm`.

        All values are multiplied by `max_norm / norm()` in float64 and rounded once; a gradient within the bound
        keeps its bits. If any value is not finite, all values of the result are NaN, so that it cannot go unnoticed;
        check `is_finite()` first.

        Args:
            max_norm: 0 or more; infinity never clips.

        Returns:
            A new gradient with its own arrays; the original one is unchanged.

        Raises:
            InvalidArgumentError: `max_norm` is negative or NaN.
            InvalidDTypeError: `max_norm` is not a number, or the values are integers.

        Source:
            `tf.clip_by_norm`, and `tf.clip_by_global_norm` for values that are not finite.
        """
        bound = norms.check_max_norm(max_norm, self.values.dtype)
        return self._with_values(norms.scale(self.values, norms.norm_of(self.values).factor(bound)))

    def clip_rows_by_norm(self, max_norm: float) -> SparseGradient:
        """Return the gradient with each row scaled down if necessary, so that its own norm is at most `max_norm`.

        Rows within the bound keep their bits. If a row has a value that is not finite, the whole row becomes NaN.
        Argument, result and errors are those of `clip_by_norm`.

        Example:
            >>> import gradquorum as gq
            >>> with gq.SparseConditionalAccumulator("float32", (5, 2)) as acc:
            ...     _ = acc.apply_grad([1, 3], [[0.3, 0.4], [30.0, 40.0]])
            ...     acc.take_grad(1).clip_rows_by_norm(1.0).values
            array([[0.3, 0.4],
                   [0.6, 0.8]], dtype=float32)
        """
        bound = norms.check_max_norm(max_norm, self.values.dtype)
        return self._with_values(norms.clip_rows(self.values, bound))

    def _with_values(self, values: NDArray[Any]) -> SparseGradient:
        """Return a gradient of the same rows, sharing no array with this one."""
        return SparseGradient(
            self.indices.copy(),
            values,
            self.shape.copy(),
            num_gradients=self.num_gradients,
            step=self.step,
            counts=self.counts.copy(),
            workers=self.workers,
        )

    def __repr__(self) -> str:
        return (
            f"SparseGradient({len(self.indices)} rows of shape {self.values.shape[1:]}, {self.values.dtype}; "
            f"num_gradients={self.num_gradients}, step={self.step})"
        )


class GroupGradient(Mapping[str, Any]):
    """The combined gradients of a round, by member: `SparseGradient` for sparse members, arrays for dense ones.

    Attributes:
        num_gradients: gradients in the round, the same for all members.
        step: the round's step before the take advanced it.
        workers: the named workers that contributed, sorted, numbers before strings.
        untouched: the members that all gradients left out: sparse ones have no rows, dense ones are zeros. An optimizer
            with momentum or weight decay should not step them.
    """

    __slots__ = ("_members", "num_gradients", "step", "untouched", "workers")

    def __init__(
        self,
        members: dict[str, Any],
        num_gradients: int,
        step: int,
        workers: tuple[int | str, ...],
        untouched: frozenset[str] = frozenset(),
    ) -> None:
        self._members = members
        self.num_gradients = num_gradients
        self.step = step
        self.workers = workers
        self.untouched = untouched

    def __getitem__(self, member: str) -> Any:
        return self._members[member]

    def __iter__(self) -> Iterator[str]:
        return iter(self._members)

    def __len__(self) -> int:
        return len(self._members)

    def norm(self) -> float:
        """Return the global norm: the Euclidean norm of the values of all members together.

        It is computed in the same way as `SparseGradient.norm`.

        Example:
            >>> import gradquorum as gq
            >>> group = gq.AccumulatorGroup(
            ...     {"emb": gq.SparseSpec("float32", (10, 1)), "bias": gq.DenseSpec("float32", (2,))}
            ... )
            >>> _ = group.apply({"emb": ([7], [[3.0]]), "bias": [0.0, 4.0]})
            >>> gradients = group.take(1)
            >>> gradients.norm()
            5.0
            >>> clipped = gradients.clip_by_norm(1.0)
            >>> clipped["emb"].values, clipped["bias"]
            (array([[0.6]], dtype=float32), array([0. , 0.8], dtype=float32))

        Source:
            `tf.linalg.global_norm`.
        """
        return float(self._norm())

    def is_finite(self) -> bool:
        """Return whether all values of all members are finite."""
        return all(norms.is_finite(values) for values in self._values())

    def clip_by_norm(self, max_norm: float) -> GroupGradient:
        """Return the gradients scaled down by one factor, so that their global norm is at most `max_norm`.

        If any value of any member is not finite, all values of the result are NaN.

        Args:
            max_norm: 0 or more; infinity never clips.

        Returns:
            New gradients with their own arrays; the original ones are unchanged.

        Raises:
            InvalidArgumentError: `max_norm` is negative or NaN.
            InvalidDTypeError: `max_norm` is not a number, or the values of a member are integers.

        Source:
            `tf.clip_by_global_norm`.
        """
        bound = norms.check_max_norm(max_norm, *(values.dtype for values in self._values()))
        factor = self._norm().factor(bound)
        members = {
            name: member._with_values(norms.scale(member.values, factor))
            if isinstance(member, SparseGradient)
            else norms.scale(member, factor)
            for name, member in self._members.items()
        }
        return GroupGradient(members, self.num_gradients, self.step, self.workers, self.untouched)

    def _norm(self) -> norms.Norm:
        return norms.Norm.of(norms.norm_of(values) for values in self._values())

    def _values(self) -> list[Any]:
        """Return the values of each member."""
        return [member.values if isinstance(member, SparseGradient) else member for member in self._members.values()]

    def __reduce__(self) -> tuple[object, ...]:
        return GroupGradient, (self._members, self.num_gradients, self.step, self.workers, self.untouched)

    def __repr__(self) -> str:
        return f"GroupGradient({list(self._members)}; num_gradients={self.num_gradients}, step={self.step})"
