"""Computes a step of a `WorkerPool` in the chief, one batch after another, on the user's own model and objects."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Generator, Iterable, Iterator, Mapping, Sequence

import torch
from torch import Tensor

from gradquorum.pool.generators import seeding
from gradquorum.pool.mirror.reach import Reach
from gradquorum.pool.pickling import PicklingRules
from gradquorum.pool.worker import Task
from gradquorum.torch import _compat
from gradquorum.torch.workers.pool.anatomy import TorchAnatomy
from gradquorum.torch.workers.pool.loss import Loss
from gradquorum.torch.workers.pool.pickling import as_variable, by_value, cloned
from gradquorum.torch.workers.pool.placement import AbstractLink
from gradquorum.torch.workers.pool.worker import BatchResult, Model, autocast_dtype


class SerialJob:
    """The chief's counterpart of a worker's `Job`. It seeds each batch and sums the gradients in the same way."""

    def __init__(self, model: Model, loss_of: Callable[..., object], link: AbstractLink) -> None:
        self._model = model
        self._link = link
        reach = Reach(TorchAnatomy(PicklingRules(model.known(), as_variable)), [loss_of], model.modules.values())
        self._generators = reach.generators()
        self._loss = Loss(loss_of, model.root, model.parameters, reach.leaves)

    def run(self, tasks: Sequence[Task], batches: Sequence[object]) -> Generator[BatchResult]:
        """Yield each batch's result. The last one holds the sum of the gradients that the link has not taken."""
        sums: dict[str, Tensor] = {}
        with torch.inference_mode(False), _set_aside(self._model.parameters.values()), self._link.together(batches):
            for task, batch in zip(tasks, batches, strict=True):
                is_last = task is tasks[-1]
                with seeding(task.seed, self._generators):
                    loss, output = self._loss.forward(batch, task.weight, autocast_dtype())
                    retain_graph = not is_last and self._caches_a_graph()
                    gradients = self._loss.backward(loss, task.weight, retain_graph=retain_graph)
                # Dense gradients add up in place, so that their memory does not grow with the number of batches.
                dense = [name for name, one in gradients.items() if type(one) is Tensor and one.layout is torch.strided]
                add_gradients(sums, {name: gradients.pop(name) for name in dense})
                report = self._link.submit(gradients, task)
                add_gradients(sums, gradients)
                output = cloned(output, "the output of loss_of", by_value)
                yield BatchResult({}, loss.item(), output, sums if is_last else {}, report)

    def _caches_a_graph(self) -> bool:
        """Return whether the model holds a tensor with a graph. The step's next batch may use that graph again."""
        values = [value for module in self._model.modules.values() for value in vars(module).values()]
        has_tensors = any(issubclass(kind, Tensor) for kind in set(map(type, values)))
        return has_tensors and any(isinstance(one, Tensor) and one.grad_fn is not None for one in values)


def add_gradients(sums: dict[str, Tensor], gradients: Mapping[str, Tensor]) -> None:
    """Add gradients to their sums. As in autograd, a sum is sparse only if all its terms are sparse."""
    for name, gradient in gradients.items():
        if name not in sums:
            sums[name] = gradient
        elif sums[name].is_sparse:
            sums[name] = gradient + sums[name]
        else:
            sums[name].add_(gradient)


@contextlib.contextmanager
def _set_aside(parameters: Collection[Tensor]) -> Iterator[None]:
    """Clear the gradients unless the step fails. Suspend the hooks, which must see only the step's whole gradient."""
    gradients = [one.grad for one in parameters]
    hooks = [(some, some.copy()) for one in parameters for some in _compat.gradient_hooks(one) if some]
    try:
        _assign(parameters, [None] * len(parameters))
        for some, _ in hooks:
            some.clear()
        yield
    except BaseException:
        _assign(parameters, gradients)
        raise
    finally:
        for some, saved in hooks:
            some.update(saved)


def _assign(parameters: Iterable[Tensor], gradients: Iterable[Tensor | None]) -> None:
    for parameter, gradient in zip(parameters, gradients, strict=True):
        parameter.grad = gradient
