"""Turns Adam's moments into `Alias` tensors before their table's updates are deferred, and back into plain ones.

A moment changes its class in place, so that reads through existing references are intercepted too. For example, a
loaded checkpoint may refer to the same tensor.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from torch import Tensor

from gradquorum.core.system.signals import HeldSignals
from gradquorum.torch import _compat
from gradquorum.torch.weights.addresses import is_handed_out
from gradquorum.torch.weights.base import memory_of
from gradquorum.torch.weights.sparsified.deferred import DeferredUpdates
from gradquorum.torch.weights.sparsified.kept import is_any_thread_copying
from gradquorum.torch.weights.sparsified.watched import Alias, stop_watching
from gradquorum.torch.weights.swapping import become

MOMENTS = "exp_avg", "exp_avg_sq"
"""The names of Adam's moments in an optimizer's state."""
_HELD = "something else holds the memory of its {}"


def watch_moments(moments: Sequence[Tensor], deferred: DeferredUpdates, *, will_move: bool) -> str | None:
    """Make each moment an `Alias`. Return None, or why its memory could still be read unwatched.

    `will_move` means that the moments are about to get other memory, which their predecessors must not keep alive.
    """
    with HeldSignals() as signals:
        signals.hold()  # A handler that saves the optimizer would make the moments plain again.
        for name, moment in zip(MOMENTS, moments, strict=True):
            if type(moment) is not Alias:
                if _is_held(moment, None) or is_any_thread_copying(moment):
                    return _HELD.format(name)
                content = Alias(moment.data, deferred)
                if not become(moment, content, None):
                    return f"a profiler holds its {name}"
                cast(Alias, moment).predecessor = content
            alias = cast(Alias, moment)
            # Another thread may have taken hold of the memory just before the swap.
            if alias.deferred is not deferred or _is_held(alias, alias.predecessor):
                return _HELD.format(name)
            if will_move:
                alias.predecessor = None
    return None


def _is_held(moment: Tensor, predecessor: Tensor | None) -> bool:
    """Return whether anything but a moment and its predecessor can reach its memory."""
    forms = [moment] if predecessor is None else [moment, predecessor]
    if _compat.num_users(moment) > len(forms) or max(map(_compat.num_holders, forms)) > 1:
        return True
    memory = memory_of(moment)
    return _compat.is_shared(memory) or is_handed_out(memory)


def moments_for_step(state: dict[str, Tensor]) -> list[Tensor]:
    """Bring the moments in an optimizer's state up to date, and return plain tensors with their memory."""
    # PyTorch's swap is not safe while another thread's call uses the tensor. So if other threads read the table, the
    # moments stay watched, and do not change their class twice for each such read.
    deferred = getattr(state.get("exp_avg"), "deferred", None)
    if isinstance(deferred, DeferredUpdates) and deferred.is_private and not deferred.reads.has_one_reader:
        deferred.flush()
        return [memory_of(one) if type(one) is Alias else one for one in _moments_in(state)]
    flush_moments(state)
    return _moments_in(state)


def _moments_in(state: dict[str, Tensor]) -> list[Tensor]:
    return [state[name] for name in MOMENTS if name in state]


def unwatch_moment(moment: Tensor) -> bool:
    """Make a moment plain, and return whether that was possible. All rows must be up to date."""
    with HeldSignals() as signals:
        signals.hold()
        if type(moment) is not Alias:
            return True
        plain, earlier = memory_of(moment), moment.predecessor
        moment.predecessor = None
        # Another thread's call may still borrow the earlier C++ tensor. Reusing it keeps it alive.
        with _compat.undispatched():
            if type(earlier) is Tensor and earlier.is_set_to(plain):
                plain = earlier
        return stop_watching(moment, plain, None)


def flush_moments(state: dict[str, Tensor]) -> None:
    """Bring the moments in an optimizer's state up to date, and make them plain tensors again."""
    for name in MOMENTS:
        moment = state.get(name)
        if type(moment) is not Alias or (deferred := getattr(moment, "deferred", None)) is None:
            continue
        with deferred.lock:
            deferred.flush()
            if not unwatch_moment(moment):
                state[name] = memory_of(moment)


def state_to_save(parameter: object, state: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return a parameter's optimizer state, with up-to-date values in plain tensors.

    The result is normally `state` itself, as in PyTorch. But if another thread trains the table, that thread could turn
    the moments back into our tensor subclass during the save. So the result then holds new plain tensors that share the
    moments' memory.
    """
    deferred = getattr(parameter, "deferred", None)
    if not isinstance(deferred, DeferredUpdates) or "exp_avg" not in state:
        flush_moments(state)
        return state
    with deferred.lock:
        deferred.record_full_access("the optimizer's state_dict")
        flush_moments(state)
        if deferred.reads.is_trainer:
            return state
        return _with_other_moments(state)


def _with_other_moments(state: dict[str, Tensor]) -> dict[str, Tensor]:
    """Return a copy of the state in which the moments are new plain tensors that share the same memory."""
    return state | {name: memory_of(state[name]) for name in MOMENTS if isinstance(state.get(name), Tensor)}
