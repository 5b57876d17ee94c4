"""The types of flexible arguments. Those that the core needs too are defined there."""

import os
from typing import TypeAlias

from gradquorum.core.inputs.array_types import (
    DeviceLike,
    DTypeLike,
    GradientLike,
    ShapeLike,
    SparseGradientLike,
    TensorLike,
)
from gradquorum.targets.interface import AbstractServer
from gradquorum.targets.ray.options import Target

__all__ = ["DTypeLike", "DeviceLike", "GradientLike", "ShapeLike", "SparseGradientLike", "TargetLike", "TensorLike"]

TargetLike: TypeAlias = str | os.PathLike[str] | AbstractServer | Target
"""The location of an accumulator: ``"local"``, a `Server` or its address, ``"ray"``, or a `gradquorum.ray.Target`.

``"local"`` means this process. A `Server` shares accumulators between the processes of one machine.
"""
