"""The `state_dict` entries of weights that are stored in `Parameters`.

They obey the rule of `copies.py`. But nothing tells this process when the chief updates the parameters, so an entry
checks for that whenever it is used.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Self, SupportsIndex

import numpy as np
import torch
from torch import Tensor

from gradquorum.api.parameters import Parameters
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.weights.base import (
    NEED_NO_VALUES,
    TransparentTensorMeta,
    find,
    memory_of,
    name_of,
    replaced,
    written_by,
)
from gradquorum.torch.weights.keyed.copies import outdated
from gradquorum.torch.workers.replicas.dense import lost_write


class Source:
    """A member's values in this process.

    Attributes:
        memory: the values, or None for a keyed table. Its entries cannot follow, because their sizes change.
    """

    def __init__(self, params: Parameters, member: str) -> None:
        self.params, self.member = params, member
        self.memory: Tensor | None = None
        self._version = self._read_version()

    def _read_version(self) -> tuple[int, int]:
        return self.params.step, self.params._num_assigns

    def read(self) -> Tensor:
        """Return a copy of the current values."""
        return torch.from_numpy(self.params.export(self.member))

    def make_current(self, use: str) -> None:
        """Read the values again if they may have changed."""
        if (version := self._read_version()) == self._version:
            return
        if self.memory is None:
            raise InvalidArgumentError(f"{use}: expected an ordinary tensor, got {outdated(self.member)}")
        self.memory.data.copy_(self.read().reshape(self.memory.shape))
        self._version = version


class Entry(Tensor, metaclass=TransparentTensorMeta):
    """A read-only tensor with a member's current values, or a view of one. Its copies are plain tensors."""

    source: Source

    def __new__(cls, memory: Tensor, source: Source) -> Self:
        """Watch a plain tensor that `source` keeps current."""
        self: Self = _compat.make_subclass(cls, memory, False)
        self.source = source
        return self

    @classmethod
    def __torch_function__(
        cls,
        function: Callable[..., object],
        types: Sequence[type],
        args: Sequence[object] = (),
        kwargs: dict[str, object] | None = None,
    ) -> object:
        name, kwargs = name_of(function), kwargs or {}
        entries: list[Entry] = []
        if name not in NEED_NO_VALUES and name != "share_memory_":
            if written := find(cls, [written_by(name, args, kwargs)]):
                raise lost_write(written[0].source.member)
            entries = find(cls, (*args, *kwargs.values()))
        for entry in entries:
            entry.source.make_current(name)
        if any(kind is not cls and kind is not Tensor for kind in types):  # Another subclass must see the call too.
            plain_args, plain_kwargs = replaced(cls, memory_of, (tuple(args), kwargs))
            return function(*plain_args, **plain_kwargs)
        with _compat.unguarded():
            result = function(*args, **kwargs)
            if isinstance(result, np.ndarray):
                result.flags.writeable = result.flags.owndata
            return replaced(Tensor, entries[0].as_view, result) if entries else result

    def as_view(self, result: Tensor) -> Tensor:
        """Return an operation's result, as an entry if it is a view of this one."""
        if type(result) is Tensor and not result.requires_grad and _compat.is_alias_of(result, self):
            return Entry(result, self.source)
        return result

    def _plain(self, use: str) -> Tensor:
        self.source.make_current(use)
        return memory_of(self)

    def __reduce_ex__(self, protocol: SupportsIndex) -> str | tuple[object, ...]:
        return self._plain("pickling").__reduce_ex__(protocol)  # type: ignore[no-any-return]

    def __deepcopy__(self, memo: dict[int, object]) -> Tensor:
        return self._plain("deepcopy").clone()

    def __repr__(self) -> str:
        return repr(self._plain("repr"))


@torch.inference_mode(False)
def entry_of(params: Parameters, member: str, like: Tensor) -> Entry:
    """Return a member's entry, with the shape, dtype and device of `like`."""
    source = Source(params, member)
    source.memory = source.read().reshape(like.shape).to(like.device, like.dtype)
    return Entry(source.memory, source)
