"""The interface of all that gradients are applied to."""

from __future__ import annotations

from abc import abstractmethod
from typing import Any

from gradquorum.core.inputs.specs import DenseSpec, RoundSpec, SparseSpec
from gradquorum.core.values.receipts import ApplyReceipt


class AbstractReceiver:
    """An accumulator, a group or a worker. Not an `ABC`, whose `isinstance` would slow the adapters down."""

    _spec: RoundSpec
    _member: SparseSpec | DenseSpec | None = None
    """The only member of an accumulator, which has `apply_grad` then, as its workers do."""

    @abstractmethod
    def _receive(self, gradient: Any, /, **options: Any) -> ApplyReceipt:
        """Pass a gradient that is one object to the public method that takes it."""
