"""A guard that keeps some rows of a table, or of its optimizer state, from passing for the whole."""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import threading
import weakref
from collections.abc import Callable, Container, Mapping, Sequence
from contextvars import ContextVar
from typing import Any, ClassVar, NamedTuple, NoReturn, Protocol, Self, SupportsIndex

import torch
import torch.distributed as dist
from torch import Tensor

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.weights.base import READ_MEMORY, find, name_of, replaced
from gradquorum.torch.weights.row_operations import REDUCTIONS, Call

_ELEMENTWISE = frozenset({"zero_", "fill_", "copy_", "_to_copy", "zeros_like", "ones_like", "full_like"})
"""The elementwise operations that lack PyTorch's tag `pointwise`."""
_COLLECTIVES = frozenset({"broadcast_", "allreduce_"})


class Source(Protocol):
    """Where the rows of a `PartialTensor` are."""

    def read(self) -> Tensor:
        """Return the rows."""

    def read_ids(self) -> Tensor | None:
        """Return the id of each row, or None if the ids never change."""

    def write(self, rows: Tensor) -> None:
        """Store a changed result of `read`, if that was a copy."""


class InMemory(NamedTuple):
    """A `Source` that holds the rows themselves."""

    rows: Tensor
    ids: Tensor | None = None

    def read(self) -> Tensor:
        return self.rows

    def read_ids(self) -> Tensor | None:
        return self.ids

    def write(self, rows: Tensor) -> None:
        pass


Reader = Callable[[], Mapping[str, Tensor]]
"""Returns the current values of a keyed table's entries in a `state_dict`, by key. It returns none if they are gone."""


class Save(NamedTuple):
    """A running `torch.save`. It reads all copies as of its start, so a step cannot break it."""

    num_changes: int
    """The value of `Outdated.num_changes` at its start."""
    current: dict[Outdated, Tensor]
    """What it writes in place of some expired copies."""


RUNNING_SAVE: ContextVar[Save | None] = ContextVar("running_save", default=None)


class _ThisThread(threading.local):
    def __init__(self) -> None:
        self.read_at: weakref.WeakKeyDictionary[torch.UntypedStorage, int] = weakref.WeakKeyDictionary()
        """By a copy's storage, the value of `Outdated.num_changes` when this thread read it."""


this_thread = _ThisThread()


@dataclasses.dataclass(frozen=True, eq=False)
class Outdated:
    """What an expired copy can still do."""

    num_changes: ClassVar[int] = 0
    """How often any table has changed."""

    values: Tensor
    trainer: threading.Thread
    """The thread that changed the table."""
    others: Container[threading.Thread]
    """The other threads that existed then."""
    key: str
    read_current: Reader | None

    def read(self) -> Tensor | None:
        """Return the values for this thread, or None.

        A background thread may have got the copy when it was current. But if it reads the copy again after a change,
        it expects the copy to follow the model.
        """
        save = RUNNING_SAVE.get()
        if save is not None and self in save.current:
            return save.current[self]
        now = Outdated.num_changes if save is None else save.num_changes
        if self.is_for_this_thread() and this_thread.read_at.setdefault(self.values.untyped_storage(), now) == now:
            return self.values
        return None

    def is_for_this_thread(self) -> bool:
        """Return whether this is a background thread that was running when the copy expired."""
        reader = threading.current_thread()
        return reader in self.others and (self.trainer.is_alive() or reader is not threading.main_thread())


class PartialTensor(Tensor):
    """Stands for rows that are not indexed by id. Elementwise operations work, and all others raise.

    Attributes:
        source: where the rows are. It is None if they are gone.
        what: describes the tensor and the remedy, for errors.
        has_all_rows: whether no other rank has rows, so that reductions work too.
        outdated: if this is an expired copy, the values for pickling and for background threads.
    """

    source: Source | None
    what: str
    has_all_rows: bool
    outdated: Outdated | None = None

    __torch_function__ = _compat.no_torch_function

    @torch.inference_mode(False)
    def __new__(cls, like: Tensor, source: Source | None, what: str, *, has_all_rows: bool = False) -> Self:
        """Create a guard with the shape and dtype of `like`."""
        self = _compat.make_wrapper_subclass(cls, like.shape, dtype=like.dtype, device=like.device)
        self.source, self.what, self.has_all_rows = source, what, has_all_rows
        return self

    def rows(self, use: str) -> Tensor:
        """Return the rows as a plain tensor."""
        return self._source_for(use).read()

    def read_ids(self, use: str) -> Tensor | None:
        """Return the id of each row, or None if the ids never change."""
        return self._source_for(use).read_ids()

    def _source_for(self, use: str) -> Source:
        return self.reject(use) if self.source is None else self.source

    def for_this_thread(self) -> Tensor:
        """Return an expired copy's values if this thread may read them, or else the guard itself."""
        values = self.outdated.read() if self.outdated else None
        return self if values is None else values

    def alias(self, what: str, *, has_all_rows: bool) -> Self:
        """Return another guard for the same rows."""
        other = type(self)(self, self.source, what, has_all_rows=has_all_rows)
        other.outdated = self.outdated
        return other

    @property
    def data(self) -> Tensor:
        """The tensor itself. An assignment overwrites the rows."""
        return self

    @data.setter
    def data(self, data: Tensor) -> None:
        if data is not self:
            self.copy_(data)

    def reject(self, use: str) -> NoReturn:
        """Raise the error for an operation that needs the whole tensor."""
        raise InvalidArgumentError(f"{use}: expected an ordinary tensor, got {self.what}")

    @classmethod
    def __torch_dispatch__(
        cls, operator: Any, types: Sequence[type], args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        name, kwargs = name_of(operator), kwargs or {}
        tensors = find(Tensor, (*args, *kwargs.values()))
        first: PartialTensor = find(cls, tensors)[0]
        if first.for_this_thread() is not first:
            args, kwargs = replaced(cls, cls.for_this_thread, (args, kwargs))
            return operator(*args, **kwargs)
        if name in ("detach", "alias"):
            return first.alias(first.what, has_all_rows=first.has_all_rows)
        if name in _COLLECTIVES and first.has_all_rows and len(tensors) == 1:
            return [first], cls._run_collective(first, operator, args[1:], kwargs)
        # Checks such as ``isnan().any()`` are useful even if each rank sees only its rows.
        reduces = name in ("any", "all") or (first.has_all_rows and (name in REDUCTIONS or name in ("mean", "std")))
        reduces = reduces and Call(operator, name, args[1:], kwargs).reduces_everything
        is_in_place = name.endswith("_")
        is_elementwise = name in _ELEMENTWISE or torch.Tag.pointwise in operator.tags
        is_one_by_one = is_in_place and name.startswith("_foreach_") and not find(Tensor, args[1:])
        if is_one_by_one:
            is_elementwise, tensors = True, find(cls, tensors)
        if not (reduces or is_elementwise) or any(type(one) is not cls and one.ndim for one in tensors):
            first.reject(name)
        ids = None if reduces or is_one_by_one else _common_ids(name, find(cls, tensors))
        rows = {id(one): one.rows(name) for one in find(cls, tensors)}
        plain_args, plain_kwargs = replaced(cls, lambda one: rows[id(one)], (args, kwargs))
        result = operator(*plain_args, **plain_kwargs)
        for written in find(cls, args[:1] if is_in_place else kwargs.values()):  # Not every output is named `out`.
            written.source.write(rows[id(written)])
        if reduces:
            return result
        # The result need not be one tensor: `equal` returns a bool, and `frexp` a pair.
        return replaced(Tensor, lambda one: first._with_rows(one, ids), result)

    def _with_rows(self, rows: Tensor, ids: Tensor | None) -> Self:
        """Return a guard like this one for other rows."""
        like = rows.new_empty(()).expand(self.shape)
        return type(self)(like, InMemory(rows, ids), self.what, has_all_rows=self.has_all_rows)

    def _run_collective(self, operator: Any, others: Sequence[Any], kwargs: dict[str, Any]) -> object:
        """Run an in-place collective on the rows, and return its finished work."""
        name, group = name_of(operator), _compat.as_process_group(others[0])
        source = self._source_for(name)
        ids = source.read_ids()
        digest = hashlib.sha256(b"" if ids is None else ids.numpy().tobytes()).digest()
        own = torch.tensor(list(digest), device="cpu")
        digests = [torch.empty_like(own) for _ in range(group.size())]
        dist.all_gather(digests, own, group)
        if not all(map(own.equal, digests)):
            raise InvalidArgumentError(
                f"{name}: expected a keyed table with the same ids on all ranks; wrap the model in "
                "gq.torch.DistributedDataParallel, and load a saved state on every rank"
            )
        rows = source.read().contiguous()
        _, work = operator([rows], *others, **kwargs)
        _compat.wait_for(work)
        source.write(source.read().copy_(rows))
        return work

    def _memory(self, use: str) -> Tensor:
        if (values := self.for_this_thread()) is not self:
            return values
        return self.rows(use) if self.numel() else torch.empty(self.shape, dtype=self.dtype, device=self.device)

    def share_memory_(self) -> Self:
        """Do nothing, because only this process updates the rows."""
        return self

    def data_ptr(self) -> int:
        """Return the address of the rows."""
        return self._memory("data_ptr").data_ptr()

    const_data_ptr = data_ptr

    def untyped_storage(self) -> torch.UntypedStorage:
        """Return the storage of the rows."""
        # This is not a read yet: safetensors looks for tied tensors well before it writes them.
        if self.outdated and self.outdated.is_for_this_thread():
            return self.outdated.values.untyped_storage()
        return self._memory("untyped_storage").untyped_storage()

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        if self.outdated and (values := self.outdated.read()) is not None:
            return values.__reduce_ex__(protocol)
        if not self.has_all_rows:
            self.reject("pickling")
        return self._memory("pickling").__reduce_ex__(protocol)

    def __deepcopy__(self, memo: dict[int, object]) -> Tensor:
        return self.clone()

    def __repr__(self) -> str:
        return f"<{self.what}>"


def have_equal_ids(ids: Tensor | None, others: Tensor | None) -> bool:
    """Return whether two results of `read_ids` are equal."""
    return ids is others if ids is None or others is None else ids.equal(others)


def _common_ids(use: str, operands: Sequence[PartialTensor]) -> Tensor | None:
    ids, *others = [one.read_ids(use) for one in operands]
    if not all(have_equal_ids(ids, other) for other in others):
        raise InvalidArgumentError(
            f"{use}: expected optimizer states for the same ids, got one for other ids; to keep or restore an earlier "
            "state of a keyed table, use the optimizer's state_dict and load_state_dict"
        )
    return ids


def _read_memory(guard: PartialTensor, use: str, /, *args: object, **kwargs: object) -> object:
    values = guard.for_this_thread()
    return guard.reject(use) if values is guard else getattr(values, use)(*args, **kwargs)


for _name in READ_MEMORY:  # These methods bypass `__torch_dispatch__`.
    setattr(PartialTensor, _name, functools.partialmethod(_read_memory, _name))
