"""Detection of a forgotten `zero_grad` between micro-batches.

If the user does not zero `.grad`, the next backward pass adds to the merged gradient, which would then be accumulated a
second time. Parameters are identified by their index, `i`.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

from torch.utils.hooks import unserializable_hook


class HandedOut:
    """Tracks the merged gradients that have been put into `.grad`, until the next micro-batch.

    A backward pass adds to `.grad` in place, so afterward we cannot tell whether `.grad` had been zeroed. Each
    parameter therefore gets a temporary hook that inspects `.grad` just before the addition.
    """

    def __init__(self) -> None:
        self._gradients: dict[int, weakref.ref[Any]] = {}
        self._zeroed: set[int] = set()
        """Indices of the gradients that were zero when a backward pass added to them."""
        self._added_to: set[int] = set()
        """Indices of the sparse gradients that a backward pass has added to while they were not zero."""
        self._hooks: list[Any] = []
        weakref.finalize(self, _remove, self._hooks).atexit = False

    def add(self, i: int, parameter: Any, grad: Any) -> None:
        """Record the merged gradient of a parameter. Only a weak reference is kept."""
        reference = self._gradients[i] = weakref.ref(grad)
        if parameter.requires_grad:
            self._hooks.append(parameter.register_hook(_zero_check(i, reference, self._zeroed)))
            # Adding a dense gradient to a sparse `.grad` replaces `.grad` with a new tensor. That tensor includes the
            # merged gradient, but an identity check cannot detect this. So track the additions with more hooks.
            if grad.is_sparse:
                self._hooks += _watch_additions(i, parameter, reference, self._added_to)

    def includes_merged(self, i: int, grad: Any) -> bool:
        """Return whether a parameter's `.grad` was not zeroed, and so still includes the merged gradient."""
        reference = self._gradients.get(i)
        is_same = reference is not None and reference() is grad and i not in self._zeroed
        return (is_same or i in self._added_to) and not _is_zero(grad)

    def is_zeroed(self, i: int, grad: Any) -> bool:
        """Return whether a parameter's `.grad` is the merged gradient's tensor, and is all zeros."""
        reference = self._gradients.get(i)
        return reference is not None and reference() is grad and _is_zero(grad)

    def is_untouched(self, i: int, grad: Any) -> bool:
        """Return whether the merged gradient in `.grad` was zeroed, and no backward pass has added to it since."""
        return i not in self._zeroed and self.is_zeroed(i, grad)

    def clear(self) -> None:
        """Forget the gradients and remove the hooks."""
        _remove(self._hooks)
        self._gradients, self._zeroed, self._added_to = {}, set(), set()


def _remove(hooks: list[Any]) -> None:
    """Remove hooks from their parameters, and from the list."""
    while hooks:
        hooks.pop().remove()


def _zero_check(i: int, reference: weakref.ref[Any], zeroed: set[int]) -> Callable[[Any], None]:
    """Return a hook that adds `i` to `zeroed` if the merged gradient is zero just before a backward pass adds to it."""

    def check(_: Any) -> None:
        grad = reference()
        if grad is not None and _is_zero(grad):
            zeroed.add(i)

    hook: Callable[[Any], None] = unserializable_hook(check)  # The hook is not pickled with the model.
    return hook


def _watch_additions(i: int, parameter: Any, reference: weakref.ref[Any], added_to: set[int]) -> list[Any]:
    """Register hooks that put `i` in `added_to` when a backward pass adds to a nonzero merged gradient.

    The hooks remove `i` again if a later backward pass finds that `.grad` was zeroed.
    """
    owner = weakref.ref(parameter)
    includes: bool | None = None  # Whether `.grad` includes the merged gradient, or None before any backward pass.

    def before(_: Any) -> None:
        nonlocal includes
        grad = getattr(owner(), "grad", None)
        if grad is None or _is_zero(grad):
            includes = False
            added_to.discard(i)
        elif includes is None:
            includes = grad is reference()

    def after(_: Any) -> None:  # Unlike `before`, this is not called by `torch.autograd.grad`, which adds nothing.
        if includes:
            added_to.add(i)

    return [parameter.register_hook(unserializable_hook(before)), parameter.register_post_accumulate_grad_hook(after)]


def _is_zero(grad: Any) -> bool:
    return not bool((grad._values() if grad.is_sparse else grad).any())
