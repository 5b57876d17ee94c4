"""Errors for a loss function that uses a trainable tensor other than the model's parameters.

Each worker would get its own copy of such a tensor, and the copy's gradient would be lost.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import itertools
import types
from typing import Any

import torch

from gradquorum.core.errors import InvalidArgumentError


def foreign_tensor(what: str, tensor: Any) -> InvalidArgumentError:
    """Return the user-facing error for a trainable tensor outside the model. `what` says where it was found."""
    return InvalidArgumentError(
        f"{what}: a tensor of shape {list(tensor.shape)} requires grad, but a pool trains only the model's parameters. "
        "Make it part of the model, for example with torch.nn.ModuleDict({'model': model, 'other': other}), "
        "or detach it. For a teacher, call it under torch.no_grad(), or call its requires_grad_(False)"
    )


def name_in(function: Any, tensor: Any) -> str:
    """Return the dotted name through which a function, method or partial refers to a tensor, if it can be found."""
    seen, places = set[int](), [("", function)]
    for name, thing in places:  # The list grows as we iterate, so this is a breadth-first search.
        if thing is tensor:
            return name.lstrip(".")
        if id(thing) not in seen and len(seen) < 10_000:
            seen.add(id(thing))
            places += [(f"{name}.{part}", value) for part, value in _parts(thing)]
    return "a captured variable"


def _parts(thing: Any) -> list[tuple[Any, Any]]:
    """Return the name and value of each object that `thing` refers to directly."""
    if isinstance(thing, torch.nn.Module):
        return [*thing.named_parameters(), *thing.named_children(), *vars(thing).items()]
    if isinstance(thing, types.FunctionType):
        with contextlib.suppress(ValueError):  # `getclosurevars` raises if a closure cell is empty.
            found = inspect.getclosurevars(thing)
            return [*found.nonlocals.items(), *found.globals.items(), *enumerate(thing.__defaults__ or ())]
    if isinstance(thing, types.MethodType):
        return [("self", thing.__self__), (thing.__name__, thing.__func__)]
    if isinstance(thing, functools.partial):
        return [*thing.keywords.items(), *enumerate(thing.args), ("func", thing.func)]
    if isinstance(thing, dict | list | tuple):
        return list(itertools.islice(thing.items() if isinstance(thing, dict) else enumerate(thing), 1000))
    return [] if isinstance(thing, types.ModuleType | type) else list(getattr(thing, "__dict__", {}).items())
