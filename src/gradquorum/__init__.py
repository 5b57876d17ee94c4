"""Train with sparse gradients: an accumulator for many workers, and faster PyTorch training.

The accumulator gathers gradients that workers offer as ids and rows. It drops the stale ones, and returns the mean as
soon as enough have arrived. Start with `SparseConditionalAccumulator`.

Faster PyTorch training steps only those rows of an embedding table that a batch touches. Put ``gradquorum run`` before
your command, or start with `gradquorum.torch`.

Importing this package imports no framework.
"""

from typing import TYPE_CHECKING

from gradquorum._version import __version__
from gradquorum.api import lazy_names as _lazy_names
from gradquorum.api import legacy_names as _legacy_names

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
"""The public modules, with the package that each needs."""
_HOMES = {
    "AccumulatorGroup": ".api.groups",
    "ApplyReceipt": ".core.values.receipts",
    "ApplyStatus": ".core.values.receipts",
    "CancelledError": ".core.errors",
    "CheckpointError": ".core.errors",
    "ClosedError": ".core.errors",
    "ConditionalAccumulator": ".api.accumulators",
    "ConditionalAccumulatorBase": ".api.accumulators",
    "DeadlineExceededError": ".core.errors",
    "Defer": ".core.inputs.staleness",
    "DenseSpec": ".core.inputs.specs",
    "GradQuorumError": ".core.errors",
    "GroupGradient": ".core.values.gradients",
    "IndexedSlices": ".core.values.gradients",
    "InvalidArgumentError": ".core.errors",
    "InvalidDTypeError": ".core.errors",
    "Parameters": ".api.parameters",
    "ResourceExhaustedError": ".core.errors",
    "Server": ".api.server",
    "SparseConditionalAccumulator": ".api.accumulators",
    "SparseGradient": ".core.values.gradients",
    "SparseSpec": ".core.inputs.specs",
    "StaleGradientWarning": ".core.errors",
    "SyncReplicas": ".training",
    "UnavailableError": ".core.errors",
    "UnsupportedSystemError": ".core.errors",
    "Weighted": ".core.inputs.staleness",
    "Window": ".core.inputs.staleness",
    "WorkerPool": ".pool.group_pool",
    "attach": ".api.connect",
    "connect": ".api.connect",
    "engine_name": ".core.engine",
    "load_tables": ".api.saved_tables",
    "shared_table": ".tables",
    "string_ids": ".api.strings",
}
"""The module of each public name. It is loaded when the name is first used."""

if TYPE_CHECKING:
    from gradquorum import init as init
    from gradquorum import jax as jax
    from gradquorum import metrics as metrics
    from gradquorum import optim as optim
    from gradquorum import ray as ray
    from gradquorum import tensorflow as tensorflow
    from gradquorum import torch as torch
    from gradquorum import typing as typing
    from gradquorum.api.accumulators import (
        ConditionalAccumulator,
        ConditionalAccumulatorBase,
        SparseConditionalAccumulator,
    )
    from gradquorum.api.connect import attach, connect
    from gradquorum.api.groups import AccumulatorGroup
    from gradquorum.api.parameters import Parameters
    from gradquorum.api.saved_tables import load_tables
    from gradquorum.api.server import Server
    from gradquorum.api.strings import string_ids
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
        UnsupportedSystemError,
    )
    from gradquorum.core.inputs.specs import DenseSpec, SparseSpec
    from gradquorum.core.inputs.staleness import Defer, Weighted, Window
    from gradquorum.core.values.gradients import GroupGradient, IndexedSlices, SparseGradient
    from gradquorum.core.values.receipts import ApplyReceipt, ApplyStatus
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
    "UnsupportedSystemError",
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
_lazy_names.offer_modules(
    __name__, ["api", "core", "core.host", "core.inputs", "core.rounds", "core.system", "core.values", "targets"]
)


def __dir__() -> list[str]:
    """List the public names; modules only if what they need is installed, as `help` looks at all of them."""
    import importlib.util

    return sorted([*__all__, *[name for name, package in _MODULES.items() if importlib.util.find_spec(package)]])


if not TYPE_CHECKING:  # else every misspelt name would be an Any

    def __getattr__(name: str) -> object:
        """Load a name when it is first used: `gradquorum run` must start without NumPy."""
        return _lazy_names.resolve(__name__, _HOMES, name)
