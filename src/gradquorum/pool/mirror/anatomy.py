"""What the user's objects consist of, and how a copy of each is brought up to date."""

from __future__ import annotations

import collections
import contextlib
import enum
import functools
import gc
import io
import operator
import types
from collections.abc import Callable, Collection, Hashable, Iterator
from typing import NamedTuple, cast

import numpy as np

from gradquorum.core.engine.checksums import checksum
from gradquorum.pool import generators
from gradquorum.pool.installed import is_users
from gradquorum.pool.language import is_constant_type
from gradquorum.pool.pickling import ChiefOnly, Packer, PicklingRules, is_importable, is_resource
from gradquorum.pool.unsent import Unsent
from gradquorum.pool.variables import digest_of
from gradquorum.tables.shared import SharedTable

SCALARS = frozenset({type(None), bool, int, float, complex, str, bytes})
_MAX_LINKS = 256
"""The items of a longer container are not mirrored one by one. If one changes, the whole container is sent."""

_MUTABLE_CONTAINERS = list, dict, set, collections.deque
_PLAIN_CONTAINERS = frozenset(
    {*_MUTABLE_CONTAINERS, types.CellType, collections.OrderedDict, collections.defaultdict, collections.Counter}
)
_CONSTANT_TYPES = (
    ChiefOnly,
    Unsent,
    enum.Enum,
    io.IOBase,
    np.dtype,
    np.number,
    np.bool_,
    np.character,
    np.ufunc,
    range,
    slice,
    types.CodeType,
    types.GenericAlias,
)
_CONSTANT_PACKAGES = frozenset(
    [
        "gradquorum",
        "annotationlib",
        "datetime",
        "decimal",
        "fractions",
        "inspect",
        "logging",
        "pathlib",
        "re",
        "threading",
        "_thread",
        "typing",
        "uuid",
        "weakref",
    ]
)
"""The instances of these packages' classes are values, or handles to something that is not copied."""
_WRAPPED: dict[type, tuple[str, ...]] = {
    types.MethodType: ("__self__", "__func__"),
    types.BuiltinMethodType: ("__self__",),
    functools.partial: ("func", "args", "keywords"),
    functools.cached_property: ("func",),
    property: ("fget",),
    staticmethod: ("__func__",),
    classmethod: ("__func__",),
}
"""The attributes through which an object of each type refers to others."""


class Kind(enum.Enum):
    """How an object can change."""

    CONSTANT = enum.auto()
    """Never, or the workers see the changes anyway."""
    DEFINITION = enum.auto()
    """A class or a module of the user's, whose variables can be assigned."""
    WRAPPER = enum.auto()
    """Only through the objects that it refers to, like a tuple or a function."""
    INSTANCE = enum.auto()
    """By assignments to its attributes."""
    CONTAINER = enum.auto()
    """By gaining, losing or replacing items. A closure's cell is a container too."""
    ARRAY = enum.auto()
    """By writes to its memory."""
    GENERATOR = enum.auto()
    """By draws from it."""
    OPAQUE = enum.auto()
    """In ways that only its pickle shows."""


class Link(NamedTuple):
    """The way from an object to one that it refers to: ``follow(parent, key)``."""

    follow: Callable[..., object]
    key: Hashable


def variable(owner: object, name: str) -> object:
    """Return an object's own attribute, without running any code of its class."""
    return object.__getattribute__(owner, name) if name in slots_of(type(owner)) else vars(owner)[name]


def cell_of(function: types.FunctionType, name: str) -> types.CellType:
    """Return the cell of a variable in a function's closure."""
    return (function.__closure__ or ())[function.__code__.co_freevars.index(name)]


def slots_of(cls: type) -> list[str]:
    """Return the names of a class's slots, including inherited ones."""
    with_slots = [vars(base) for base in cls.__mro__ if vars(base).get("__slots__")]
    return [name for space in with_slots for name, one in space.items() if type(one) is types.MemberDescriptorType]


def attributes_of(instance: object) -> tuple[dict[str, object], list[object]]:
    """Return a copy of an instance's attributes, and the containers that hold them, for `hash_references`."""
    containers: list[object] = [vars(instance)] if type(instance).__dictoffset__ else []
    attributes = vars(instance).copy() if containers else {}
    if hasattr(type(instance), "__slots__") and (slots := slots_of(type(instance))):
        containers.append(instance)
        for name in slots:
            with contextlib.suppress(AttributeError):
                attributes[name] = object.__getattribute__(instance, name)
    return attributes, containers


def without_scalars(things: Collection[object]) -> list[object]:
    """Return the objects that may refer to others. This is quick for a long container of numbers or strings."""
    if SCALARS.issuperset(map(type, things)):
        return []
    return [thing for thing in things if type(thing) not in SCALARS]


def items_in(container: object) -> list[object]:
    """Return all that a container holds: its items, a dict's keys and values, and the attributes of a subclass."""
    if isinstance(container, types.CellType):
        return gc.get_referents(container)
    items = [*dict.keys(container), *dict.values(container)] if isinstance(container, dict) else []
    for kind in list, set, collections.deque:
        if isinstance(container, kind):
            # A subclass's own `__iter__` may compute other items.
            items = list(kind.__iter__(container))  # type: ignore[arg-type]
    if type(container) not in _PLAIN_CONTAINERS and (attributes := getattr(container, "__dict__", None)):
        items.append(attributes)
    return items


class Anatomy:
    """Takes apart the objects of Python and NumPy. A subclass adds those of a framework.

    Attributes:
        rules: how the job pickles the user's variables. The objects in `rules.known` count as constants.
    """

    def __init__(self, rules: PicklingRules) -> None:
        self.rules = rules
        self._kinds: dict[type, Kind] = {}
        self._summaries: dict[int, tuple[object, object]] | None = None
        """Inside `reading_once`, each object that was read, and its summary."""

    def kind_of(self, thing: object) -> Kind:
        """Return how an object can change."""
        if id(thing) in self.rules.known.places:
            return Kind.CONSTANT
        if (kind := self._kinds.get(type(thing))) is None:
            kind = self._kinds[type(thing)] = self._kind_of_type(type(thing))
        if kind is Kind.DEFINITION and not is_users(thing):
            return Kind.CONSTANT
        if kind is Kind.GENERATOR and not generators.is_own_generator(thing):
            return Kind.CONSTANT
        if kind is Kind.ARRAY:
            return self._kind_of_array(thing)
        if kind in (Kind.INSTANCE, Kind.OPAQUE) and callable(thing) and "__wrapped__" in getattr(thing, "__dict__", ()):
            return kind if is_users(type(thing)) else Kind.WRAPPER
        return kind

    def _kind_of_type(self, cls: type) -> Kind:
        if issubclass(cls, type | types.ModuleType):
            return Kind.DEFINITION
        if issubclass(cls, (tuple, frozenset, types.FunctionType, *_WRAPPED)):
            return Kind.WRAPPER
        if issubclass(cls, (types.CellType, *_MUTABLE_CONTAINERS)):
            return Kind.CONTAINER
        if issubclass(cls, np.ndarray):
            return Kind.ARRAY
        if cls in (io.StringIO, io.BytesIO):
            return Kind.OPAQUE
        if issubclass(cls, generators.generator_types()):
            return Kind.GENERATOR
        if (
            cls in SCALARS
            or issubclass(cls, _CONSTANT_TYPES)
            or str(cls.__module__).split(".")[0] in _CONSTANT_PACKAGES
        ):
            return Kind.CONSTANT
        if is_resource(cls) or is_constant_type(cls):
            return Kind.CONSTANT
        return Kind.INSTANCE if _is_pickled_as_attributes(cls) else Kind.OPAQUE

    def _kind_of_array(self, array: object) -> Kind:
        assert isinstance(array, np.ndarray)
        if (isinstance(array, SharedTable) and array.is_shared) or (isinstance(array, np.memmap) and array.mode == "r"):
            return Kind.CONSTANT
        return Kind.ARRAY if type(array) is np.ndarray and not array.dtype.hasobject else Kind.OPAQUE

    # The parts of an object

    def wrapped(self, wrapper: object) -> Collection[object]:
        """Return the objects that a wrapper refers to."""
        if isinstance(wrapper, tuple | frozenset):
            return wrapper
        return [link.follow(wrapper, link.key) for link in self.links(wrapper)]

    def links(self, thing: object) -> list[Link]:
        """Return the ways to the parts of a wrapper or a container that a worker can follow in its copy."""
        if isinstance(thing, types.CellType):
            return [Link(getattr, "cell_contents") for _ in items_in(thing)]
        if isinstance(thing, (tuple, frozenset, *_MUTABLE_CONTAINERS)):
            if isinstance(thing, set | frozenset) or len(thing) > _MAX_LINKS:
                return []
            keys = thing if isinstance(thing, dict) else range(len(thing))
            return [Link(operator.getitem, key) for key in keys if type(key) in SCALARS]
        links = [Link(getattr, name) for name in _wrapped_names(thing) if getattr(thing, name) is not None]
        if isinstance(thing, types.FunctionType) and is_users(thing):
            links += [Link(cell_of, name) for name in thing.__code__.co_freevars]
        return links

    # Arrays, generators and opaque objects

    def header(self, thing: object) -> object:
        """Return a value that takes no time to compute, and that differs after some changes."""
        return (thing.shape, thing.dtype) if isinstance(thing, np.ndarray) else None

    def is_trainable(self, array: object) -> bool:
        """Return whether an array can get a gradient. NumPy's never do."""
        return False

    def num_bytes(self, array: object) -> int:
        """Return the size of an array's elements."""
        return cast(np.ndarray, array).nbytes

    def memory_of(self, array: object) -> memoryview | None:
        """Return a live view of an array's bytes, or None if they are not contiguous."""
        assert isinstance(array, np.ndarray)
        return array.reshape(-1).view(np.uint8).data if array.flags.c_contiguous else None

    def addresses_of(self, arrays: list[object]) -> object:
        """Return a value that differs after one of the arrays has got other memory. NumPy's arrays never do."""
        return None

    def summary(self, thing: object, kind: Kind) -> object:
        """Return a value that differs after any change. This reads the whole object."""
        if self._summaries is not None and id(thing) in self._summaries:
            return self._summaries[id(thing)][1]
        summary = checksum(self._bytes_of(thing)) if kind is Kind.ARRAY else digest_of(thing, self.rules)
        if self._summaries is not None:
            self._summaries[id(thing)] = thing, summary
        return summary

    def _bytes_of(self, array: object) -> np.ndarray:
        return cast(np.ndarray, array)

    @contextlib.contextmanager
    def reading_once(self) -> Iterator[None]:
        """Return a context manager in which nothing changes, so that `summary` reads each object at most once."""
        self._summaries = {}
        try:
            yield
        finally:
            self._summaries = None

    # Changing a copy in place

    def can_overwrite(self, thing: object, kind: Kind) -> bool:
        """Return whether `overwrite` works for a copy of an object."""
        if kind is Kind.CONTAINER:
            return type(thing) in _PLAIN_CONTAINERS
        if kind is Kind.ARRAY:
            return not isinstance(thing, np.ndarray) or thing.flags.writeable
        return kind is Kind.GENERATOR

    def content_of(self, thing: object) -> object:
        """Return a new object with the current content of `thing`, for `overwrite`."""
        if isinstance(thing, np.ndarray):
            return thing.view()
        if isinstance(thing, dict):
            return list(thing.items())
        if isinstance(thing, (types.CellType, *_MUTABLE_CONTAINERS)):
            return items_in(thing)
        return generators.state_of(cast("generators.Generator", thing))

    def overwrite(self, copy: object, content: object) -> None:
        """Replace the content of `copy` with a result of `content_of`."""
        items = cast(list[object], content)
        if isinstance(copy, np.ndarray) and isinstance(content, np.ndarray):
            if copy.shape != content.shape:
                copy.resize(content.shape, refcheck=False)
            np.copyto(copy, content)
        elif isinstance(copy, types.CellType) and items:
            copy.cell_contents = items[0]
        elif isinstance(copy, types.CellType):
            del copy.cell_contents
        elif isinstance(copy, dict):
            copy.clear()
            for key, value in cast(list[tuple[object, object]], items):
                copy[key] = value
        elif isinstance(copy, set):
            copy.clear()
            copy.update(items)
        elif isinstance(copy, list | collections.deque):
            copy.clear()
            copy.extend(items)
        else:
            generators.set_state(cast("generators.Generator", copy), content)


def _wrapped_names(wrapper: object) -> tuple[str, ...]:
    """Return the attributes through which a function, a method or the like refers to other objects."""
    if isinstance(wrapper, types.FunctionType) and is_users(wrapper):
        return "__defaults__", "__kwdefaults__", "__dict__"
    for kind, names in _WRAPPED.items():
        if isinstance(wrapper, kind):
            return names
    # Skip the closure of a library's decorator, which may hold caches that differ harmlessly.
    if "__wrapped__" in vars(wrapper):
        return ("__wrapped__",)
    return () if is_importable(wrapper) else ("__closure__",)


def _is_pickled_as_attributes(cls: type) -> bool:
    """Return whether the attributes are all that pickle copies of an instance."""
    if cls is types.SimpleNamespace:
        return True
    if not (cls.__dictoffset__ or slots_of(cls)) or cls in Packer.dispatch_table:
        return False
    defined = {name for base in cls.__mro__[:-1] for name in vars(base)}
    if defined & {"__reduce__", "__reduce_ex__"}:
        return False
    # A user's `__getstate__` usually only leaves out some attributes. The chief checks that when it sends one.
    return "__getstate__" not in defined or is_users(cls)
