"""The chief's side of the mirror: numbers the objects that the user's function can reach, and pickles their changes.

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
from collections.abc import Callable, Container, Hashable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, nullcontext
from typing import cast

from gradquorum.pool.generators import is_own_generator
from gradquorum.pool.installed import is_users
from gradquorum.pool.mirror.anatomy import SCALARS, Anatomy, Kind, Link, attributes_of, variable
from gradquorum.pool.mirror.costs import SlowValues, warn_of_slow_reads
from gradquorum.pool.mirror.packing import ChangePacker
from gradquorum.pool.mirror.reach import Reach, variables_of_class
from gradquorum.pool.mirror.snapshots import Items, Snapshot, is_same
from gradquorum.pool.mirror.worker import ABSENT, Layout, Place
from gradquorum.pool.pickling import Call, Reducer, is_imported_by_name
from gradquorum.pool.unsent import Unsent
from gradquorum.pool.variables import module_name_of
from gradquorum.pool.worker import Parcel

_MAX_NODES = 2048
"""The nodes that the function, or one attached attribute, can have. Checking a node costs more than checking a part."""
_SLOW_SHARE = 0.25
"""Warn if reading one value takes this share of the steps."""


@dataclasses.dataclass(slots=True)
class _Entry:
    """What the workers have of one entry."""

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


class ChiefMirror:
    """The originals of one job. To pickle the job, first call `attach` as needed, and then `layout`.

    Attributes:
        parcels: the latest change of each entry that has changed.
        is_outdated: whether the workers need a new job, for example because a change has brought in new code.
        late_code: the functions, classes and modules that changes have brought in, for the next job's mirror.
    """

    def __init__(
        self,
        function: object,
        what: str,
        anatomy: Anatomy,
        *,
        is_inline: bool,
        instances: Iterable[object] = (),
        late_code: Iterable[object] = (),
    ) -> None:
        """Record the state of all that `function` can reach.

        Args:
            function: the user's function.
            what: the function's name in messages.
            anatomy: takes the objects apart.
            is_inline: whether the worker runs in this process.
            instances: objects of the job that the function also gets, and whose attributes the caller sends itself.
            late_code: the last mirror's. A loop that alternates between two functions then needs only two new jobs.
        """
        self._anatomy = anatomy
        self._is_inline = is_inline
        self.late_code = list(late_code)
        self._reach = Reach(anatomy, [function, *self.late_code], instances)
        self.parcels: dict[Hashable, Parcel] = {}
        self.is_outdated = False
        self._numbers: dict[int, tuple[int, object]] = {}
        """The number of each object on the way to a node, by `id`. Holding the object keeps its `id` from reuse."""
        self._layout = Layout({}, {}, {}, ())
        self._nodes: dict[int, _Node] = {}
        self._references: dict[int, int] = {}
        """The numbers of the nodes that a pickle may name, by `id`. Cells are missing: pickle never shares them."""
        self._unopened = collections.deque[_Node]()
        self._max_nodes = _MAX_NODES
        self._attached: dict[Hashable, set[int]] = {}
        """The `id` of the nodes that each attached attribute refers to."""
        self._reads = SlowValues(_SLOW_SHARE, warn_of_slow_reads)
        self._has_lost_nodes = False
        root = [function]
        self._layout.roots[self._number(root)] = root
        self._add_node(root, what)
        self._attached[None] = {id(root)}
        self._layout.roots[self._number(self.late_code)] = list(self.late_code)  # This sends their global variables.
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
                self._references[id(thing)] = node.number

    def _add_definitions(self) -> None:
        """Make a node of each class and each dict of global variables that the code uses."""
        for function in self._reach.functions.values():
            if (name := module_name_of(function)) is not None:
                self._add_module(name)
            elif id(function.__globals__) not in self._nodes:
                self._layout.roots[self._number(function)] = function
                self._add_link(function, Link(getattr, "__globals__"), function.__globals__)
                self._add_node(function.__globals__, "", is_root=True)
        for definition in self._reach.definitions.values():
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
        kind = self._anatomy.kind_of(value)
        can_be_node = kind is Kind.INSTANCE or self._anatomy.can_overwrite(value, kind)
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
        for link in self._anatomy.links(thing):
            nodes |= self._connect(thing, link, link.follow(thing, link.key), label, seen)
        return nodes

    def _open_nodes(self) -> None:
        """Give each new node its entries, which may add more nodes."""
        while self._unopened:
            node = self._unopened.popleft()
            kind = self._anatomy.kind_of(node.thing)
            if not (node.is_root or kind is Kind.INSTANCE):
                borders = self._connect_parts(node.thing, node.label, set()) if kind is Kind.CONTAINER else ()
                node.entries[None] = self._first_entry(node.thing, borders, opens_value=True)
            else:
                follow = dict.__getitem__ if isinstance(node.thing, dict) else variable
                for name, value in self._variables(node).items():
                    node.entries[name] = _Entry(value, None)
                    if type(value) not in SCALARS and self._reach.is_read(node.thing, name):
                        borders = self._connect(node.thing, Link(follow, name), value, _label(node, name), set())
                        node.entries[name] = self._first_entry(value, borders)
            _list_watched(node)

    def _first_entry(self, value: object, borders: Container[int], *, opens_value: bool = False) -> _Entry:
        snapshot = Snapshot(value, self._anatomy, borders, self._reach.is_read, opens_value=opens_value)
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
        variables = space.copy()
        node.variables = Items([space], variables)
        variables = variables_of_class(owner) if isinstance(owner, type) else variables
        return {name: value for name, value in variables.items() if self._reach.is_read(owner, name)}

    def attach(self, key: Hashable, instance: object, name: str) -> Container[int]:
        """Mirror what an attribute of one of the `instances` holds, until `pack` sends the attribute with this key.

        Returns:
            The `id` of each mirrored object that the attribute refers to. The caller must watch the rest.
        """
        self._max_nodes = len(self._nodes) + _MAX_NODES
        nodes = self._connect(instance, Link(variable, name), variable(instance, name), name, set())
        if nodes:
            self._layout.roots[self._number(instance)] = instance
            self._attached[key] = nodes
            self._open_nodes()
        return nodes

    def layout(self) -> Layout:
        """Return the argument of `WorkerMirror`, to pickle with the job."""
        layout = self._layout._replace(originals=frozenset(self._nodes) if self._is_inline else ())
        self._numbers = {}
        self._layout = Layout({}, {}, {}, ())
        return layout

    # Finding and sending changes

    def is_read(self, instance: object, name: str) -> bool:
        """Return whether the function may read an attribute of an instance."""
        return self._reach.is_read(instance, name)

    def update(self, sending: Callable[[str], AbstractContextManager[object]] = nullcontext) -> None:
        """Add a parcel for each entry that has changed since the last call, each inside ``sending(its name)``."""
        changes = [(node, *change) for node in self._nodes.values() for change in self._changes(node)]
        for node, name, value in changes:
            with sending(_label(node, name)):
                self._send(node, name, value)
        if self._has_lost_nodes:
            self._drop_unreachable()

    def _changes(self, node: _Node) -> Iterator[tuple[str | None, object]]:
        assigned: dict[str | None, object] = {}
        if node.variables is not None and node.variables.have_changed():
            variables = self._variables(node)
            for name in *variables, *(node.entries.keys() - variables.keys()):
                value = variables.get(cast(str, name), ABSENT)
                if name not in node.entries or not is_same(node.entries[name].value, value):
                    assigned[name] = value
            yield from assigned.items()
        for name, entry in node.watched:
            if name in assigned or entry.snapshot is None:
                continue
            if entry.is_due or self.has_changed(entry.snapshot, functools.partial(_label, node, name)):
                yield name, entry.value

    def has_changed(self, snapshot: Snapshot, name: Callable[[], str]) -> bool:
        """Return whether a value has changed in place. Warn if reading it slows the steps down."""
        if not snapshot.is_large:
            return snapshot.has_changed()
        with self._reads.timing(name()):
            return snapshot.has_changed()

    def _send(self, node: _Node, name: str | None, value: object) -> None:
        """Pickle an entry's new value, and record it."""
        entry = _Entry(value, None)
        label = _label(node, name)
        if name is None or self._reach.is_read(node.thing, name):
            is_whole = name is None
            entry.snapshot = Snapshot(value, self._anatomy, self._references, self._reach.is_read, opens_value=is_whole)
            sent = self._anatomy.content_of(value) if is_whole else value
        elif self._anatomy.kind_of(value) is Kind.CONSTANT:
            sent = value
        else:
            sent = Call(Unsent, (_unmentioned(label, name),))
        old = node.entries.pop(name, None)
        if old is not None and not _borders(old) <= _borders(entry):
            self._has_lost_nodes = True
        if value is not ABSENT:
            node.entries[name] = entry
        _list_watched(node)
        if name is None or node.is_root or self._is_copied(node.thing, name, value):
            content = self._pack(sent, label, self._anatomy.rules.reduce, self._references)
            self.parcels[Place(node.number, name)] = Parcel(content)

    def _is_copied(self, instance: object, name: str, value: object) -> bool:
        """Return whether pickling an instance would copy an attribute as it is, despite the user's `__getstate__`."""
        get_state = type(instance).__getstate__
        if value is ABSENT or not (isinstance(get_state, types.FunctionType) and is_users(get_state)):
            return True
        state = instance.__getstate__()
        if isinstance(state, dict) and (name not in state or state[name] is None or is_same(state[name], value)):
            return name in state and is_same(state[name], value)
        self.is_outdated = True
        return False

    def _drop_unreachable(self) -> None:
        """Stop watching the nodes that nothing refers to any more, so that they cost no time, and can be freed."""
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
            self._references.pop(key, None)

    def pack(self, key: Hashable, value: object, what: str, reduce: Reducer) -> bytes:
        """Pickle the new value of an attribute of one of the `instances` in full, for `WorkerMirror.unpack`."""
        if self._attached.pop(key, None):
            self._has_lost_nodes = True
        roots = {key: number for key, number in self._references.items() if self._nodes[key].is_root}
        return self._pack(value, what, reduce, roots)

    def _pack(self, value: object, what: str, reduce: Reducer, references: Mapping[int, int]) -> bytes:
        packer = ChangePacker(self._anatomy.rules.known, self._reach, references, stays_here=self._is_inline)
        content = packer.pack(value, what, reduce)
        self.late_code += packer.new_code
        self.is_outdated |= bool(packer.new_code)
        return content


def _defined_in(module: object, path: str) -> object:
    return functools.reduce(variable, path.split("."), module)


def _label(node: _Node, name: str | None) -> str:
    return ".".join(filter(None, (node.label, name)))


def _borders(entry: _Entry) -> set[int]:
    return set() if entry.snapshot is None else entry.snapshot.borders


def _list_watched(node: _Node) -> None:
    node.watched = [(name, entry) for name, entry in node.entries.items() if entry.snapshot]


def _unmentioned(label: str, name: str) -> str:
    return (
        f"{label}: the loop's body has assigned this attribute, and a library reads it in a worker. The pool sends an "
        f"assigned object only if your own code in the workers mentions the attribute; add a line there that reads "
        f"`.{name}`"
    )
