"""Numbers the objects that the user's function can reach, and finds their changes.

Each mutable object that a worker can find in its copy is a *node*. A node has *entries*, which are sent one by one: an
entry for each variable of an instance, a class or a module, or else one entry for the whole content. An entry covers
all that it refers to, except other nodes, which its pickle names by number. So a changed number does not send the array
beside it again.

Only the objects that exist when the job is pickled become nodes. A later object is part of each entry that holds it.
"""

from __future__ import annotations

import collections
import dataclasses
import functools
import gc
import sys
import types
from collections.abc import Callable, Collection, Container, Hashable, Iterable, Iterator, Mapping
from typing import NamedTuple, cast

from gradquorum.pool.generators import is_own_generator
from gradquorum.pool.installed import is_users
from gradquorum.pool.mirror.anatomy import SCALARS, Anatomy, Kind, Link, attributes_of, cell_of, variable
from gradquorum.pool.mirror.reach import Reach, variables_of_class
from gradquorum.pool.mirror.snapshots import Items, Snapshot, is_same
from gradquorum.pool.mirror.worker import ABSENT, Layout, Place
from gradquorum.pool.pickling import is_imported_by_name
from gradquorum.pool.variables import module_name_of

_MAX_NODES = 2048
"""The nodes that the function, or one attached attribute, can have. Checking a node costs more than checking a part."""


@dataclasses.dataclass(slots=True)
class _Entry:
    """The record of one entry."""

    value: object
    snapshot: Snapshot | None
    """None if only the value's identity counts."""
    is_due: bool = False
    """Whether the entry must be sent even if it has not changed."""


@dataclasses.dataclass(slots=True)
class _Node:
    number: int
    thing: object
    label: str
    """A name of the object, for messages."""
    is_root: bool
    """Whether this is a class or a dict of global variables, which code refers to without any entry."""
    variables: Items | None = None
    """The names and values of the object's variables, or None if it has one entry for its whole content."""
    entries: dict[str | None, _Entry] = dataclasses.field(default_factory=dict)
    watched: list[tuple[str | None, _Entry]] = dataclasses.field(default_factory=list)
    """The entries that can change in place."""


class Change(NamedTuple):
    """An entry that has changed."""

    node: _Node
    name: str | None

    @property
    def place(self) -> Place:
        """The entry's key."""
        return Place(self.node.number, self.name)

    @property
    def label(self) -> str:
        """A name of the entry, for messages."""
        return _label(self.node, self.name)

    def value(self) -> object:
        """Return the entry's current value."""
        owner = self.node.thing
        if self.name is None:
            return owner
        try:
            return owner[self.name] if isinstance(owner, dict) else variable(owner, self.name)
        except (KeyError, AttributeError):
            return ABSENT


class ObjectGraph:
    """The nodes of one job.

    Attributes:
        reach: the code that the function may run.
        references: the numbers of the nodes that a pickle may name, by `id`. Pickle never shares a cell.
    """

    def __init__(
        self,
        function: object,
        what: str,
        anatomy: Anatomy,
        instances: Iterable[object] = (),
        more_code: Iterable[object] = (),
    ) -> None:
        """Record the state of all that `function` can reach.

        Args:
            function: the user's function.
            what: the function's name in messages.
            anatomy: takes the objects apart.
            instances: objects of the job that the function also gets, and whose attributes the caller watches itself.
            more_code: functions, classes and modules that the function cannot reach yet.
        """
        self.anatomy = anatomy
        more_code = list(more_code)
        self.reach = Reach(anatomy, [function, *more_code], instances)
        self._numbers: dict[int, tuple[int, object]] = {}
        """The number of each object on the way to a node, by `id`. Holding the object keeps its `id` from reuse."""
        self._layout = Layout({}, {}, {})
        self._nodes: dict[int, _Node] = {}
        self.references: dict[int, int] = {}
        self._unopened = collections.deque[_Node]()
        self._max_nodes = _MAX_NODES
        self._attached: dict[Hashable, set[int]] = {}
        """The `id` of the nodes that each attached attribute refers to."""
        self._has_lost_nodes = False
        root = [function]
        self._layout.roots[self._number(root)] = root
        self._add_node(root, what)
        self._attached[None] = {id(root)}
        self._layout.roots[self._number(more_code)] = more_code  # This sends their global variables.
        self._add_definitions()
        self._open_nodes()

    # Numbering the objects

    def _number(self, thing: object) -> int:
        return self._numbers.setdefault(id(thing), (len(self._numbers), thing))[0]

    def _add_link(self, parent: object, link: Link, child: object) -> None:
        self._layout.links.setdefault(self._number(parent), []).append((link, self._number(child)))

    def _add_node(self, thing: object, label: str, *, is_root: bool = False) -> None:
        if id(thing) not in self._nodes:
            node = self._nodes[id(thing)] = _Node(self._number(thing), thing, label, is_root)
            self._unopened.append(node)
            if not isinstance(thing, types.CellType) and not (isinstance(thing, type) and is_imported_by_name(thing)):
                self.references[id(thing)] = node.number

    def _add_definitions(self) -> None:
        """Make a node of each class and each dict of global variables that the code uses."""
        for function in self.reach.functions.values():
            if (name := module_name_of(function)) is not None:
                self._add_module(name)
            elif id(function.__globals__) not in self._nodes:
                self._layout.roots[self._number(function)] = function
                self._add_link(function, Link(getattr, "__globals__"), function.__globals__)
                self._add_node(function.__globals__, "", is_root=True)
        for definition in self.reach.definitions.values():
            if isinstance(definition, types.ModuleType):
                self._add_module(definition.__name__)
                continue
            self._add_node(definition, definition.__qualname__, is_root=True)
            if is_imported_by_name(definition):
                module = self._add_module(definition.__module__)
                self._add_link(module, Link(_defined_in, definition.__qualname__), definition)
            else:
                self._layout.roots[self._number(definition)] = definition

    def _add_module(self, name: str) -> object:
        module = sys.modules.get(name)
        if module is not None and id(vars(module)) not in self._nodes:
            self._layout.modules[self._number(module)] = name
            self._add_link(module, Link(getattr, "__dict__"), vars(module))
            self._add_node(vars(module), name, is_root=True)
        return module

    def _connect(self, parent: object, link: Link, value: object, label: str, seen: set[int]) -> set[int]:
        """Make nodes of `value`, or of what it wraps, and link them to `parent`. Return their ids."""
        if type(value) in SCALARS:
            return set()
        kind = self.anatomy.kind_of(value)
        can_be_node = kind is Kind.INSTANCE or self.anatomy.can_overwrite(value, kind)
        if id(value) in self._nodes or (can_be_node and len(self._nodes) < self._max_nodes):
            self._add_link(parent, link, value)
            self._add_node(value, label)
            return {id(value)}
        if kind is not Kind.WRAPPER or id(value) in seen:
            return set()
        seen.add(id(value))
        nodes = self._connect_parts(value, label, seen)
        # A function that is pickled by value has its own copy of the global variables, unless it is part of the job.
        if isinstance(value, types.FunctionType) and is_users(value) and module_name_of(value) is None:
            nodes |= self._connect(value, Link(getattr, "__globals__"), value.__globals__, "", seen)
        if nodes:
            self._add_link(parent, link, value)
        return nodes

    def _connect_parts(self, thing: object, label: str, seen: set[int]) -> set[int]:
        nodes = set[int]()
        for link in self.anatomy.links(thing):
            nodes |= self._connect(thing, link, link.follow(thing, link.key), _label_of_part(thing, link, label), seen)
        return nodes

    def _open_nodes(self) -> None:
        """Give each new node its entries, which may add more nodes."""
        while self._unopened:
            node = self._unopened.popleft()
            kind = self.anatomy.kind_of(node.thing)
            if not (node.is_root or kind is Kind.INSTANCE):
                borders = self._connect_parts(node.thing, node.label, set()) if kind is Kind.CONTAINER else ()
                node.entries[None] = self._first_entry(node.thing, borders, opens_value=True)
            else:
                follow = dict.__getitem__ if isinstance(node.thing, dict) else variable
                for name, value in self._variables(node).items():
                    node.entries[name] = _Entry(value, None)
                    if type(value) not in SCALARS:
                        borders = self._connect(node.thing, Link(follow, name), value, _label(node, name), set())
                        node.entries[name] = self._first_entry(value, borders)
            _list_watched(node)

    def _first_entry(self, value: object, borders: Container[int], *, opens_value: bool = False) -> _Entry:
        snapshot = Snapshot(value, self.anatomy, borders, opens_value=opens_value)
        # A worker cannot find a generator that is no node, but a parcel lists the generators in it.
        is_due = snapshot.has_generator and not (opens_value and is_own_generator(value))
        return _Entry(value, snapshot, is_due)

    def _variables(self, node: _Node) -> Mapping[str, object]:
        """Return the variables of a node that are entries, and remember all its variables in `node.variables`."""
        owner = node.thing
        if not node.is_root:
            attributes, containers = attributes_of(owner)
            node.variables = Items(containers, attributes)
            return attributes
        # A class has only a read-only view of its dict.
        [space] = [owner] if isinstance(owner, dict) else gc.get_referents(vars(owner))
        node.variables = Items([space], space.copy())
        return variables_of_class(owner) if isinstance(owner, type) else self.reach.globals_in(space)

    def attach(self, key: Hashable, instance: object, name: str, label: str) -> Container[int]:
        """Watch what an attribute of one of the `instances` holds, until `detach` gets this key.

        Returns:
            The `id` of each node that the attribute refers to. The caller must watch the rest.
        """
        self._max_nodes = len(self._nodes) + _MAX_NODES
        nodes = self._connect(instance, Link(variable, name), variable(instance, name), label, set())
        if nodes:
            self._layout.roots[self._number(instance)] = instance
            self._attached[key] = nodes
            self._open_nodes()
        return nodes

    def detach(self, key: Hashable) -> None:
        """Undo `attach`."""
        if self._attached.pop(key, None):
            self._has_lost_nodes = True

    def layout(self) -> Layout:
        """Return the argument of `WorkerMirror`, to pickle with the job. Call this once, after `attach`."""
        layout = self._layout
        self._numbers = {}
        self._layout = Layout({}, {}, {})
        return layout

    def root_references(self) -> dict[int, int]:
        """Return the part of `references` for classes and dicts of global variables."""
        return {key: number for key, number in self.references.items() if self._nodes[key].is_root}

    # Finding changes

    def changes(self, has_changed: Callable[[Snapshot, Callable[[], str]], bool]) -> Iterator[Change]:
        """Yield the entries that differ from their records. `has_changed` gets a snapshot, and a way to name it."""
        for node in self._nodes.values():
            assigned = self._assigned(node) if node.variables is not None and node.variables.have_changed() else ()
            for name in assigned:
                yield Change(node, name)
            for name, entry in node.watched:
                if name in assigned or entry.snapshot is None:
                    continue
                if entry.is_due or has_changed(entry.snapshot, functools.partial(_label, node, name)):
                    yield Change(node, name)

    def _assigned(self, node: _Node) -> Collection[str | None]:
        """Return the names of a node's variables that were assigned or deleted."""
        variables = self._variables(node)
        names = [*variables, *(node.entries.keys() - variables.keys())]
        return dict.fromkeys(
            name
            for name in names
            if name not in node.entries or not is_same(node.entries[name].value, variables.get(cast(str, name), ABSENT))
        )

    def accept(self, change: Change, value: object) -> None:
        """Record the new value of an entry."""
        node, name = change
        entry = _Entry(value, Snapshot(value, self.anatomy, self.references, opens_value=name is None))
        old = node.entries.pop(name, None)
        if old is not None and not _borders(old) <= _borders(entry):
            self._has_lost_nodes = True
        if value is not ABSENT:
            node.entries[name] = entry
        _list_watched(node)

    def drop_unreachable(self) -> None:
        """Stop watching the nodes that nothing refers to any more, so that they cost no time, and can be freed."""
        if not self._has_lost_nodes:
            return
        self._has_lost_nodes = False
        found = [key for key, node in self._nodes.items() if node.is_root]
        found += [key for keys in self._attached.values() for key in keys]
        reached = set[int]()
        for key in found:  # The list grows as we iterate.
            if key not in reached and key in self._nodes:
                reached.add(key)
                found += [other for entry in self._nodes[key].entries.values() for other in _borders(entry)]
        for key in self._nodes.keys() - reached:
            del self._nodes[key]
            self.references.pop(key, None)


def _defined_in(module: object, path: str) -> object:
    return functools.reduce(variable, path.split("."), module)


def _label(node: _Node, name: str | None) -> str:
    return ".".join(filter(None, (node.label, name)))


def _label_of_part(whole: object, link: Link, label: str) -> str:
    if link.follow is cell_of:
        return str(link.key)
    if isinstance(whole, types.MethodType) and link.key == "__self__":
        return type(whole.__self__).__name__
    return f"{label}[{link.key!r}]" if isinstance(whole, dict) else label


def _borders(entry: _Entry) -> set[int]:
    return set() if entry.snapshot is None else entry.snapshot.borders


def _list_watched(node: _Node) -> None:
    node.watched = [(name, entry) for name, entry in node.entries.items() if entry.snapshot]
