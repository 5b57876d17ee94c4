"""The dense parameters of a replica. They are read-only, and are refreshed from `Parameters` when read."""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Protocol

import torch
from numpy.typing import NDArray
from torch.compiler import is_compiling

from gradquorum.api.parameters import Parameters
from gradquorum.api.turns import turn
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch._compat import unguarded
from gradquorum.torch.tensors import not_compiled
from gradquorum.torch.weights.base import NEED_NO_VALUES, MemberWeight, find, name_of, written_by


class Buffer(Protocol):
    """A buffer of a replica that is a member. See ``replicas/buffers.py``."""

    def make_current(self) -> None:
        """Look up the member."""

    def refresh(self, values: NDArray[Any]) -> None:
        """Install the member's values."""

    def gradient(self) -> torch.Tensor | None:
        """Return the values to submit for the member, or None if the buffer is unchanged."""

    def end_step(self) -> None:
        """Record that the gradient was submitted."""


class DenseLayers:
    """The dense weights of one replica, and the cache policy for their values.

    By default, each read of a weight is a lookup in `Parameters`. In three cases, one lookup fetches all weights, and
    their values are *held* (cached):

    * during the replica's forward pass;
    * in a ``with fetch(...)`` block, the user's explicit prefetch;
    * during a worker's turn in `SyncReplicas` (see ``api/turns.py``).

    Attributes:
        weights: the weights, by member name.
        buffers: the buffers that are fetched with them, by member name.
        check_constants: a check of the other buffers that the next gradient must pass, or None.
        is_held: whether the values are held by `fetch` or by a forward pass. A turn does not set this flag.
        is_plain: whether the weights' class is temporarily `torch.nn.Parameter`, for a call under `torch.compile`.
    """

    def __init__(self, params: Parameters) -> None:
        self.params = params
        self.weights: dict[str, DenseWeight] = {}
        self.buffers: dict[str, Buffer] = {}
        self.check_constants: Callable[[], None] | None = None
        self.is_held = self.is_plain = self._was_held = False
        self._versions: dict[str, tuple[int, int]] = {}
        """Each weight's version and address at the start of a compiled call. A change reveals a write."""
        self._turn: tuple[object, int] | None = None
        """The turn and the count of `Parameters.assign` calls at the last lookup. If either changes, look up again."""
        self._submitted: set[str] = set()
        """The members that have not been looked up since a gradient was submitted."""

    @property
    def members(self) -> Iterable[str]:
        """The names of all weights and buffers."""
        return [*self.weights, *self.buffers] if self.buffers else self.weights

    def make_current(self, members: Iterable[str]) -> None:
        """Look up the given members, unless their values are held."""
        if self.is_held or (turn.token is not None and self._turn == (turn.token, self.params._num_assigns)):
            return
        wanted = dict.fromkeys(members if turn.token is None else self.members)
        if wanted:
            self.refresh(self.params.lookup(wanted))

    def refresh(self, arrays: Mapping[str, Any]) -> None:
        """Install looked-up arrays as the weights' values, zero-copy if possible.

        During a turn, `arrays` must contain all members, because all weights are then treated as cached.
        """
        # Tensors created in inference mode cannot be trained.
        with torch.inference_mode(False), unguarded():
            for member in self.weights.keys() & arrays:
                weight = self.weights[member]
                values = torch.from_numpy(arrays[member].reshape(weight.shape))
                if not (weight.is_cpu and weight.dtype is values.dtype and weight.is_contiguous()):
                    values = torch.empty_like(weight).copy_(values)
                weight.data = values
                if member in self._submitted:  # Make autograd reject a graph that used the previous step's values.
                    self._submitted.remove(member)
                    torch.autograd.graph.increment_version(weight)
            for member, buffer in self.buffers.items():
                if member in arrays:
                    buffer.refresh(arrays[member])
        self._turn = turn.token, self.params._num_assigns

    @not_compiled
    def hold(self) -> None:
        """Refresh all weights, and keep their values until `is_held` is cleared."""
        self.make_current(self.members)
        self.is_held = True

    @not_compiled
    def make_weights_plain(self) -> None:
        """Hold the values and make the weights plain parameters, so that `torch.compile` can build a single graph."""
        self._was_held = self.is_held
        self.hold()
        self.is_plain = True
        for member, weight in self.weights.items():
            weight.__class__ = torch.nn.Parameter  # type: ignore[assignment]
            self._versions[member] = _compat.version_of(weight), weight.data_ptr()

    @not_compiled
    def restore_weight_classes(self) -> None:
        """Undo `make_weights_plain`, and raise if a weight was written in the meantime."""
        before, self._versions = self._versions, {}
        now = {member: (_compat.version_of(one), one.data_ptr()) for member, one in self.weights.items() if before}
        for weight in self.weights.values():
            weight.__class__ = DenseWeight
        self.is_held, self.is_plain = self._was_held, False
        for member in before:
            if now[member] != before[member]:
                raise lost_write(member)

    def end_step(self) -> None:
        """Record that a gradient has been submitted, which invalidates the held values."""
        self.is_held, self._turn, self._submitted = False, None, set(self.weights)

    def __reduce__(self) -> tuple[object, ...]:
        return DenseLayers, (self.params,)  # Each weight and buffer registers itself when it is unpickled.

    def __deepcopy__(self, memo: Any) -> DenseLayers:
        return DenseLayers(self.params)


class HeldForward:
    """Wraps a module's `forward`, so that one lookup fetches all dense weights.

    Forward hooks are not used for this, because they would not clean up after Ctrl-C.
    """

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
            return self._call_own(args, kwargs)
        try:
            self._layers.hold()
            return self._call_own(args, kwargs)
        finally:
            self._layers.is_held = False

    def _call_own(self, args: Any, kwargs: Any) -> Any:
        if self._own is not None:
            return self._own(*args, **kwargs)
        # After a graph break, the compiler would look up a bound method on the module again, and find this wrapper.
        return type(self._module).forward(self._module, *args, **kwargs)

    def _call_compiled(self, args: Any, kwargs: Any) -> Any:
        """Call `forward` while the weights are plain parameters.

        If the compiler cannot trace a ``try``, it runs the whole enclosing function in eager mode. This ``try``
        therefore has its own function.
        """
        try:
            self._layers.make_weights_plain()
            return self._call_own(args, kwargs)
        finally:
            self._layers.restore_weight_classes()


class _Guarded(torch.Tensor):
    """A tensor that shares a dense weight's memory, and rejects writes. Computing with it gives plain tensors."""

    member: str
    layers: DenseLayers

    @classmethod
    def __torch_function__(cls, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        if is_compiling():  # Inside the replica's `forward`, the weights are plain, so this call is outside it.
            return torch.compiler.disable(_call)(function, args, kwargs)
        if name_of(function) not in NEED_NO_VALUES:
            if len(types) > 1 and any(
                issubclass(kind, MemberWeight) and not issubclass(kind, _Guarded) for kind in types
            ):
                return NotImplemented  # Another argument is an embedding table's weight, which handles the call.
            return _call(function, args, kwargs)
        with unguarded():
            return function(*args, **kwargs)


def _call(function: Any, args: Any, kwargs: dict[str, Any]) -> Any:
    """Refresh the dense weights among the arguments, and call a PyTorch function on them."""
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
    """Allow a write that changes no value of a weight, as in `Module.to`. Undo any other write, and raise."""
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
    """Convert `values` to the dtype and device of `tensor`, and return whether the two are equal."""
    return tensor.shape == values.shape and bool(torch.isclose(tensor, values.to(tensor), 0, 0, equal_nan=True).all())


def _guard(result: Any, source: Any) -> Any:
    """Turn a result that aliases a weight into a `_View`, which rejects writes.

    A view that has a `grad_fn` stays a plain tensor, because autograd already rejects writes to it.
    """
    if type(result) is not torch.Tensor or (result.requires_grad and result.grad_fn is not None):
        return result
    if not _compat.is_alias_of(result, source):
        return result
    result.__class__ = _View
    vars(result).update(member=source.member, layers=source.layers)
    return result


class _View(_Guarded):
    """A read-only view of a dense weight, such as ``.data``. It is never refreshed. Copies are ordinary tensors."""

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
        layers: the object that refreshes all dense weights of this weight's replica.
    """

    OWN_ATTRIBUTES = ("layers", "member")

    def __new__(cls, layers: DenseLayers, member: str, like: Any, requires_grad: bool) -> DenseWeight:
        """Create a weight with the shape, dtype, strides and device of `like`, and register it in `layers`."""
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


def lost_write(member: str) -> InvalidArgumentError:
    """Return the error for writing to a replica."""
    return InvalidArgumentError(
        f"{member}: a replica's parameters are read-only; a write would be lost, because the values are stored in "
        "Parameters. Change them in the chief with Parameters.assign or load, or train the model itself with "
        "gq.torch.WorkerPool"
    )
