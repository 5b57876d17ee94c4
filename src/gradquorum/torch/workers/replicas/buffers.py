"""The buffers that travel with the parameters, such as the running statistics of `BatchNorm`.

Such a buffer is a dense float64 member with the `Statistic` optimizer. A worker that has changed the buffer submits
its values in place of a gradient. The update sets a running statistic to the mean of those workers' values, and any
other buffer to one worker's. In float64, that is exact for float32 values and for counts. Workers do not submit
differences, because late ones would add up and overshoot, for example to a negative variance.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Container, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor, nn

from gradquorum.api.parameters import Parameters
from gradquorum.core.engine.checksums import checksum
from gradquorum.core.errors import ClosedError, InvalidArgumentError
from gradquorum.core.inputs.names import renamed
from gradquorum.core.inputs.specs import LAST, DenseSpec
from gradquorum.tables.trees import bytes_of, has_plain_values
from gradquorum.torch import _compat
from gradquorum.torch.workers.replicas.dense import DenseLayers
from gradquorum.torch.workers.replicas.table import check_params
from gradquorum.torch.workers.specs import is_running_statistic

Values = NDArray[np.float64]

MAX_ELEMENTS = 1 << 16
"""A larger buffer is taken for constant data, unless its module has a `momentum`. Each step would have to fetch it."""
_LARGE_INTEGERS = "float64 would round its integers; keep them below 2**53"


class Place(NamedTuple):
    """Where a model holds a buffer: each module that shares it, with its name there."""

    owners: list[tuple[nn.Module, str]]

    @property
    def tensor(self) -> Any:
        """The current buffer. A module may replace it with another tensor, or with None."""
        return getattr(*self.owners[0], None)

    @property
    def has_momentum(self) -> bool:
        """Whether the module has a `momentum`, as PyTorch's layers with running statistics do."""
        return "momentum" in vars(self.owners[0][0])

    def replace(self, tensor: Tensor) -> None:
        """Give all owners another tensor."""
        for module, name in self.owners:
            setattr(module, name, tensor)


def _is_real(tensor: object) -> bool:
    return type(tensor) is Tensor and (tensor.is_meta or has_plain_values(tensor)) and not tensor.is_complex()


def _all_places_in(model: nn.Module) -> dict[str, Place]:
    """Return the persistent buffers by name."""
    found: dict[int, tuple[str, Place]] = {}
    for path, module in model.named_modules():
        omitted = () if isinstance(module, _compat.SCRIPT_MODULE) else _compat.non_persistent_buffers(module)
        for name, buffer in module.named_buffers(recurse=False, remove_duplicate=False):
            if name not in omitted:
                _, place = found.setdefault(id(buffer), (f"{path}.{name}".removeprefix("."), Place([])))
                place.owners.append((module, name))
    return dict(found.values())


def _places_in(model: nn.Module) -> dict[str, Place]:
    """Return the persistent buffers that a replica can keep in step with a member, by name."""
    return {name: place for name, place in _all_places_in(model).items() if _kind_obstacle(place) is None}


def _kind_obstacle(place: Place) -> str | None:
    """Return why no member can hold this kind of buffer, and what to do, or None."""
    if isinstance(place.owners[0][0], _compat.SCRIPT_MODULE):  # Its `forward` cannot be wrapped.
        return "it is in a TorchScript module; pass the original module, before scripting or tracing"
    if not _is_real(place.tensor):
        return "it is no plain tensor of real numbers; convert it to one"
    return None


def _obstacle(place: Place, *, accepts_infinity: bool) -> str | None:
    """Return why `make_parameters` makes a buffer no member unless `init` names it, and what to do, or None."""
    buffer = place.tensor
    if (obstacle := _kind_obstacle(place)) is not None:
        return obstacle
    if buffer.numel() > MAX_ELEMENTS and not place.has_momentum:
        return f"it has over {MAX_ELEMENTS} elements; name it in the `init` of make_parameters, with its first values"
    values = _values_of(buffer)
    if not buffer.is_floating_point() and _has_large_integers(values):
        return _LARGE_INTEGERS
    if np.isnan(values).any() or (np.isinf(values).any() and not accepts_infinity):
        return "it started with a NaN or an infinity; start it with finite values"
    return None


def _has_large_integers(values: Values) -> bool:
    return bool((np.abs(values) >= 2**53).any())


def _lost_change(name: str, obstacle: str) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"{name}: this buffer changes in training, but cannot reach the Parameters, because {obstacle}. If each worker "
        "should keep its own values, register the buffer with persistent=False"
    )


def _values_of(tensor: Tensor) -> Values:
    """Return a copy of a buffer in the form of its member."""
    return np.atleast_1d(tensor.detach().cpu().to(torch.float64, copy=True).numpy())


def as_member(init: object) -> object:
    """Convert a buffer's entry in `init` to the member's dtype, if it is a tensor or an array."""
    if isinstance(init, Tensor):
        return _values_of(init)
    if isinstance(init, np.ndarray) and init.dtype.kind in "biuf":
        return np.atleast_1d(init.astype(np.float64, copy=False))
    return init


def _rounded(values: Values) -> Values:
    """Round to integers. Halves go up, so that the fraction does not decide differently for odd and even numbers."""
    whole = np.floor(values)
    return whole + (values - whole >= 0.5)


def _as_buffer(values: Values, like: Tensor) -> Tensor:
    """Convert a member's values to the shape and dtype of a buffer, on the CPU."""
    if not like.is_floating_point():
        values = _rounded(values)
    return torch.from_numpy(values).reshape(like.shape).to(like.dtype, copy=True)


def _fits(tensor: Tensor, shape: tuple[int, ...]) -> bool:
    return _is_real(tensor) and (tuple(tensor.shape) or (1,)) == shape


def initial_buffers(model: nn.Module, asked: Container[str], *, accepts_infinity: bool) -> dict[str, Values]:
    """Return the values of the buffers that `make_parameters` makes members, which include those in `asked`.

    `accepts_infinity` says whether the group accepts a gradient with an infinity, such as a running maximum's.
    """
    found = {}
    for name, place in _places_in(model).items():
        if place.tensor.is_meta or not place.tensor.numel():
            continue
        if name in asked or _obstacle(place, accepts_infinity=accepts_infinity) is None:
            found[name] = _values_of(place.tensor)
    return found


def buffer_specs(model: nn.Module, buffers: Mapping[str, Values]) -> dict[str, DenseSpec]:
    """Return the specs of `initial_buffers`. Only running statistics are averaged: a mean of ids is no worker's id."""
    specs = {}
    for name, place in _places_in(model).items():
        if name in buffers:
            is_statistic = is_running_statistic(*place.owners[0])
            specs[name] = DenseSpec(np.float64, buffers[name].shape, "MEAN" if is_statistic else LAST)
    return specs


def match_buffers(model: nn.Module, params: Parameters) -> dict[str, Place]:
    """Return the model's buffers that are members of `params`, by member name."""
    tables = check_params(params)
    # The parameters' names help to recognize wrappers.
    places = renamed(dict.fromkeys(name for name, _ in model.named_parameters()) | _places_in(model), tables)
    return {
        member: place
        for member, place in places.items()
        if place and member in tables and tables[member].dtype == np.float64
        if _fits(place.tensor, tables[member].shape)
    }


def load_buffers(model: nn.Module, params: Parameters) -> None:
    """Copy the members of an ordinary model's buffers into them."""
    for member, place in match_buffers(model, params).items():
        values = _as_buffer(params.export(member), place.tensor)
        if place.tensor.is_meta:
            place.replace(values)
        else:
            place.tensor.detach().copy_(values)


class ReplicaBuffer:
    """Keeps an ordinary buffer of a replica in step with its member."""

    def __init__(self, layers: DenseLayers, member: str, place: Place) -> None:
        self._layers, self._member, self._place = layers, member, place
        self._fetched = self._known = _values_of(place.tensor)
        """The member at the last lookup, and the buffer when it was last refreshed or submitted."""
        self._has_fetched = False
        self._is_between_steps = True
        """Whether there was no lookup since the last gradient."""
        self._own: Tensor | None = place.tensor
        """The tensor that may be written in place. One that the module has assigned may be another's view."""
        layers.buffers[member] = self
        # This hook also makes each copy and pickle of the module include this object.
        place.owners[0][0].register_state_dict_pre_hook(self.make_current)

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, _own=None)  # `multiprocessing` shares the tensor's memory with the sender.
        self._layers.buffers[self._member] = self

    def make_current(self, *_: object) -> None:
        """Look up the member. Once the parameters are closed, keep the last values, if there are any."""
        try:
            self._layers.make_current([self._member])
        except ClosedError:
            if not self._has_fetched:
                raise

    def refresh(self, values: Values) -> None:
        """Give the buffer the looked-up values, unless it has a change that is still to be submitted."""
        buffer: Tensor = self._place.tensor
        if not _fits(buffer, values.shape):
            return
        if buffer is not self._own or (buffer.is_cpu and buffer.is_shared()):
            buffer = self._own = buffer.detach().clone()
            self._place.replace(buffer)
        if self._is_between_steps:
            is_edited = self._changed() is not None  # The program has set the buffer for this step.
        elif np.array_equal(values, self._fetched, equal_nan=True):
            return  # Several forward passes of one step build on each other.
        else:
            is_edited = False
        if values.tobytes() != self._known.tobytes() or not self._is_between_steps:  # A constant needs no copy.
            current = _as_buffer(values, buffer)
            self._known = _values_of(current)
            if not is_edited:
                buffer.data.copy_(current)  # With `.data`, autograd still accepts a graph that has saved the buffer.
        self._fetched = values
        self._has_fetched, self._is_between_steps = True, False

    def _changed(self) -> Values | None:
        """Return the buffer's values if they have changed since it was last refreshed or submitted."""
        buffer = self._place.tensor
        if not _fits(buffer, self._known.shape):
            return None
        values = _values_of(buffer)
        return None if values.tobytes() == self._known.tobytes() else values

    def gradient(self) -> Tensor | None:
        """Return the values to submit for the member, or None if the buffer is unchanged."""
        values = self._changed()
        if values is None:
            return None
        if not self._place.tensor.is_floating_point():
            if _has_large_integers(values):
                raise _lost_change(self._member, _LARGE_INTEGERS)
            # Keep the member's fraction. Otherwise a count that few workers raise in each step would stay at 0.
            values += self._fetched - _rounded(self._fetched)
        return torch.from_numpy(values)

    def end_step(self) -> None:
        """Record that the gradient was submitted. The next lookup replaces it, whether or not it has counted."""
        if (values := self._changed()) is not None:
            self._known = values
        self._is_between_steps = True


class ConstantBuffers:
    """Checks that the persistent buffers that cannot be members are constant, because nothing would keep a change.

    A running statistic changes in every step, so only the first two gradients pay for the comparison.
    """

    def __init__(self, layers: DenseLayers, found: dict[str, tuple[Place, str]]) -> None:
        self._layers, self._found = layers, found
        self._checksums: dict[str, int | None] | None = None
        layers.check_constants = self.check

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, _checksums=None)  # Each copy may get constants of its own before it trains.
        self._layers.check_constants = self.check

    def check(self) -> None:
        """Raise if a buffer has changed since the first call."""
        checksums = {name: _checksum(place.tensor) for name, (place, _) in self._found.items()}
        if self._checksums is None:
            self._checksums = checksums
            return
        for name, (_, obstacle) in self._found.items():
            if checksums[name] != self._checksums[name]:
                raise _lost_change(name, obstacle)
        self._layers.check_constants = None


def _checksum(buffer: object) -> int | None:
    if type(buffer) is not Tensor:
        return None
    if buffer.is_sparse:
        buffer = buffer.coalesce().values()
    return checksum(bytes_of(buffer)) if has_plain_values(buffer) and buffer.numel() else None


def watch_constants(replica: nn.Module, layers: DenseLayers, members: Iterable[Place]) -> None:
    """Make the first gradients of a replica check its buffers that cannot be members."""
    shared, found = {id(place.tensor) for place in members}, {}
    for name, place in _all_places_in(replica).items():
        if id(place.tensor) not in shared and (obstacle := _obstacle(place, accepts_infinity=False)):
            found[name] = place, obstacle
    if found:
        vars(replica)["_gradquorum_constants"] = ConstantBuffers(layers, found)  # So each copy and pickle includes it.


@contextlib.contextmanager
def submitted_buffers(layers: DenseLayers, members: Collection[str]) -> Iterator[dict[str, Tensor]]:
    """Yield the values of the changed buffers. They count as submitted unless the block raises.

    Raises:
        InvalidArgumentError: a changed buffer is not among `members`, the members of the receiving group.
    """
    if layers.check_constants is not None:
        layers.check_constants()
    changes = {member: values for member, one in layers.buffers.items() if (values := one.gradient()) is not None}
    for member in changes:
        if members and member not in members:  # Without members, the receiver is no group, and has its own error.
            raise _lost_change(member, "this group has no such member; create it with AccumulatorGroup(group.members)")
    yield changes
    for buffer in layers.buffers.values():
        buffer.end_step()


class CurrentBuffers:
    """Wraps a replica's `named_buffers`, so that it gives current values in a process that runs no forward pass."""

    def __init__(self, layers: DenseLayers, module: nn.Module) -> None:
        self._layers, self._module = layers, module

    @property
    def __func__(self) -> object:
        """The wrapped function. `torch.compile` expects this attribute of a bound method."""
        return type(self._module).named_buffers

    def __call__(self, *args: Any, **kwargs: Any) -> Iterator[tuple[str, Tensor]]:
        """Call the module's own `named_buffers`."""
        for buffer in self._layers.buffers.values():
            buffer.make_current()
        return type(self._module).named_buffers(self._module, *args, **kwargs)
