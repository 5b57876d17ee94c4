"""Finds a model's accumulators for a checkpoint, and hides them from a SavedModel.

TensorFlow's own accumulators are not trackable, so programs keep them anywhere, as in a dict by `variable.ref()`.
TensorFlow has no hooks for any of this, so we wrap the methods that list an object's children.
"""

from __future__ import annotations

import functools
import logging
import weakref
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from types import ModuleType
from typing import TypeGuard, TypeVar, cast

from tensorflow.python.checkpoint.graph_view import ObjectGraphView
from tensorflow.python.saved_model.save import _AugmentedGraphView
from tensorflow.python.saved_model.save_context import in_save_context
from tensorflow.python.trackable import data_structures
from tensorflow.python.trackable.autotrackable import AutoTrackable
from tensorflow.python.trackable.base import Trackable

_T = TypeVar("_T")
_Members = Iterable[tuple[object, object]]
_CONTAINERS = dict, list, tuple, set, frozenset, deque
_PROXIES = type(data_structures.wrap_or_unwrap({})), type(data_structures.wrap_or_unwrap(([],)))
_SCALARS = {str, bytes, int, float, bool, type(None)}
_FRAMEWORKS = "tensorflow.", "keras.", "tf_keras.", "gradquorum."
_MAX_DEPTH = 32
"""The search ends at this depth, because a long chain of the program's objects would overflow the stack."""
_MAX_LENGTH = 20_000
"""A longer container holds data, such as a vocabulary. Searching it would slow every save down."""

_logger = logging.getLogger("gradquorum")
_visited_layers: weakref.WeakValueDictionary[int, Trackable] = weakref.WeakValueDictionary()
"""The Keras 3 layers that a checkpoint has visited, by id. They may hold the state of accumulators yet to come."""
_unreported: weakref.WeakValueDictionary[int, Trackable] = weakref.WeakValueDictionary()
"""The trackable accumulators that were never reported as left out, by id. A save that has them all needs no search."""
_not_found: weakref.WeakSet[Trackable] = weakref.WeakSet()
"""The accumulators for which a search has given up, and has said so."""


def track_in_containers(kind: type) -> None:
    """Make checkpoints store the accumulators, which are of `kind`, wherever they can, and warn of the others."""
    for wrapper in data_structures.ListWrapper, type(data_structures.wrap_or_unwrap({})):
        _skip_if_untrackable(wrapper, kind)
    _track_in_keras(kind)
    _hide_from_saved_models(kind)
    _report_omissions(kind)


def expect_in_checkpoints(accumulator: Trackable) -> None:
    """Make a checkpoint warn if its objects hold this accumulator, but it cannot be stored."""
    _unreported[id(accumulator)] = accumulator


def restore_late_arrivals() -> None:
    """Restore the accumulators that were put into a Keras 3 container after the restore, as by `build`."""
    for key, layer in _visited_layers.copy().items():
        if any(name.endswith("]") for name in layer._deferred_dependencies):  # noqa: SLF001
            layer._trackable_children()  # noqa: SLF001
        else:
            _visited_layers.pop(key, None)


def _track_in_keras(kind: type) -> None:
    """Give a layer children such as ``accumulators[0]``, because Keras 3 hides its lists and dicts from checkpoints."""
    original = AutoTrackable._trackable_children  # noqa: SLF001

    @functools.wraps(original)
    def children(owner: Trackable, save_type: str = "checkpoint", **kwargs: object) -> object:
        found = original(owner, save_type, **kwargs)
        if save_type != "checkpoint" or not any(base.__name__ == "KerasAutoTrackable" for base in type(owner).__mro__):
            return found
        _visited_layers[id(owner)] = owner
        seen = {id(owner), *map(id, _tracked_in(found.values()))}
        for attribute, value in _stable_members(owner):
            for name, one in _search(str(attribute), value, kind, _stable_members, seen):
                if issubclass(type(one), kind):
                    found[name] = one
                    owner._handle_deferred_dependencies(name, one)  # noqa: SLF001
        return found

    AutoTrackable._trackable_children = children  # noqa: SLF001


def _hide_from_saved_models(kind: type) -> None:
    """Leave accumulators out, because loading would put placeholders into the attributes that held them."""
    original = ObjectGraphView.list_children

    def is_hidden(child: object) -> bool:
        if isinstance(child, tuple):  # TensorFlow tracks a tuple only for the sake of its elements.
            return {isinstance(one, kind) for one in _trackables_in(child)} == {True}
        return isinstance(child, kind)

    @functools.wraps(original)
    def list_children(view: ObjectGraphView, obj: Trackable, save_type: str = "checkpoint", **kwargs: object) -> object:
        children = original(view, obj, save_type, **kwargs)
        if save_type == "checkpoint":
            return children
        return [child for child in children if not (isinstance(obj, kind) or is_hidden(child.ref))]

    ObjectGraphView.list_children = list_children


def _report_omissions(kind: type) -> None:
    """Warn once of each accumulator that a checkpoint's objects hold, but that it does not store."""
    original = ObjectGraphView.breadth_first_traversal

    @functools.wraps(original)
    def traverse(view: ObjectGraphView) -> object:
        nodes, _ = result = original(view)
        if in_save_context() or isinstance(view, _AugmentedGraphView):  # These belong to a SavedModel.
            return result
        stored = set(map(id, nodes))
        alive = [ref() for ref in _unreported.valuerefs()]
        if missing := [one for one in alive if one is not None and id(one) not in stored]:
            _warn_if_held(missing, nodes, kind)
        return result

    ObjectGraphView.breadth_first_traversal = traverse


def _warn_if_held(missing: list[Trackable], nodes: list[Trackable], kind: type) -> None:
    seen = {id(node) for node in nodes if not isinstance(node, _CONTAINERS)}
    found = [
        (f"{type(node).__name__}.{attribute}", one)
        for node in nodes
        if isinstance(node, AutoTrackable)
        for attribute, value in _stable_members(node)
        for _, one in _search("", value, kind, _all_members, seen)
    ]
    omitted, unsearched = set(), set()
    for place, one in found:
        if _unreported.pop(id(one), None) is not None:
            omitted.add(place)
        elif not issubclass(type(one), kind) and any(type(member) not in _SCALARS for _, member in _all_members(one)):
            unsearched.add(place)
    if omitted:
        _logger.warning(
            "Checkpoints leave out the accumulators in %s, which TensorFlow cannot track. After a restore within a "
            "round, their gradients are missing, and take_grad may wait forever. Keep them in a tuple on the model "
            "to store them, or create all accumulators with trackable=False",
            ", ".join(sorted(omitted)),
        )
    if unsearched and any(id(one) in _unreported and one not in _not_found for one in missing):
        _not_found.update(missing)
        _logger.warning(
            "%s: too large or too deeply nested to search for the accumulators that this checkpoint leaves out. Keep "
            "them in a tuple on the model to store them, or create them with trackable=False",
            ", ".join(sorted(unsearched)),
        )


def _search(
    path: str, value: object, kind: type, members: Callable[[object], _Members], seen: set[int]
) -> Iterator[tuple[str, object]]:
    """Yield the accumulators in a value, and the objects at which the search gives up, with their paths.

    Skip the objects whose ids are in `seen`, and add to it.
    """
    if id(value) in seen:
        return
    if issubclass(type(value), kind):
        yield path, value
        return
    if path.count("[") > _MAX_DEPTH or (_is_container(value) and len(value) > _MAX_LENGTH):
        yield path, value
        return
    seen.add(id(value))
    for key, member in members(value):
        if type(member) not in _SCALARS:
            yield from _search(f"{path}[{key}]", member, kind, members, seen)


def _stable_members(value: object) -> _Members:
    """Return the members whose keys are the same in each run. A number as a key may be the `id` of a variable."""
    if _is_a(value, dict):
        return [(key, member) for key, member in list(value.items()) if isinstance(key, str)]
    if _is_a(value, list) or _is_a(value, tuple):
        return enumerate(value)
    if _is_a(value, AutoTrackable):  # The frameworks' own bookkeeping only repeats the other attributes.
        return sorted(item for item in vars(value).items() if item[0] != "_layers" and not item[0].startswith("_self_"))
    return ()


def _all_members(value: object) -> _Members:
    """Return the members of any container, model or object of the program."""
    if _is_a(value, dict):
        return enumerate(list(value.values()))
    if _is_container(value):
        return enumerate(list(value))
    kind = type(value)
    if issubclass(kind, (Trackable, ModuleType, type)) or str(kind.__module__).startswith(_FRAMEWORKS):
        return _stable_members(value)
    try:
        return list(object.__getattribute__(value, "__dict__").items())  # This bypasses the object's `__getattr__`.
    except (AttributeError, TypeError):
        return ()


def _is_container(value: object) -> TypeGuard[Collection[object]]:
    return issubclass(type(value), _CONTAINERS + _PROXIES)


def _is_a(value: object, kind: type[_T]) -> TypeGuard[_T]:
    """Do as `isinstance` does, but look only through TensorFlow's proxies. Other proxies may be lazy or dead."""
    return issubclass(type(value), (kind, *_PROXIES)) and isinstance(value, kind)


def _tracked_in(children: Iterable[Trackable]) -> Iterator[Trackable]:
    """Yield the children, with each container replaced by the objects that TensorFlow tracks in it."""
    for child in children:
        if isinstance(child, _CONTAINERS):
            yield from _tracked_in(cast(Trackable, child)._trackable_children().values())  # noqa: SLF001
        else:
            yield child


def _skip_if_untrackable(wrapper: type[Trackable], kind: type) -> None:
    """Keep a container saveable if only its accumulators are the obstacle.

    TensorFlow refuses to save a dict that maps a non-string key to a trackable object, and a list in which such an
    object was replaced or moved.
    """
    original = wrapper._trackable_children  # noqa: SLF001

    @functools.wraps(original)
    def children(container: Trackable, *args: object, **kwargs: object) -> object:
        try:
            return original(container, *args, **kwargs)
        except ValueError:
            # The base class still lists the objects that were removed from the container.
            tracked = Trackable._trackable_children(container)  # noqa: SLF001
            others = _other_children(container, kind)
            is_our_fault = any(isinstance(one, kind) for one in _trackables_in([container, tracked]))
            if not is_our_fault or any(tracked.get(name) is not value for name, value in others.items()):
                raise
        return others

    wrapper._trackable_children = children  # noqa: SLF001


def _other_children(container: Trackable, kind: type) -> dict[object, object]:
    """Return the elements that hold trackable objects of another kind, by their names in a checkpoint."""
    if not isinstance(container, Mapping):
        container = {str(index): value for index, value in enumerate(container)}
    return {
        name: value
        for name, value in container.items()
        if not all(isinstance(one, kind) for one in _trackables_in([value]))
    }


def _trackables_in(values: Iterable[object]) -> Iterator[Trackable]:
    for value in values:
        if isinstance(value, Mapping):
            yield from _trackables_in(value.values())
        elif isinstance(value, list | tuple):
            yield from _trackables_in(value)
        elif isinstance(value, Trackable):
            yield value
