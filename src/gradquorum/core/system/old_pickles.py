"""The paths of moved modules that stored pickles name. Programs must not import them."""

from __future__ import annotations

import importlib
import sys
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED = {
    "accumulator_base": ["api.accumulators"],
    "accumulators": ["api.accumulators"],
    "arrivals": ["core.rounds.arrivals"],
    "errors": ["core.errors"],
    "groups": ["api.groups"],
    "indexed_slices": ["core.values.gradients"],
    "processes": ["api.reattaching", "api.connect"],
    "receipts": ["core.values.receipts"],
    "server": ["api.server"],
    "specs": ["core.inputs.specs"],
    "staleness": ["core.inputs.staleness"],
    "targets.ray.where": ["targets.ray.options"],
    "torch.assignment": ["torch.workers.assignment"],
    "torch.fused_bags": ["torch.nn.fuse"],
    "torch.gradients": ["torch.workers.gradients"],
    "torch.keyed_gradient": ["torch.weights.gradients"],
    "torch.keyed_weight": ["torch.weights.keyed.weight"],
    "torch.micro_batches": ["torch.workers.micro_batches.accumulator"],
    "torch.micro_batches.accumulator": ["torch.workers.micro_batches.accumulator"],
    "torch.module_table": ["torch.weights.keyed.module_table"],
    "torch.modules": ["torch.workers.specs"],
    "torch.nn.embeddings": ["torch.workers.replicas.embeddings"],
    "torch.pool": [],
    "torch.pool.chief": ["torch.workers.pool.chief"],
    "torch.pool.pool": ["torch.workers.pool.pool"],
    "torch.weights.module_table": ["torch.weights.keyed.module_table"],
    "training.worker": ["typing"],
    "workers": ["api.workers"],
}
"""A mapping from each old path to the modules that now define its names."""

_PREFIX = "gradquorum."


class _AliasImporter:
    """The finder and loader for the modules in `MOVED`. It builds each old module from the names in the new ones."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name.startswith(_PREFIX) and name.removeprefix(_PREFIX) in MOVED:
            return ModuleSpec(name, self, is_package=True)  # type: ignore[arg-type] # importlib.abc loads slowly.
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        for successor in MOVED[module.__name__.removeprefix(_PREFIX)]:
            names = vars(importlib.import_module(_PREFIX + successor))
            vars(module).update({name: value for name, value in names.items() if not name.startswith("__")})


def install_aliases() -> None:
    """Let `pickle` import the old paths."""
    # Our finder must come before Python's, because an upgrade may have left the old modules' files on disk.
    sys.meta_path.insert(0, _AliasImporter())
