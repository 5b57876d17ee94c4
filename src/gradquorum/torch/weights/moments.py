"""Adam's moments, which are `Alias` tensors while their table's updates are deferred, and otherwise plain ones.

A moment changes its class in place, so that reads through existing references are intercepted too. For example, a
loaded checkpoint may refer to the same tensor.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import cast

from torch import Tensor

from gradquorum.torch import _compat
from gradquorum.torch.weights.addresses import is_handed_out
from gradquorum.torch.weights.base import memory_of
from gradquorum.torch.weights.deferred import DeferredUpdates
from gradquorum.torch.weights.kept import is_any_thread_copying
from gradquorum.torch.weights.swapping import become
from gradquorum.torch.weights.watched import Alias, stop_watching

MOMENTS = "exp_avg", "exp_avg_sq"
"""The names of Adam's moments in an optimizer's state."""
_HELD = "something else holds the memory of its {}"


def watch_moments(moments: Sequence[Tensor], deferred: DeferredUpdates, *, will_move: bool) -> str | None:
    """Make each moment an `Alias`. Return None, or why its memory could still be read unwatched.

    `will_move` means that the moments are about to get other memory, which their predecessors must not keep alive.
    """
    for name, moment in zip(MOMENTS, moments, strict=True):
        content = Alias(moment.data, deferred)
        if _is_held(moment) or is_any_thread_copying(moment):
            return _HELD.format(name)
        if not become(moment, content, None):
            return f"a profiler holds its {name}"
        if type(content) is Tensor and not will_move:
            cast(Alias, moment).predecessor = content
        if _is_held(content):  # Another thread may have taken hold of it just before the swap.
            return _HELD.format(name)
    return None


def _is_held(plain: Tensor) -> bool:
    """Return whether anything can reach a moment's memory, besides its plain form and its `Alias`."""
    if _compat.num_users(plain) > 2 or _compat.num_holders(plain) > 1:
        return True
    memory = memory_of(plain)
    return _compat.is_shared(memory) or is_handed_out(memory)


def unwatch_moment(moment: Alias) -> bool:
    """Make a moment plain, and return whether that was possible. All rows must be up to date."""
    plain, earlier = memory_of(moment), moment.predecessor
    moment.predecessor = None
    # Nothing shows whether another thread's call still borrows the earlier C++ tensor. So reuse it, and never free it.
    with _compat.undispatched():
        if earlier is not None and earlier.is_set_to(plain):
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
            if type(moment) is Alias and not unwatch_moment(moment):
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
