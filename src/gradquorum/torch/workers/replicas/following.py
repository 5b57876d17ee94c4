"""Detects a worker whose model does not follow the chief's updates.

Only gradients travel from a worker to the chief. A worker whose parameters are a private copy, as after a `deepcopy` or
a fork without ``share_memory()``, would compute every gradient from the initial values.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from typing import TypeGuard

import torch

from gradquorum.api.loops import LoopWorker
from gradquorum.api.receiver import current_worker
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.system.mappings import is_in_shared_mapping
from gradquorum.torch import _compat
from gradquorum.torch.tensors import address_of

_NUM_STEPS = 20
"""A worker raises if this many steps have changed none of its private parameters."""


class _Sample:
    """Enough of one parameter to notice a write."""

    def __init__(self, parameter: torch.Tensor, grad: torch.Tensor) -> None:
        self.parameter = weakref.ref(parameter)
        self._marks = _marks_of(parameter)
        # A write through `.data` or NumPy leaves no mark. An update most surely changes the steepest element's row.
        self._row = _steepest_row(grad)
        self._values = _rows_of(parameter)[self._row].clone()

    def is_marked(self) -> bool:
        """Return whether the parameter was freed, given new memory, or written in place."""
        parameter = self.parameter()
        return parameter is None or _marks_of(parameter) != self._marks

    def is_frozen(self, has_chief_here: bool) -> bool:
        """Return whether the parameter has kept its values, in memory that the chief cannot write."""
        parameter = self.parameter()
        if parameter is None or not torch.equal(_rows_of(parameter)[self._row], self._values):
            return False
        if has_chief_here and _compat.num_users(parameter) > 1:  # The chief may not be updating yet.
            return False
        return not is_in_shared_mapping(address_of(parameter))


class _Probe:
    """Watches one worker's parameters during its first steps."""

    def __init__(self, parameters: list[torch.Tensor], step: int) -> None:
        self._step, self._num_steps = step, 0
        self._samples: list[_Sample] = []
        if all(type(one) is torch.nn.Parameter and one.is_cpu and not one.is_shared() for one in parameters):
            self._samples = [_Sample(one, one.grad) for one in parameters if _has_values(one.grad)]

    def check(self, worker: LoopWorker) -> bool:
        """Return whether the probe must go on, or raise if the parameters have been frozen for too long."""
        if not self._samples or any(sample.is_marked() for sample in self._samples):
            return False
        self._num_steps += worker.step != self._step
        self._step = worker.step
        if self._num_steps < _NUM_STEPS:
            return True
        if self._is_frozen(worker):
            raise InvalidArgumentError(
                "grad: expected parameters that follow the chief's updates, but this worker's are not shared, and "
                f"{self._num_steps} steps have changed none of them. For processes, call model.share_memory() before "
                "you start them. For threads, set each parameter's .data to that of the chief's parameter. If they are "
                "meant to stay fixed that long, pass each one's .grad"
            )
        return False

    def _is_frozen(self, worker: LoopWorker) -> bool:
        is_here = worker._has_chief_here()
        if is_here and any(id(sample.parameter()) in worker._tensors_of_chief() for sample in self._samples):
            return False
        return all(sample.is_frozen(is_here) for sample in self._samples)


_probes: weakref.WeakKeyDictionary[LoopWorker, _Probe | None] = weakref.WeakKeyDictionary()
"""By worker, its probe, or None once there is nothing more to check."""


def check_follows_chief(receiver: object, given: Iterable[object]) -> None:
    """Raise if a worker is submitting the gradients of parameters that are private and never change."""
    worker = current_worker(receiver)
    if worker is None:
        return
    try:
        probe = _probes[worker]
    except KeyError:
        probe = _probes[worker] = _Probe([one for one in given if isinstance(one, torch.nn.Parameter)], worker.step)
    if probe is not None and not probe.check(worker):
        _probes[worker] = None


def _marks_of(parameter: torch.Tensor) -> tuple[type, int, int]:
    if type(parameter) is not torch.nn.Parameter:  # It has become one of our tables, whose address we must not read.
        return type(parameter), 0, 0
    return type(parameter), _compat.version_of(parameter), address_of(parameter)


def _has_values(grad: torch.Tensor | None) -> TypeGuard[torch.Tensor]:
    if type(grad) is not torch.Tensor or grad.layout not in (torch.strided, torch.sparse_coo):
        return False
    return bool((grad.coalesce().values() if grad.is_sparse else grad).any())


def _rows_of(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach() if tensor.ndim else tensor.detach()[None]


def _steepest_row(grad: torch.Tensor) -> int:
    """Return the row of a nonzero gradient's largest element."""
    if grad.is_sparse:
        grad = grad.coalesce()
        return int(grad.indices()[0, _steepest_row(grad.values())])
    rows = _rows_of(grad)
    return int(rows.abs().argmax()) // (rows.numel() // len(rows))
