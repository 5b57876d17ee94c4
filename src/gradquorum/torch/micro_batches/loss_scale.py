"""The loss scale of the gradients that a `MicroBatchAccumulator` holds."""

from __future__ import annotations

from typing import Any

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat


class LossScale:
    """Reads a `GradScaler`, and never changes it. Without an enabled one the scale is 1.

    Attributes:
        enabled: whether gradients are scaled.
        held: the scale of the held gradients, which is that of the first of them.
    """

    def __init__(self, scaler: Any) -> None:
        methods = (getattr(scaler, name, None) for name in ("get_scale", "is_enabled"))
        if scaler is not None and (isinstance(scaler, type) or not all(map(callable, methods))):
            raise InvalidArgumentError(f"scaler: expected a torch.amp.GradScaler or None, got {scaler!r}")
        self._scaler: Any = scaler
        self.enabled = scaler is not None and bool(scaler.is_enabled())
        self.held = 1.0

    def current(self) -> float:
        """Return the scaler's scale. One that has underflowed to 0 counts as 1, so that it can be divided by."""
        return (float(self._scaler.get_scale()) or 1.0) if self.enabled else 1.0

    def begin(self) -> None:
        """Adopt the current scale for the first micro-batch of a step.

        Raises:
            InvalidArgumentError: the loop unscales each micro-batch, so the scaler would miss all overflows but the
                last one's.
        """
        if _compat.has_unscaled(self._scaler):
            raise InvalidArgumentError(
                "scaler: expected scaled gradients, but unscale_() has been called; call it only after step() has "
                "returned True, right before scaler.step(), or leave out scaler="
            )
        self.held = self.current()
