"""Caches which of an optimizer's parameters are matrices on the CPU or a GPU, and so may be embedding tables.

Every optimizer step searches the parameters for tables to speed up. This cache keeps that search cheap.
"""

from __future__ import annotations

import torch
from torch import Tensor
from torch.optim import Optimizer

from gradquorum.torch.report import Streak

Place = tuple[int, int]
"""The index of a parameter's group, and its index in that group."""

_STEPS_VALID = 256
"""The parameters are rescanned after this many steps, to detect changes of size, device or group options."""


class Matrices:
    """The positions of one optimizer's matrices. This object references no parameter, so it keeps none alive.

    Attributes:
        places: the positions, or an empty list if no matrix has at least `min_size` elements. Each rescan creates a new
            list, so callers can detect a rescan with `is`.
        streak: a counter of the steps that are left to PyTorch, for the report at exit, or None. The caller sets this
            attribute if no matrix can be sped up. `may_speed_up` then returns False until the next rescan, or until
            the report is cleared.
    """

    def __init__(self) -> None:
        self.places: list[Place] = []
        self.streak: Streak | None = None
        self._ids: list[list[int]] = []
        self._steps_left = 0

    def may_speed_up(self, optimizer: Optimizer, min_size: int) -> bool:
        """Count a step, and return whether a matrix with at least `min_size` elements might be sped up."""
        ids = [[*map(id, group["params"])] for group in optimizer.param_groups]
        self._steps_left -= 1
        if self._steps_left <= 0 or ids != self._ids:
            self._rescan(optimizer, min_size)
            self._ids = ids
        if self.streak is not None and self.streak.extend():
            return False
        return bool(self.places)

    def _rescan(self, optimizer: Optimizer, min_size: int) -> None:
        matrices: dict[Place, Tensor] = {}
        self._steps_left = _STEPS_VALID
        for number, group in enumerate(optimizer.param_groups):
            for index, parameter in enumerate(group["params"]):
                if torch.nn.parameter.is_lazy(parameter):
                    self._steps_left = 0  # The shape is not known yet, so rescan at the next step.
                elif parameter.ndim == 2 and (parameter.is_cpu or parameter.is_cuda):
                    matrices[number, index] = parameter
        has_large = any(one.numel() >= min_size for one in matrices.values())
        self.places = list(matrices) if has_large else []
        self.streak = None
