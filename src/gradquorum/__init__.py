"""Gather sparse gradients from many workers.

Workers offer gradients as (indices, values). Stale ones are dropped; a taker waits until enough have arrived and gets
their mean. Start with `SparseConditionalAccumulator`.
"""

from typing import TYPE_CHECKING, Any

from gradquorum._version import __version__
from gradquorum.api import legacy_names as _legacy_names
from gradquorum.api.accumulators import ConditionalAccumulator, ConditionalAccumulatorBase, SparseConditionalAccumulator
from gradquorum.api.connect import attach, connect
from gradquorum.api.groups import AccumulatorGroup
from gradquorum.core.engine import engine_name
from gradquorum.core.errors import (
    CancelledError,
    CheckpointError,
    ClosedError,
    DeadlineExceededError,
    GradQuorumError,
    InvalidArgumentError,
    InvalidDTypeError,
    ResourceExhaustedError,
    StaleGradientWarning,
    UnavailableError,
)
from gradquorum.core.inputs.specs import DenseSpec, SparseSpec
from gradquorum.core.inputs.staleness import Defer, Weighted, Window
from gradquorum.core.values.gradients import GroupGradient, IndexedSlices, SparseGradient
from gradquorum.core.values.receipts import ApplyReceipt, ApplyStatus

_MODULES = {
    "init": "gradquorum",
    "jax": "jax",
    "metrics": "prometheus_client",
    "optim": "gradquorum",
    "ray": "ray",
    "tensorflow": "tensorflow",
    "torch": "torch",
    "typing": "gradquorum",
}
"""Those that are loaded when they are first named, with the package that each needs."""
_LAZY = {
    "Parameters": ".api.parameters",
    "Server": ".api.server",
    "SyncReplicas": ".training",
    "WorkerPool": ".pool.group_pool",
    "load_tables": ".api.saved_tables",
    "shared_table": ".tables",
    "string_ids": ".api.strings",
}
"""Public names that are loaded in the same way, with their modules."""

if TYPE_CHECKING:
    from gradquorum import init as init
    from gradquorum import jax as jax
    from gradquorum import metrics as metrics
    from gradquorum import optim as optim
    from gradquorum import ray as ray
    from gradquorum import tensorflow as tensorflow
    from gradquorum import torch as torch
    from gradquorum import typing as typing
    from gradquorum.api.parameters import Parameters
    from gradquorum.api.saved_tables import load_tables
    from gradquorum.api.server import Server
    from gradquorum.api.strings import string_ids
    from gradquorum.pool.group_pool import WorkerPool
    from gradquorum.tables.shared import shared_table
    from gradquorum.training import SyncReplicas

__all__ = [
    "AccumulatorGroup",
    "ApplyReceipt",
    "ApplyStatus",
    "CancelledError",
    "CheckpointError",
    "ClosedError",
    "ConditionalAccumulator",
    "ConditionalAccumulatorBase",
    "DeadlineExceededError",
    "Defer",
    "DenseSpec",
    "GradQuorumError",
    "GroupGradient",
    "IndexedSlices",
    "InvalidArgumentError",
    "InvalidDTypeError",
    "Parameters",
    "ResourceExhaustedError",
    "Server",
    "SparseConditionalAccumulator",
    "SparseGradient",
    "SparseSpec",
    "StaleGradientWarning",
    "SyncReplicas",
    "UnavailableError",
    "Weighted",
    "Window",
    "WorkerPool",
    "__version__",
    "attach",
    "connect",
    "engine_name",
    "load_tables",
    "shared_table",
    "string_ids",
]

_legacy_names.install_aliases()
_legacy_names.set_public_module(__name__, map(globals().get, __all__))


def __dir__() -> list[str]:
    """List the public names; modules only if what they need is installed, as `help` looks at all of them."""
    import importlib.util

    return sorted([*__all__, *[name for name, package in _MODULES.items() if importlib.util.find_spec(package)]])


if not TYPE_CHECKING:  # else every misspelt name would be an Any

    def __getattr__(name: str) -> Any:
        """Load what only some programs need when it is first named."""
        import importlib

        if name in _LAZY:
            found = globals()[name] = getattr(importlib.import_module(_LAZY[name], __name__), name)
            _legacy_names.set_public_module(__name__, [found])
            return found
        if name in _MODULES or name in _legacy_names.MOVED or name in ("tables", "training"):
            return importlib.import_module(f"{__name__}.{name}")
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
