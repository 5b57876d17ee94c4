"""The parameters that a replica holds whole: they are current whenever they are read, and refuse to be changed."""

from __future__ import annotations

import copy
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch.compiler import is_compiling

from gradquorum.api.parameters import Parameters, num_assigns
from gradquorum.api.turns import turn
from gradquorum.torch import _compat
from gradquorum.torch._compat import unguarded
from gradquorum.torch.tensors import not_compiled
from gradquorum.torch.weights.base import (
    NEED_NO_NUMBERS,
    MemberWeight,
    find,
    lost_write,
    name_of,
    written_by,
)


class DenseLayers:
    """The dense weights of one replica, and the rule for when they are looked up.

    Each read is a lookup, unless the values are held. They are held for a block of `fetch`, for a worker's turn, and
    for a call of the replica; then all come in one lookup.

    Attributes:
        weights: by member.
        is_held: whether a block of `fetch` or a call has looked them up, and lasts.
        is_plain: whether a compiled call is running, for which their guards are lifted.
    """

    def __init__(self, params: Parameters) -> None:
        self.params = params
        self.weights: dict[str, DenseWeight] = {}
        self.is_held = self.is_plain = self._was_held = False
        self._marks: dict[str, tuple[int, int]] = {}
        self._turn: tuple[object, int] | None = None
        """The last turn in which all were looked up, and the number of assigns until then."""
        self._offered: set[str] = set()
        """The members that have not been looked up since a gradient was offered."""

    def make_current(self, members: Iterable[str]) -> None:
        """Look members up, unless they are held."""
        if self.is_held or (turn.token is not None and self._turn == (turn.token, num_assigns(self.params))):
            return
        wanted = dict.fromkeys(members if turn.token is None else self.weights)
        if wanted:
            self.refresh(self.params.lookup(wanted))

    def refresh(self, arrays: Mapping[str, Any]) -> None:
        """Make looked-up arrays the weights' memory, without a copy where they fit. In a turn all must be given."""
        with torch.inference_mode(False), unguarded():  # they may be trained later
            for member in self.weights.keys() & arrays:
                weight = self.weights[member]
                values = torch.from_numpy(arrays[member].reshape(weight.shape))
                if not (weight.is_cpu and weight.dtype is values.dtype and weight.is_contiguous()):
                    values = torch.empty_like(weight).copy_(values)
                weight.data = values
                if member in self._offered:  # so that autograd refuses a graph that used the last step's values
                    self._offered.remove(member)
                    torch.autograd.graph.increment_version(weight)
        self._turn = turn.token, num_assigns(self.params)

    @not_compiled
    def hold(self) -> None:
        """Make all weights current, and keep their values until `is_held` is cleared."""
        self.make_current(self.weights)
        self.is_held = True

    @not_compiled
    def lift_guards(self) -> None:
        """Hold the weights as plain parameters: only with those does `torch.compile` make one graph."""
        self._was_held = self.is_held
        self.hold()
        self.is_plain = True
        for member, weight in self.weights.items():
            weight.__class__ = torch.nn.Parameter  # type: ignore[assignment]
            self._marks[member] = _compat.version_of(weight), weight.data_ptr()

    @not_compiled
    def restore_guards(self) -> None:
        """Undo `lift_guards`, and raise if a weight has been written meanwhile."""
        marks, self._marks = self._marks, {}
        now = {member: (_compat.version_of(one), one.data_ptr()) for member, one in self.weights.items() if marks}
        for weight in self.weights.values():
            weight.__class__ = DenseWeight
        self.is_held, self.is_plain = self._was_held, False
        for member in marks:
            if now[member] != marks[member]:
                raise lost_write(member)

    def end_step(self) -> None:
        """Note that a gradient has been offered."""
        self.is_held, self._turn, self._offered = False, None, set(self.weights)

    def __reduce__(self) -> tuple[object, ...]:
        return DenseLayers, (self.params,)  # each weight enters itself

    def __deepcopy__(self, memo: Any) -> DenseLayers:
        return DenseLayers(self.params)


class HeldForward:
    """Replaces the `forward` of a module, so that one lookup serves all its layers. Unlike a hook, it sees Ctrl-C."""

    def __init__(self, layers: DenseLayers, module: Any) -> None:
        self._layers, self._module, self._own = layers, module, vars(module).get("forward")

    @property
    def __wrapped__(self) -> Any:
        return self._own or type(self._module).forward.__get__(self._module)

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        """Call the module's own `forward`."""
        if is_compiling() and not self._layers.is_plain:
            return self._call_compiled(args, kwargs)
        if self._layers.is_held:
            return self.__wrapped__(*args, **kwargs)
        try:
            self._layers.hold()
            return self.__wrapped__(*args, **kwargs)
        finally:
            self._layers.is_held = False

    def _call_compiled(self, args: Any, kwargs: Any) -> Any:
        """A function of its own, because the compiler leaves one that it cannot follow through ``try`` to Python."""
        try:
            self._layers.lift_guards()
            return self.__wrapped__(*args, **kwargs)
        finally:
            self._layers.restore_guards()


class _Guarded(torch.Tensor):
    """A tensor in the memory of a dense weight. Results of computing with it are plain tensors."""

    member: str
    layers: DenseLayers

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if is_compiling():  # outside a call of the replica: else there are no guards
            return torch.compiler.disable(_call)(function, args, kwargs)
        if name_of(function) not in NEED_NO_NUMBERS:
            if len(types) > 1 and any(
                issubclass(kind, MemberWeight) and not issubclass(kind, _Guarded) for kind in types
            ):
                return NotImplemented  # a table's weight decides
            return _call(function, args, kwargs)
        with unguarded():
            return function(*args, **kwargs)


def _call(function: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Call a function of PyTorch on current values."""
    name = name_of(function)
    ours = find(_Guarded, (*args, *kwargs.values()) if kwargs else args)
    for one in ours:
        if type(one) is DenseWeight and not one.layers.is_held:
            layers = one.layers
            layers.make_current([each.member for each in ours if each.layers is layers])
            if all(each.layers is layers for each in ours):
                break
    with unguarded():
        written = written_by(name, args, kwargs)
        if written is not None and name != "share_memory_":
            return _write(function, args, kwargs, find(_Guarded, [written]))
        result = function(*args, **kwargs)
        if name in ("numpy", "__array__"):
            result.flags.writeable = result.flags.owndata
        elif type(result) in (tuple, list) and ours:
            return type(result)(_guard(one, ours[0]) for one in result)
        return _guard(result, ours[0]) if ours else result


def _write(function: Any, args: Any, kwargs: dict[str, Any], written: list[Any]) -> Any:
    """Let a write pass if it changes no value of a weight, as in `Module.to`; else undo it."""
    before = [one.detach().clone() for one in written]
    result = function(*args, **kwargs)
    changed = [one.member for one, old in zip(written, before, strict=True) if not has_values(one, old)]
    if changed:
        for one, old in zip(written, before, strict=True):
            if name_of(function) == "data=":
                one.data = old
            else:
                one.data.copy_(old)
        raise lost_write(changed[0])
    return result


def has_values(tensor: Any, values: Any) -> bool:
    """Tell whether a tensor is what converting `values` to its dtype and device gives."""
    return tensor.shape == values.shape and bool(torch.isclose(tensor, values.to(tensor), 0, 0, equal_nan=True).all())


def _guard(result: Any, source: Any) -> Any:
    """Return a result, as a `_View` if a weight could be changed through it. Autograd guards those with a graph."""
    if type(result) is not torch.Tensor or (result.requires_grad and result.grad_fn is not None):
        return result
    if not _compat.is_alias_of(result, source):
        return result
    result.__class__ = _View
    vars(result).update(member=source.member, layers=source.layers)
    return result


class _View(_Guarded):
    """Such as a weight's ``.data``, or an entry of `state_dict`. It keeps its values, and its copies are plain."""

    def _plain(self) -> Any:
        with unguarded():
            return self.detach()

    def __reduce_ex__(self, protocol: Any) -> Any:
        return self._plain().__reduce_ex__(protocol)

    def __deepcopy__(self, memo: Any) -> Any:
        return self._plain().clone()

    def __repr__(self) -> str:
        return repr(self._plain())


class DenseWeight(_Guarded, MemberWeight):
    """A parameter whose values are those of a member of `Parameters`.

    Attributes:
        layers: all of its replica.
    """

    OWN_ATTRIBUTES = ("layers", "member")

    def __new__(cls, layers: DenseLayers, member: str, like: Any, requires_grad: bool) -> DenseWeight:
        """Make one with the shape, dtype, strides and device of a tensor, and add it to `layers`."""
        empty = torch.empty_like(like, device="cpu" if like.is_meta else like.device)
        self: DenseWeight = _compat.make_subclass(cls, empty, requires_grad)
        self.layers, self.member, layers.weights[member] = layers, member, self
        return self

    def _arguments(self, memo: Any) -> tuple[Any, ...]:
        with unguarded():
            layers = self.layers if memo is None else copy.deepcopy(self.layers, memo)
            return (
                layers,
                self.member,
                torch.empty_like(self, device="meta" if self.is_cpu else None),
                self.requires_grad,
            )

    def __repr__(self) -> str:
        return f"Parameter containing:\n{self.detach()!r}"
