"""Trainable tensors outside the model. Each worker would have a copy, and its gradient would be lost."""

from __future__ import annotations

import contextlib
import functools
import inspect
import itertools
import types
from typing import Any

import torch

from gradquorum.core.errors import InvalidArgumentError


class ForeignTensorError(InvalidArgumentError):
    """Stops a `Packer` at such a tensor, its only argument. The catcher knows where it was."""


def foreign_tensor(what: str, tensor: Any) -> InvalidArgumentError:
    """Return the error for the user."""
    kind = "needs a gradient" if tensor.grad_fn is None else "has a graph"
    return InvalidArgumentError(
        f"{what}: expected only the model's parameters to be trained, got a tensor {list(tensor.shape)} that {kind}. "
        "Make it part of the model, for example by torch.nn.ModuleDict({'model': model, 'other': other}), or detach it"
    )


def name_in(function: Any, tensor: Any) -> str:
    """Return the name by which a function, a method or a partial reaches a tensor, as far as that can be found."""
    seen, places = set[int](), [("", function)]
    for name, thing in places:  # the list grows, so the nearest come first
        if thing is tensor:
            return name.lstrip(".")
        if id(thing) not in seen and len(seen) < 10_000:
            seen.add(id(thing))
            places += [(f"{name}.{part}", value) for part, value in _parts(thing)]
    return "what it captures"


def _parts(thing: Any) -> list[tuple[Any, Any]]:
    if isinstance(thing, torch.nn.Module):
        return [*thing.named_parameters(), *thing.named_children(), *vars(thing).items()]
    if isinstance(thing, types.FunctionType):
        with contextlib.suppress(ValueError):  # of an empty cell
            found = inspect.getclosurevars(thing)
            return [*found.nonlocals.items(), *found.globals.items(), *enumerate(thing.__defaults__ or ())]
    if isinstance(thing, types.MethodType):
        return [("self", thing.__self__), (thing.__name__, thing.__func__)]
    if isinstance(thing, functools.partial):
        return [*thing.keywords.items(), *enumerate(thing.args), ("func", thing.func)]
    if isinstance(thing, dict | list | tuple):
        return list(itertools.islice(thing.items() if isinstance(thing, dict) else enumerate(thing), 1000))
    return [] if isinstance(thing, types.ModuleType | type) else list(getattr(thing, "__dict__", {}).items())
