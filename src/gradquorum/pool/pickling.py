"""Objects as bytes, between a pool's chief and the workers that it has started. Nothing else in the package unpickles.

cloudpickle sends what cannot be imported, such as a notebook's functions and classes, by value.
"""

from __future__ import annotations

import functools
import io
import linecache
import marshal
import pickle
import random
import sys
import types
import warnings
import weakref
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import cloudpickle
import numpy as np

from gradquorum.core.errors import GradQuorumError, InvalidArgumentError, level_of_caller
from gradquorum.pool import script

Reducer = Callable[[Any], Any]
"""Returns what `__reduce__` would for an object, or `NotImplemented`."""

_own_classes = weakref.WeakValueDictionary[int, type]()
"""The classes that this process has sent by value, by their `id`."""
_senders_ids = weakref.WeakKeyDictionary[type, int]()
"""Those that it has received. They go back by that `id`: a copy would overwrite the methods of the original."""


class Known:
    """Objects that both sides have, in the same order. They travel as their place in it."""

    def __init__(self, things: Sequence[Any] = ()) -> None:
        self.things = things
        self.places = {id(thing): place for place, thing in enumerate(things)}


NOTHING_KNOWN = Known()


class Dialect(NamedTuple):
    """How a job has the variables of the user's modules pickled."""

    known: Known
    reduce: Reducer


PLAIN = Dialect(NOTHING_KNOWN, lambda thing: NotImplemented)


class Call(NamedTuple):
    """Is unpickled as the result of a call."""

    function: Callable[..., object]
    arguments: tuple[object, ...]

    def __reduce__(self) -> tuple[Any, ...]:
        return self.function, self.arguments


class StaysInChief:
    """Base of what is None in a worker: a trainer whose method is the loss may well hold its pool."""


class Packer(cloudpickle.Pickler):  # type: ignore[misc]
    """Pickles several objects into one message, in which they may share parts."""

    def __init__(self, known: Known = NOTHING_KNOWN, *, stays_here: bool = False, is_job: bool = False) -> None:
        """`stays_here` says that this very process will unpack it. A job brings the script's globals and source."""
        self._file = io.BytesIO()
        super().__init__(self._file, protocol=5)
        self._known, self._stays_here = known, stays_here
        self._is_job = is_job
        self._classes: dict[int, type] = {}
        self._reduce: Reducer | None = None

    def add(self, thing: Any, what: str, reduce: Reducer | None = None) -> Packer:
        """Add an object. `reduce` is asked first for each of its parts.

        Raises:
            InvalidArgumentError: it cannot be pickled.
        """
        self._reduce = reduce
        try:
            self.dump(thing)
        except (GradQuorumError, MemoryError, Warning):
            raise
        except Exception as error:
            raise InvalidArgumentError(
                f"{what}: expected something that can be pickled for another process, got {type(error).__name__}: "
                f"{error}. Leave that part out, or make it in the worker, from a file name for example"
            ) from error
        return self

    def finish(self) -> bytes:
        """Return the message."""
        classes, self._classes = self._classes, {}
        self.dump(classes)
        self.clear_memo()
        return self._file.getvalue()

    def reducer_override(self, thing: Any) -> Any:
        """Return how to rebuild an object that is not one of Python's basic ones."""
        if id(thing) in self._known.places:
            return _known, (self._known.places[id(thing)],)
        if isinstance(thing, StaysInChief):
            return type(None), ()
        if isinstance(thing, type):
            if thing in _senders_ids:
                return _own_class, (_senders_ids[thing],)
            if not is_importable(thing):
                _own_classes[id(thing)] = thing
                if self._stays_here:
                    return _own_class, (id(thing),)
                self._classes[id(thing)] = thing
            return super().reducer_override(thing)
        if isinstance(thing, types.CodeType):
            return script.load_code, (marshal.dumps(thing), self._lines_of(thing))
        if isinstance(thing, (types.FunctionType, script.CachedFunction)) and self._goes_by_name(thing):
            return NotImplemented
        if self._reduce is not None and (reduced := self._reduce(thing)) is not NotImplemented:
            return reduced
        reduced = script.reduce_idiom(thing)
        if reduced is NotImplemented and isinstance(thing, types.FunctionType):
            return self._copy_function(thing)
        return reduced

    def _goes_by_name(self, function: Any) -> bool:
        if is_loaded_by_path(function.__module__):
            return False
        if isinstance(function, types.FunctionType):
            return super().reducer_override(function) is NotImplemented
        return is_importable(function) and function.__module__ not in cloudpickle.list_registry_pickle_by_value()

    def _copy_function(self, function: types.FunctionType) -> Any:
        make, (code, its_globals, *others), *rest = self._dynamic_function_reduce(function)
        if self._leaves_script(function):
            if self._is_job:
                code = Call(script.same_code, (code,))
                its_globals = Call(script.script_globals, (its_globals,))
            else:
                # With the name, `torch.compile` would look for this copy's globals among those of the job.
                its_globals.pop("__name__", None)
        return make, (code, its_globals, *others), *rest

    def _leaves_script(self, function: types.FunctionType) -> bool:
        return not self._stays_here and function.__globals__ is vars(sys.modules["__main__"])

    def _lines_of(self, code: types.CodeType) -> list[str]:
        if self._is_job and not self._stays_here:
            return linecache.getlines(code.co_filename)
        return []


def is_importable(thing: Any) -> bool:
    """Tell whether another process finds a class or a function by its name."""
    if thing.__module__ in ("builtins", "__main__"):
        return bool(thing.__module__ == "builtins")
    found: Any = sys.modules.get(thing.__module__)
    for name in getattr(thing, "__qualname__", "").split("."):
        found = getattr(found, name, None)
    return found is thing


@functools.cache
def is_loaded_by_path(name: str | None) -> bool:
    """Tell whether a module is from a file that no import would find, as PyTorch Geometric's generated code is."""
    spec = getattr(sys.modules.get(name or ""), "__spec__", None)
    if spec is None or spec.name != name or not spec.has_location:
        return False
    path = getattr(sys.modules.get(spec.name.rpartition(".")[0]), "__path__", None)
    return not any(finder.find_spec(spec.name, path) for finder in sys.meta_path if hasattr(finder, "find_spec"))


def _known(place: int) -> Any:
    raise AssertionError("`_Unpacker` has its own")


def _own_class(number: int) -> type:
    return _own_classes[number]


class _Unpacker(pickle.Unpickler):
    known: Known

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        return self.known.things.__getitem__ if found is _known else found


def unpack(message: bytes, known: Known = NOTHING_KNOWN) -> list[Any]:
    """Return the objects of a `Packer`."""
    file, things = io.BytesIO(message), []
    unpacker = _Unpacker(file)
    unpacker.known = known
    while file.tell() < len(message):
        things.append(unpacker.load())
    for number, kind in things.pop().items():
        if _own_classes.get(number) is not kind:
            _senders_ids[kind] = number
            script.keep_class(kind)
    return things


def encode(message: Any) -> bytes:
    """Return one of the pool's own messages as bytes."""
    return pickle.dumps(message, protocol=5)


def encode_in_pieces(message: Any) -> list[bytes]:
    """Return the bytes of `encode` in pieces. Large bytes in the message, such as a batch, are not copied."""
    pieces: list[bytes] = []
    pickle.dump(message, types.SimpleNamespace(write=lambda piece: pieces.append(bytes(piece))), protocol=5)
    return pieces


def decode(content: Any) -> Any:
    """Return what `encode` was given."""
    return pickle.loads(content)


def _is_generator(thing: object) -> bool:
    of_torch = getattr(sys.modules.get("torch"), "Generator", random.Random)
    return issubclass(type(thing), (random.Random, np.random.RandomState, np.random.Generator, of_torch))


def _global_name(generator: object) -> tuple[str, str] | None:
    for module, name in ("random", "_inst"), ("numpy.random.mtrand", "_rand"), ("torch", "default_generator"):
        if generator is getattr(sys.modules.get(module), name, None):
            return module, name
    return None


def is_own_generator(thing: object) -> bool:
    """Tell whether this is a random generator that the pool does not seed."""
    return _is_generator(thing) and _global_name(thing) is None


def reduce_generator(thing: object) -> Any:
    """Send the global random generators by name, so that they are the seeded ones; warn of any other."""
    if not _is_generator(thing):
        return NotImplemented
    if name := _global_name(thing):
        return _global, name
    warnings.warn(
        f"a {type(thing).__name__} travels to the workers as a copy, so each of them repeats the same draws. Use the "
        "global generators of PyTorch, NumPy or random, which the pool seeds, or put a seed in each batch",
        stacklevel=level_of_caller(),
    )
    return NotImplemented


def _global(module: str, name: str) -> Any:
    return getattr(__import__(module, fromlist=[name]), name)
