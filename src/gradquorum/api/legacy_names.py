"""Aliases that keep old import paths working, in programs and in pickles, after code has moved."""

from __future__ import annotations

import importlib
import sys
from collections.abc import Iterable
from importlib.machinery import ModuleSpec
from types import ModuleType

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
    "torch.pool.sharded_weight": ["torch.weights.ray"],
    "torch.pool.table_optimizers": ["torch.pool.ray.optimizers", "torch.steps.kinds"],
    "torch.pool.table_round": ["torch.pool.ray.round"],
    "torch.pool.tensors": ["torch.pool.pickling"],
    "torch.pool.work": ["torch.pool.chief"],
    "torch.stand_ins": ["torch.replicas.copying"],
    "torch.table_weight": ["torch.weights.table"],
    "workers": ["api.workers"],
}
"""A mapping from each module path of an earlier release to the modules that now define its names."""

_PREFIX = "gradquorum."


class _AliasImporter:
    """The finder and loader for the modules in `MOVED`. It builds each old module from the names in the new ones."""

    def find_spec(self, name: str, path: object = None, target: object = None) -> ModuleSpec | None:
        if name.startswith(_PREFIX) and name.removeprefix(_PREFIX) in MOVED:
            return ModuleSpec(name, self)  # type: ignore[arg-type] # Importing importlib.abc is too slow.
        return None

    def create_module(self, spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        for successor in MOVED[module.__name__.removeprefix(_PREFIX)]:
            names = vars(importlib.import_module(_PREFIX + successor))
            vars(module).update({name: value for name, value in names.items() if not name.startswith("__")})


def install_aliases() -> None:
    """Make the old modules importable."""
    # Our finder must come before Python's, because an upgrade may have left the old modules' files on disk.
    sys.meta_path.insert(0, _AliasImporter())


def set_public_module(package: str, things: Iterable[object]) -> None:
    """Set each function's `__module__` to the package that exports the function.

    A pickle refers to a function by its `__module__`. If that is the package, the pickle still loads after the function
    moves to another file. `package` must be a parent of the defining module. It is then always imported before the
    function, which pickling requires.

    Classes are left alone, because `inspect.getsource` (which IPython and TorchScript use) finds a class by its module.
    """
    for thing in things:
        if callable(thing) and not isinstance(thing, type):
            thing.__module__ = package
