"""The rows of a sparsified table that are behind Adam's steps, and the tensors through which nobody sees that."""

from __future__ import annotations

import copy
import sys
import weakref
from collections.abc import Callable, Sequence
from typing import Any, Self, SupportsIndex

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor
from torch.nn.functional import embedding

from gradquorum.core.engine import get_engine
from gradquorum.core.engine.dense_adam import AdamStep, AdamTable, Backlog, Floats
from gradquorum.core.system import pages
from gradquorum.core.system.locks import new_rlock
from gradquorum.torch import _compat
from gradquorum.torch.report import FIRST_STEP
from gradquorum.torch.tensors import as_array
from gradquorum.torch.weights.base import NEED_NO_NUMBERS, READ_MEMORY, find, name_of, replaced, users_line
from gradquorum.torch.weights.row_lookups import LOOKUPS, written_ids

_ROWS_PER_STEP = 64
"""A backlog holds one step for so many rows. The pass that empties it then costs each step as much as these rows."""
_MIN_STEPS, _MAX_STEPS = 16, 1024
"""The limits of that. Each step extends a plan for every step in the backlog."""
_CALL_IN_ROWS = 128
"""A lookup that computes its rows costs as much as so many more of them."""
_PIECE = 1 << 18
"""The copy of a table is computed in pieces of so many numbers."""

_NEED_NO_ROWS = NEED_NO_NUMBERS | {"stride", "storage_offset", "is_pinned", "is_neg", "is_conj", "new_empty_strided"}
_MAY_DO_NOTHING = frozenset({"to", "cpu", "float", "double", "type", "type_as", "contiguous"})
"""These often return their argument, or only ask for its dtype. If they do read it, the dispatcher tells."""

_have_waited: weakref.WeakSet[WaitingRows] = weakref.WeakSet()


class WaitingRows:
    """Knows which rows of one table are behind, and holds all that they need to catch up.

    A lock guards the arrays, because one thread may read the whole table while another looks rows up.

    Attributes:
        table: the memory of the weight and its moments while rows wait, and None while all are up to date.
        backlog: the steps that rows have missed.
        current: a copy of all current rows, once about as many have been looked up since the last step or write.
        whole_use: the first use of the whole table since the last step, with the user's line; or None.
    """

    counts_users = True
    """Whether a plain tensor on the table's memory keeps the rows from waiting. In a pool's worker it does not."""

    def __init__(self) -> None:
        self.table: AdamTable | None = None
        self.backlog: Backlog | None = None
        # A new table counts as just read, so that a run that resumes decides as the run that has saved it did.
        self.whole_use: str | None = FIRST_STEP
        self.current: Tensor | None = None
        self._num_read = 0
        self._lock = new_rlock()

    def make_backlog(self, weight: Floats) -> Backlog:
        """Return an empty backlog for a weight: the last one if it fits, because a pool may have shared that."""
        new = Backlog.empty(weight, min(max(len(weight) // _ROWS_PER_STEP, _MIN_STEPS), _MAX_STEPS))
        if self.backlog is not None and [one.shape for one in self.backlog] == [one.shape for one in new]:
            return self.backlog
        return new

    def begin(self, table: AdamTable, backlog: Backlog) -> None:
        """Let the rows of a table wait from now on. Only watched tensors may have its memory."""
        _have_waited.add(self)
        self.backlog = backlog
        self.table = table

    def step(self, step: AdamStep, ids: NDArray[np.int64], values: Floats) -> bool:
        """Step some rows, and let the others wait. Return False, with the step not made, if they cannot."""
        engine, num_threads = get_engine(), torch.get_num_threads()
        with self._lock:
            table, backlog = self.table, self.backlog
            if table is None or backlog is None:
                return False
            self._drop_current()
            try:
                if engine.defer_adam(step, table, backlog, ids, values, num_threads):
                    return True
                engine.catch_up(table, backlog, num_threads)
                return engine.defer_adam(step, table, backlog, ids, values, num_threads)
            finally:
                self.table = table  # A signal handler that saves the model may have ended the waiting meanwhile.

    @classmethod
    def step_together(cls, steps: Sequence[RowStep], num_locked: int = 0) -> list[bool]:
        """Try `step` on some dozen tables outside of pools, in one call of the core."""
        if num_locked < len(steps):  # Unlike an `ExitStack`, nested blocks leave no lock held after Ctrl-C.
            with steps[num_locked][0]._lock:  # noqa: SLF001
                return cls.step_together(steps, num_locked + 1)
        tasks = []
        for rows, step, ids, values in steps:
            if rows.table is None or rows.backlog is None:
                return [False] * len(steps)
            rows._drop_current()  # noqa: SLF001
            tasks.append((step, rows.table, rows.backlog, ids, values))
        try:
            return get_engine().defer_adams(tasks, torch.get_num_threads())
        finally:
            for (rows, *_), task in zip(steps, tasks, strict=True):
                rows.table = task[1]  # The reason is as in `step`.

    def read(self, ids: NDArray[np.int64]) -> Floats | None:
        """Return the current rows of some ids without writing anything, or None if all rows are up to date."""
        with self._lock:
            table, backlog = self.table, self.backlog
            if table is None or backlog is None:
                return None
            if self.current is None and self._num_read >= len(table.weight) and self.counts_users:
                self.current = _all_current_rows(table, backlog)
            if self.current is not None:
                return get_engine().gather_rows(self.current.numpy(), ids, torch.get_num_threads())
            self._num_read += len(ids) + _CALL_IN_ROWS
            return get_engine().current_rows(table, backlog, ids, torch.get_num_threads())

    def _drop_current(self) -> None:
        self.current = None
        self._num_read = 0

    def end(self) -> None:
        """Bring all rows up to date, and let go of their memory."""
        with self._lock:
            table, backlog = self.table, self.backlog
            if table is not None and backlog is not None:
                get_engine().catch_up(table, backlog, torch.get_num_threads())
            self._drop_current()
            self.table = None

    def use_whole(self, tensor: Watched, what: str) -> None:
        """Give a tensor its current values, for a use that may read or write any of them."""
        self.note_whole_use(what)
        self.end()

    def use_rows(self, tensor: Watched, ids: NDArray[np.int64]) -> None:
        """Give some rows of a tensor their current values, for a write to only those."""
        with self._lock:
            table, backlog = self.table, self.backlog
            if table is None or backlog is None:
                return
            self._drop_current()
            if _is_weight_of(table, tensor):
                get_engine().catch_up_some(table, backlog, ids)
            else:
                self.use_whole(tensor, "a write to the optimizer's state")

    def note_whole_use(self, what: str) -> None:
        """Keep the rows from waiting in the next step."""
        if self.whole_use is None:
            self.whole_use = f"{what} at {users_line()}"


RowStep = tuple[WaitingRows, AdamStep, NDArray[np.int64], Floats]
"""The rows of a table, with the arguments of their `step`."""


@torch.inference_mode(False)
def _all_current_rows(table: AdamTable, backlog: Backlog) -> Tensor:
    # PyTorch's memory begins at a cache line, unlike NumPy's, so a row lies in fewer lines.
    current = torch.empty_like(torch.from_numpy(table.weight))
    pages.prefer_huge(current.data_ptr(), current.nbytes)
    rows = current.numpy()
    num_at_once = 1 + _PIECE // rows.shape[1]
    for start in range(0, len(rows), num_at_once):
        ids = np.arange(start, min(start + num_at_once, len(rows)))
        rows[start : start + len(ids)] = get_engine().current_rows(table, backlog, ids, torch.get_num_threads())
    return current


def use_all_tables(what: str) -> None:
    """Bring the rows of all tables in this process up to date."""
    for waiting in list(_have_waited):
        waiting.note_whole_use(what)
        waiting.end()


def _is_weight_of(table: AdamTable, tensor: Watched) -> bool:
    memory = tensor.memory()
    return (memory.data_ptr(), memory.shape) == (table.weight.ctypes.data, table.weight.shape)


class Watched(Tensor):
    """Base of the tensors in whose memory rows may be behind.

    A lookup computes its rows, an assignment to rows updates those, and any other use updates all.
    `__torch_function__` sees lookups before autograd does, and the methods that read memory directly.
    `__torch_dispatch__` sees the readers that pass it by, such as `torch.tensor` and TorchScript.

    Attributes:
        waiting: the rows of its table.
    """

    OWN_ATTRIBUTES = "waiting", "policy"

    waiting: WaitingRows

    def memory(self) -> Tensor:
        """Return a plain tensor on its memory, as that is now."""
        with _compat.unguarded(), _compat.undispatched():
            return Tensor.detach(self)

    def whole(self, what: str) -> Tensor:
        """Bring all rows up to date, and return a plain tensor on its memory."""
        self.waiting.use_whole(self, what)
        return self.memory()

    def readable(self) -> Tensor | None:
        """Return a plain tensor with all current rows, if one is at hand. Nobody may write or keep it."""
        if self.waiting.table is None:
            return self.memory()
        return None if type(self) is Alias else self.waiting.current

    def read_rows(self, ids: NDArray[np.int64]) -> Floats:
        """Return copies of the current rows, or raise `IndexError`."""
        rows = self.waiting.read(ids)
        if rows is None:
            return get_engine().gather_rows(as_array(self.memory()), ids, torch.get_num_threads())
        return rows

    def detach(self) -> Tensor:
        """Do what `Tensor.detach` does. A `state_dict` needs a plain tensor."""
        if torch.compiler.is_dynamo_compiling():
            return torch.detach(self)
        caller = sys._getframe(1).f_code  # noqa: SLF001
        if caller is _compat.STATE_DICT_CODE:
            return self.whole("state_dict")
        return super().detach()

    @classmethod
    def __torch_function__(
        cls, function: Callable[..., Any], types: Sequence[type], args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        if function is embedding and cls is not Alias and not torch.is_grad_enabled():
            # An evaluation makes very many lookups, so their usual form has this short way.
            ids, weight = args
            is_usual = type(ids) is Tensor and kwargs["max_norm"] is kwargs["padding_idx"] is None
            if is_usual and (current := weight.waiting.current) is not None and not _compat.is_transformed():
                return torch.embedding(current, ids)
        with _compat.unguarded():
            if function in LOOKUPS:
                place, look_up = LOOKUPS[function]
                if len(args) > place and isinstance(args[place], Watched):
                    try:
                        result = look_up(*args, **kwargs)
                    except IndexError:  # PyTorch is to raise its own.
                        result = None
                    if result is not None:
                        return result
            name = name_of(function)
            if name in _NEED_NO_ROWS:
                return function(*args, **kwargs)
            if name == "__setitem__" and (ids := written_ids(*args)) is not None:
                args[0].waiting.use_rows(args[0], ids)
                with _compat.undispatched():
                    return function(*args)
            if name in ("data", "detach") and args:
                return _alias(function, args[0])
            if name == "data=" and args[0] is args[1]:  # This is how `Module.to` ends if it changes nothing.
                return None
            if name not in _MAY_DO_NOTHING:
                for one in find(Watched, (*args, *kwargs.values())):
                    one.waiting.use_whole(one, name)
            if name in READ_MEMORY and isinstance(args[0], Watched):
                return function(args[0].memory().requires_grad_(args[0].requires_grad), *args[1:], **kwargs)
            if all(kind is Tensor or issubclass(kind, Watched) for kind in types):
                return function(*args, **kwargs)
            # Another class of tensor has a say, as it would beside a plain parameter.
            args, kwargs = replaced(Watched, lambda one: one.view_as(one), (args, kwargs))
        return function(*args, **kwargs)

    @classmethod
    def __torch_dispatch__(
        cls, operator: Any, types: Sequence[type], args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        name, kwargs = name_of(operator), kwargs or {}
        if name not in _NEED_NO_ROWS:
            for one in find(Watched, (*args, *kwargs.values())):
                one.waiting.use_whole(one, name)
        if all(issubclass(kind, Watched) for kind in types):
            with _compat.unguarded(), _compat.undispatched():
                return operator(*args, **kwargs)
        args, kwargs = replaced(Watched, Watched.memory, (args, kwargs))
        return operator(*args, **kwargs)

    def as_plain(self, what: str) -> Tensor:
        """Return what it would be without `sparsify`: a tensor or a parameter, with the user's attributes."""
        plain = self.whole(what).requires_grad_(self.requires_grad)
        if isinstance(self, torch.nn.Parameter):
            plain = torch.nn.Parameter(plain, self.requires_grad)
        vars(plain).update(self.users_attributes())
        return plain

    def users_attributes(self) -> dict[str, object]:
        """Return the attributes that others have set on it."""
        return {name: value for name, value in vars(self).items() if name not in self.OWN_ATTRIBUTES}

    def __reduce_ex__(self, protocol: SupportsIndex) -> Any:
        """Pickle it as a plain one, which loads with ``weights_only=True`` and without this package."""
        return self.as_plain("pickling").__reduce_ex__(protocol)

    def __deepcopy__(self, memo: dict[int, object]) -> Tensor:
        return copy.deepcopy(self.as_plain("deepcopy"), memo)

    def __repr__(self) -> str:
        return repr(self.as_plain("repr"))


class Alias(Watched):
    """A weight's ``.data``, or a moment in the optimizer's state, while rows wait. It has no graph."""

    def __new__(cls, memory: Tensor, waiting: WaitingRows | None = None) -> Self:
        """Watch a plain tensor's memory."""
        self = _compat.make_subclass(cls, memory, False)
        self.waiting = waiting or WaitingRows()
        return self

    def read_rows(self, ids: NDArray[np.int64]) -> Floats:
        """Return copies of the current rows. Only those of the weight, as it is now, can be computed on their own."""
        table = self.waiting.table
        if table and not _is_weight_of(table, self):
            self.waiting.use_whole(self, "a lookup in the optimizer's state")
        return super().read_rows(ids)


def _alias(function: Callable[[Tensor], Tensor], source: Watched) -> Tensor:
    """Answer ``.data`` or ``detach()``. A plain tensor is safe if no row is behind: none will wait while it lives."""
    with _compat.undispatched():
        memory = function(source)
    if source.waiting.table is None and source.waiting.counts_users:
        return memory
    return Alias(memory, source.waiting)
