"""Runs the unmodified programs, and saves their results in the current folder.

Usage: python -m tests.torch.automatic.recorder plain|enabled [PATTERN]
"""

import functools
import gc
import logging
import os
import re
import sys
import traceback
import warnings
from pathlib import Path

import torch
from torch.utils._pytree import tree_map_only

import gradquorum.torch as gqt
from gradquorum.torch import patches
from gradquorum.torch.automatic import switch, takeover
from gradquorum.torch.nn import sparsify
from tests.torch.automatic import pytorchs_inputs, random_programs, unedited  # noqa: F401
from tests.torch.fewer_modules import FewerModules


def plain_copy(tensor):
    if hasattr(tensor, "full_tensor"):
        tensor = tensor.full_tensor()
    return tensor.detach().to_dense().clone()


def record_plain(program):
    torch.compiler.reset()
    gc.freeze()  # This speeds up the search for modules among all objects.
    run, seen, error = unedited.Training(), None, None
    with warnings.catch_warnings(record=True, action="always") as caught:
        try:
            seen = tree_map_only(torch.Tensor, plain_copy, (program(run), run.model.state_dict(), torch.rand(1)))
        except Exception:
            error = traceback.format_exc()
    return {"seen": seen, "error": error, "warnings": [re.sub(r"\d+", "", str(one.message)) for one in caught]}


def record_enabled(program):
    switch.LARGE = sparsify.SMALL_TABLE = 256
    takeover._FEW_ROWS = 0
    with gqt.enable(quiet=True):
        result = record_plain(program)
    return result | {"num_quick_steps": sum(table.num_quick_steps for table in gqt.explain(clear=True).tables)}


def functions_of_pytorch():
    modules = [module for name, module in sys.modules.copy().items() if name.partition(".")[0] == "torch"]
    classes = [one for module in modules for one in vars(module).values() if issubclass(type(one), type)]
    return {(id(owner), name): one for owner in modules + classes for name, one in vars(owner).items() if callable(one)}


def changes_to_pytorch(record):
    """Return the names of the PyTorch functions that are patched during training, and of those still patched after."""

    def changed():
        return sorted(key[1] for key, one in functions_of_pytorch().items() if before.get(key, one) is not one)

    unedited.Training().train()  # PyTorch patches itself in its first step.
    before = functions_of_pytorch()
    _, during = record(lambda run: (run.train(), changed()))["seen"][0]
    return during, changed()


def peak_mib():
    return int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1]) / 1024


def growth_of_peak(kind, run):
    """Return the growth of peak memory from training and saving a 40 MiB table, a size that malloc does not cache."""
    Path("/proc/self/clear_refs").write_text("5")
    before = peak_mib()
    model = run.model
    run.model = torch.nn.Embedding.from_pretrained(torch.ones(160 * 1024, 64), freeze=False)
    run.optimizer = kind(run.model.parameters())
    run.train()
    torch.save([run.model.state_dict(), run.optimizer.state_dict()], os.devnull)
    run.model = model
    return peak_mib() - before


def main(side, pattern=""):
    torch.set_num_threads(1)
    torch.set_warn_always(True)  # Otherwise, a program's warnings would depend on the earlier programs.
    gc.disable()  # A collection would hide reference cycles that prevent deferred updates.
    logging.getLogger("gradquorum").addFilter(lambda entry: warnings.warn(entry.getMessage(), stacklevel=1))
    record = {"plain": record_plain, "enabled": record_enabled}[side]
    torch.save(changes_to_pytorch(record), "changes.pt")
    patches.sys = FewerModules()
    for kind in torch.optim.Adam, torch.optim.Adagrad, torch.optim.SGD:
        torch.save(record(functools.partial(growth_of_peak, kind)), f"peak_{kind.__name__}.pt")
    # PyTorch's inputs come last, because importing them locks some of its settings.
    for name in sorted(unedited.PROGRAMS, key=lambda name: "valid_inputs" in name):
        if re.search(pattern, name):
            torch.save(record(unedited.PROGRAMS[name]), f"{name}.pt")


if __name__ == "__main__":
    main(*sys.argv[1:])
