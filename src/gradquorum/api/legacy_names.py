"""Import paths that stay valid when code moves, for programs and for pickles."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterable
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

MOVED = {
    "accumulator_base": ["api.accumulators"],
    "accumulators": ["api.accumulators"],
    "arrivals": ["core.rounds.arrivals"],
    "engine": ["core.engine.records", "core.engine"],
    "errors": ["core.errors"],
    "groups": ["api.groups"],
    "handle": ["api.base"],
    "indexed_slices": ["core.values.gradients"],
    "processes": ["api.base", "api.connect"],
    "receipts": ["core.values.receipts"],
    "server": ["api.server"],
    "specs": ["core.inputs.specs"],
    "staleness": ["core.inputs.staleness"],
    "targets.ray.where": ["targets.ray.options"],
    "torch.arguments": ["torch.tensors", "torch.micro_batches.arguments"],
    "torch.dense_weight": ["torch.weights.dense"],
    "torch.embeddings": ["torch.nn.embeddings"],
    "torch.fused": ["torch.steps.arrays"],
    "torch.fused_bags": ["torch.nn.fuse"],
    "torch.handed_out": ["torch.micro_batches.handed_out"],
    "torch.keyed": ["torch.nn.keyed"],
    "torch.keyed_gradient": ["torch.weights.gradients"],
    "torch.keyed_weight": ["torch.weights.keyed"],
    "torch.loss_scale": ["torch.micro_batches.loss_scale"],
    "torch.member_weight": ["torch.weights.base"],
    "torch.module_table": ["torch.weights.module_table"],
    "torch.optim._steps": ["torch.steps.arrays"],
    "torch.parameters": ["torch.replicas.parameters"],
    "torch.pool.job": ["torch.pool.worker"],
    "torch.pool.memory": ["torch.pool.local.memory"],
    "torch.pool.on_ray": ["torch.pool.ray.placement"],
    "torch.pool.one_machine": ["torch.pool.local.placement"],
    "torch.pool.sharded_tables": ["torch.pool.ray.tables"],
    "torch.pool.sharded_weight": ["torch.weights.sharded"],
    "torch.pool.table_optimizers": ["torch.pool.ray.optimizers"],
    "torch.pool.table_round": ["torch.pool.ray.round"],
    "torch.pool.tensors": ["torch.pool.pickling"],
    "torch.pool.work": ["torch.pool.chief"],
    "torch.stand_ins": ["torch.replicas.copying"],
    "torch.table_weight": ["torch.weights.table"],
    "workers": ["api.workers"],
}
"""The released modules that programs or pickles may name, and the modules that have their names now."""

_PREFIX = "gradquorum."


class _AliasImporter:
    """Finder and loader of the modules in `MOVED`. Each is a new module with the names of its successors."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name.startswith(_PREFIX) and name.removeprefix(_PREFIX) in MOVED:
            return ModuleSpec(name, self)  # type: ignore[arg-type] # importlib.abc would slow the import down
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        for successor in MOVED[module.__name__.removeprefix(_PREFIX)]:
            names = vars(importlib.import_module(_PREFIX + successor))
            vars(module).update({name: value for name, value in names.items() if not name.startswith("__")})


def install_aliases() -> None:
    """Make the old modules importable. Ours comes first: an upgrade in place may have left their files behind."""
    sys.meta_path.insert(0, _AliasImporter())


def set_public_module(package: str, things: Iterable[Any]) -> None:
    """Let functions name the package that exports them, so that their pickles load wherever they move.

    Classes keep their own module: `inspect.getsource`, and with it IPython and TorchScript, looks for them in its file.
    Only for packages above the defining module: pickling by name needs the package to be loaded.
    """
    for thing in things:
        if callable(thing) and not isinstance(thing, type):
            thing.__module__ = package
