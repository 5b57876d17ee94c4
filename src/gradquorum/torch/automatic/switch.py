"""`enable` and `disable`, which patch and restore the `step` of PyTorch's optimizers.

If an optimizer has a large 2-D parameter, the patched `step` calls `Takeover`.
"""

from __future__ import annotations

import functools
import inspect
import logging
import sys
import weakref
from collections.abc import Callable
from contextlib import AbstractContextManager, ExitStack
from typing import TYPE_CHECKING, Any

import torch
from torch.nn.modules.module import register_module_parameter_registration_hook
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.adagrad import Adagrad
from torch.optim.adam import Adam
from torch.optim.sgd import SGD
from torch.optim.sparse_adam import SparseAdam

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.system.heap import live_instances
from gradquorum.core.system.imports import when_imported
from gradquorum.core.system.locks import new_rlock
from gradquorum.torch import _compat
from gradquorum.torch.automatic.closing import report_at_exit
from gradquorum.torch.automatic.matrices import Matrices
from gradquorum.torch.patches import SWAP_TENSORS, TO_DLPACK, Function, Patches
from gradquorum.torch.report import ledger
from gradquorum.torch.weights.addresses import watch_parameters
from gradquorum.torch.weights.sparsified.cuda_graphs import watch_cuda_graphs
from gradquorum.torch.weights.state_dicts import save_and_track, track

if TYPE_CHECKING:
    from gradquorum.torch.automatic.takeover import Takeover
    from gradquorum.torch.steps.stepper import AbstractStepper

LARGE = 1 << 15
"""The minimum number of elements in a large table. An optimizer with no large table runs PyTorch's code."""
_ONLY_REPORTED = "ASGD", "Adadelta", "Adafactor", "Adamax", "NAdam", "RAdam", "RMSprop", "Rprop"
"""The optimizers that we do not speed up. We patch their `step` only to list their tables in the report."""

_logger = logging.getLogger("gradquorum")


class _Switch:
    """Patches PyTorch's `step` methods. The patches are inside PyTorch's decorators, so step hooks still run once."""

    def __init__(self) -> None:
        self.defers: bool | None = None
        """The `defer` argument of `enable`, or None while disabled."""
        self._patches = Patches()
        self._takeover: Takeover | None = None
        self._matrices: weakref.WeakKeyDictionary[Optimizer, Matrices] = weakref.WeakKeyDictionary()
        self._loading = new_rlock()
        self._awaits_compiler = False
        self._num_steps = 0
        self._embeddings = weakref.WeakValueDictionary[int, torch.nn.Module]()
        """The embeddings that were built while enabled, by `id`."""

    def set(self, defers: bool | None) -> None:
        """Enable with the given `defer` argument, or disable if it is None."""
        if defers is self.defers:
            return
        self._patches.close()
        self._takeover = None
        self._matrices.clear()
        self._num_steps = 0
        self.defers = defers
        ledger.failure = None
        ledger.is_enabled = defers is not None
        if defers is None:
            return
        # `to_dlpack` and `swap_tensors` need wrappers to handle sparsified tables. Install the wrappers now, before the
        # program stores references to the originals. Until a table is sparsified, the wrappers just call the originals.
        self._patches.rebind(TO_DLPACK, SWAP_TENSORS)
        self._patches.enter_context(register_module_parameter_registration_hook(self._note_embedding))
        watch_cuda_graphs(self._patches)
        self._watch_compiler()
        # A table is a plain parameter before its first step and after an evaluation, which is when programs save it.
        if _compat.SAVE_METHOD in vars(torch.nn.Module):
            self._patches.wrap(torch.nn.Module, _compat.SAVE_METHOD, functools.partial(save_and_track, track, LARGE))
        if defers:
            watch_parameters(self._patches, LARGE)
        for kind in Adam, Adagrad, SGD, SparseAdam:  # AdamW inherits Adam's step.
            if not self._wrap_step(kind):
                _logger.warning("torch.optim.%s is not sped up, because its step has been replaced", kind.__name__)
        for name in _ONLY_REPORTED:
            self._wrap_step(getattr(torch.optim, name))
        methods = {"__init__": "init", "__setstate__": "setstate", _compat.SYNC_FINAL_MODEL: "sync_final_model"}
        for name, ours in methods.items():
            if name in vars(DistributedDataParallel):
                self._patches.wrap(DistributedDataParallel, name, functools.partial(self._call_ddp, ours))

    def _note_embedding(self, module: torch.nn.Module, *_: object) -> None:
        if isinstance(module, (torch.nn.Embedding, torch.nn.EmbeddingBag)):
            self._embeddings[id(module)] = module

    def _watch_compiler(self, _module: object = None) -> None:
        """Patch Dynamo before its first graph. Importing it now would cost every program a second or more."""
        if _compat.DYNAMO in sys.modules and self.defers is not None:
            from gradquorum.torch.weights.sparsified.compiling import watch_compiler

            watch_compiler(self._patches)
        elif not self._awaits_compiler:
            self._awaits_compiler = True
            when_imported({_compat.DYNAMO: self._watch_compiler})

    def _call_ddp(
        self, method: str, original: Function, ddp: DistributedDataParallel, /, *args: Any, **kwargs: Any
    ) -> object:
        module = _model_of(ddp, *args, **kwargs)
        if module is None or not any(map(_may_be_table, module.parameters())) or not (takeover := self._load()):
            return original(ddp, *args, **kwargs)
        from gradquorum.torch.automatic import distributed

        return distributed.call(method, takeover.adopted, module, original, ddp, *args, **kwargs)

    def _wrap_step(self, kind: type[Optimizer]) -> bool:
        """Patch the `step` of an optimizer class. Return False if other code has already replaced it."""
        original = inspect.unwrap(kind.step)
        is_pytorchs = original.__module__.startswith("torch.optim.")
        return is_pytorchs and self._patches.wrap_inside(kind.step, functools.partial(self._step, kind))

    def _step(
        self,
        kind: type[Optimizer],
        original: Function,
        optimizer: Optimizer,
        closure: Callable[[], object] | None = None,
    ) -> object:
        # Only our own optimizers have `_stepper_class`. They reach this patch when they fall back to PyTorch's step.
        if torch.compiler.is_compiling() or hasattr(type(optimizer), "_stepper_class"):
            return original(optimizer, closure)
        if (matrices := self._find_matrices(optimizer)) and (takeover := self._load()):
            return takeover.step(kind, original, optimizer, closure, matrices)
        return original(optimizer, closure)

    def find_tables(self, stepper: AbstractStepper) -> None:
        """If `enable` is active, sparsify the tables of `stepper.optimizer`, which is one of our own optimizers."""
        if (
            self.defers is not None
            and (matrices := self._find_matrices(stepper.optimizer))
            and (takeover := self._load())
        ):
            takeover.prepare_tables(stepper, matrices)

    def _find_matrices(self, optimizer: Optimizer) -> Matrices | None:
        ledger.note_step()
        self._num_steps += 1
        if self._num_steps == 2 and not ledger.counts:  # The first step has met no table.
            _report_frozen_table(list(self._embeddings.values()))
        if type(optimizer).__hash__ is None or "param_groups" not in vars(optimizer):
            return None
        matrices = self._matrices.get(optimizer) or self._matrices.setdefault(optimizer, Matrices())
        return matrices if matrices.may_speed_up(optimizer, LARGE) else None

    def _load(self) -> Takeover | None:
        """Import and create `Takeover` on first use. If that fails, warn, disable, and return None."""
        if self._takeover is None:
            try:
                from gradquorum.torch.automatic.takeover import Takeover

                with self._loading:  # Several threads may take their first step at the same time.
                    self._takeover = self._takeover or Takeover(self._patches, LARGE, defers=bool(self.defers))
            except Exception as error:
                _logger.warning("gradquorum could not be enabled, so the program runs without it: %s", error)
                self.set(None)
                ledger.failure = str(error)
        return self._takeover


def _report_frozen_table(embeddings: list[torch.nn.Module]) -> None:
    """Name the largest frozen table in the report. No optimizer need hold it, and at exit its model may be gone."""
    members = [one for module in embeddings for _, one in _compat.own_members(module)]
    weights = [one for one in members if isinstance(one, torch.Tensor) and not one.is_meta]
    if frozen := [one for one in weights if not one.requires_grad and one.numel() >= LARGE]:
        from gradquorum.torch.automatic.finding import owners_in, path_of

        path = path_of(max(frozen, key=torch.numel), owners_in(live_instances(torch.nn.Module)))
        ledger.why_no_table = f"{path} is frozen"


def _model_of(ddp: torch.nn.Module, /, module: object = None, *_: object, **__: object) -> torch.nn.Module | None:
    """Return the model that DDP wraps, given the arguments of DDP's constructor, `__setstate__` or another method."""
    if not isinstance(module, torch.nn.Module):
        attributes = module if isinstance(module, dict) else vars(ddp)
        module = attributes.get(_compat.CHILDREN, {}).get("module")
    return module if isinstance(module, torch.nn.Module) else None


def _may_be_table(parameter: torch.Tensor) -> bool:
    if torch.nn.parameter.is_lazy(parameter) or parameter.ndim != 2:
        return False
    # A table that was sparsified on a GPU must be released before DDP's reducer hooks it.
    return parameter.is_cpu or hasattr(parameter, "deferred")


_switch = _Switch()
find_tables_if_enabled = _switch.find_tables


def enable(*, defer: bool = True, quiet: bool = False) -> AbstractContextManager[object]:
    """Speed up PyTorch's optimizers in this process, so that a step costs time only for the touched table rows.

    This applies to `Adam`, `AdamW`, `Adagrad`, `SGD` and `SparseAdam` of `torch.optim`, including existing instances
    and those that libraries create. Large embedding tables are detected at their first step. Results are the same up to
    rounding. If no table of an optimizer is large enough to gain, its results are bitwise identical. That is the case
    below 32,768 elements on the CPU.

    A `DistributedDataParallel` that is created after this call sends only the touched rows. `explain` reports what was
    sped up. Calling `enable` again is harmless.

    In rare cases, a program behaves differently under `enable` or ``gradquorum run``:

    * While a table is being trained, its weight and its gradient are tensor subclasses, so `type(weight)` changes.
      So does the type of its tensor in a `state_dict` that you keep during training.
    * `enable` notices ``weight.data_ptr()``, and then keeps that table up to date. If you take the address of a
      view or a storage instead, keep that object while you use the address. One from before `enable` can show
      out-of-date rows.
    * `enable` patches `to_dlpack` in the globals of every module, which covers imports. If you stored that function
      elsewhere before calling `enable`, it can export out-of-date rows.
    * An export, TorchScript or `disable` can raise while another thread uses a table. A second thread can also
      get an error when it starts to train a table that is already sped up.
    * Compiled code is compiled again after a table's first step. So warm up for two steps before you set the stance
      ``"fail_on_recompile"``. Dynamo's ``recompile_limit`` counts double.
    * A strict export needs to turn a table back into a plain parameter. That fails while a profiler, or a hook
      on the table's `AccumulateGrad` node, holds a reference to the table.
    * If you call `disable` between the forward and the backward pass, `autograd.grad` and ``backward(inputs=...)`` do
      not compute the table's gradient.

    Args:
        defer: whether updates of untouched rows may be deferred. Pass False if code reads a table's memory directly,
            bypassing PyTorch.
        quiet: whether to omit the report at process exit.

    Returns:
        A context manager that restores the previous state on exit. Using it is optional.

    Raises:
        InvalidArgumentError: an argument is invalid. Nothing has changed.

    Example:
        >>> import torch, gradquorum.torch
        >>> table = torch.nn.Embedding(100_000, 8)
        >>> optimizer = torch.optim.Adam(table.parameters())
        >>> with gradquorum.torch.enable(quiet=True):
        ...     table(torch.tensor([7, 1])).sum().backward()
        ...     optimizer.step()
    """
    for name, value in ("defer", defer), ("quiet", quiet):
        if not isinstance(value, bool):
            raise InvalidArgumentError(f"{name}: expected True or False, got {value!r}")
    block = ExitStack()
    block.callback(_switch.set, _switch.defers)
    _switch.set(defer)
    if not quiet:
        report_at_exit()
    return block


def disable() -> None:
    """Undo `enable`: unpatch PyTorch, and turn the sped-up tables back into plain, up-to-date parameters.

    Existing optimizers keep working, and an explicit `sparsify` call stays in effect. Calling `disable` again is
    harmless.
    """
    _switch.set(None)
