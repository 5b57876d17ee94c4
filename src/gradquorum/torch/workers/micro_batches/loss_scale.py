"""The loss scale of mixed-precision training, for gradients that are accumulated over micro-batches."""

from __future__ import annotations

from typing import Any

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat


class LossScale:
    """Reads the scale of a `GradScaler` without modifying it. Without an enabled scaler, the scale is 1.

    Attributes:
        enabled: whether gradients are scaled.
        held: the scale of the accumulated gradients. It is the scaler's scale at the step's first micro-batch.
    """

    def __init__(self, scaler: Any) -> None:
        methods = (getattr(scaler, name, None) for name in ("get_scale", "is_enabled"))
        if scaler is not None and (isinstance(scaler, type) or not all(map(callable, methods))):
            raise InvalidArgumentError(f"scaler: expected a torch.amp.GradScaler or None, got {scaler!r}")
        self._scaler: Any = scaler
        self.enabled = scaler is not None and bool(scaler.is_enabled())
        self.held = 1.0

    def current(self) -> float:
        """Return the scaler's scale. A scale that has underflowed to 0 counts as 1, to avoid a division by zero."""
        return (float(self._scaler.get_scale()) or 1.0) if self.enabled else 1.0

    def begin(self) -> None:
        """Record the current scale as `held`. Call this at the first micro-batch of a step.

        Raises:
            InvalidArgumentError: the training loop has already called `scaler.unscale_`. The scaler remembers only
                whether its last `unscale_` found an overflow. If the loop unscaled each micro-batch, the scaler would
                miss an overflow in any but the last.
        """
        if _compat.has_unscaled(self._scaler):
            raise InvalidArgumentError(
                "scaler: expected scaled gradients, but unscale_() has been called; call it only after step() has "
                "returned True, right before scaler.step(), or omit scaler="
            )
        self.held = self.current()
