"""Pickles one change for the workers."""

from __future__ import annotations

import types
from collections.abc import Mapping

from gradquorum.pool.generators import is_own_generator
from gradquorum.pool.installed import is_users
from gradquorum.pool.mirror.reach import Reach, code_key
from gradquorum.pool.pickling import Known, Reducer
from gradquorum.pool.variables import VariablePacker


class ChangePacker(VariablePacker):
    """Pickles a value, and then a list of the user's random generators in it.

    Attributes:
        new_code: the user's functions, classes and modules in the value that are not in the job's reach.
    """

    def __init__(self, known: Known, reach: Reach, references: Mapping[int, int]) -> None:
        """Start a message. `references` maps the `id` of objects that the workers already have to their numbers."""
        self._references = references
        super().__init__(None, known)
        self._reach = reach
        self._generators: list[object] = []
        self.new_code: list[object] = []

    def pack(self, value: object, what: str, reduce: Reducer) -> bytes:
        """Return the message for a value. `what` names the value in errors."""
        self.add(value, what, reduce, may_omit=True)
        return self.add(list(self._generators), what).finish()

    def persistent_id(self, thing: object) -> int | None:
        return self._references.get(id(thing))

    def _reduction(self, thing: object) -> object:
        if is_own_generator(thing):
            self._generators.append(thing)
        elif self._is_new_code(thing):
            self.new_code.append(thing)
        return super()._reduction(thing)

    def _is_new_code(self, thing: object) -> bool:
        if isinstance(thing, types.FunctionType):
            return is_users(thing) and code_key(thing) not in self._reach.functions
        return (
            isinstance(thing, type | types.ModuleType) and is_users(thing) and id(thing) not in self._reach.definitions
        )

    def _globals_in_worker(self, function: types.FunctionType) -> object | None:
        if (imported := super()._globals_in_worker(function)) is not None:
            return imported
        return function.__globals__ if id(function.__globals__) in self._references else None
