"""The reducer of a dense member whose values must not be averaged, such as a buffer of ids."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from numpy.typing import NDArray

from gradquorum.core.engine.interface import AbstractDenseReducer, Block, T
from gradquorum.core.engine.records import DenseParts


class LastReducer(AbstractDenseReducer):
    """Returns the value of the last gradient that has one, regardless of weights. `summing` stores the values."""

    def __init__(self, summing: AbstractDenseReducer) -> None:
        self._summing = summing

    def resolve(self, result: T) -> T:
        return self._summing.resolve(result)

    def block(
        self, value: NDArray[Any] | None, *, weight: float = 1.0, zero_copy: bool = False, check_finite: bool = False
    ) -> Block:
        return self._summing.block(value, zero_copy=zero_copy, check_finite=check_finite)

    def merge(self, blocks: Sequence[Block], shape: tuple[int, ...], num_gradients: int) -> NDArray[Any]:
        return self._summing.merge(_last(blocks), shape, num_gradients)

    def compact(self, blocks: Sequence[Block]) -> Block:
        return self._summing.compact(_last(blocks))

    def distinct_bytes(self, blocks: Sequence[Block]) -> int:
        return self._summing.distinct_bytes(blocks)

    def export_block(self, block: Block) -> DenseParts:
        return self._summing.export_block(block)

    def import_block(self, parts: DenseParts, num_gradients: int) -> Block:
        if parts.total is not None and parts.num_carriers > 1:  # The member was averaged when this was saved.
            parts = parts._replace(total=parts.total / parts.num_carriers, weight=1.0, num_carriers=1)
        return self._summing.import_block(parts, num_gradients)


def _last(blocks: Sequence[Block]) -> Sequence[Block]:
    """Return only the last block that has a value, or all blocks if none has."""
    return [block for block in blocks if block.num_bytes][-1:] or blocks
