"""Chooses the store of a sparse accumulator in a TensorFlow 1 graph, and shares it by name."""

from __future__ import annotations

import weakref
from typing import TypeVar

import tensorflow as tf

from gradquorum.api.argument_types import DTypeLike
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.specs import Reduction, SparseSpec
from gradquorum.core.system.locks import new_lock
from gradquorum.tensorflow.session import native
from gradquorum.tensorflow.session.gated import AbstractGatedBackend, Location
from gradquorum.tensorflow.session.python import PythonBackend
from gradquorum.tensorflow.session.tickets import TicketStore

Store = TypeVar("Store", TicketStore, native.NativeStore)

_stores: weakref.WeakKeyDictionary[
    tf.Graph, weakref.WeakValueDictionary[tuple[str, str], TicketStore | native.NativeStore]
] = weakref.WeakKeyDictionary()
"""The store of each accumulator that has a `shared_name`, by graph and then by ``(container, shared_name)``."""
_python_stores: weakref.WeakValueDictionary[tuple[str, str, SparseSpec], TicketStore] = weakref.WeakValueDictionary()
"""The stores in Python that have a `shared_name`, by ``(container, shared_name, spec)``."""
_stores_lock = new_lock()


def sparse_backend(
    dtype: DTypeLike, shape: tf.TensorShape, shared_name: str | None, name: str, reduction_type: Reduction
) -> AbstractGatedBackend:
    """Return the backend of a new accumulator in the current graph.

    Raises:
        InvalidArgumentError: an argument is invalid, or the accumulator with this shared name has another spec.
    """
    spec, location = SparseSpec(dtype, shape, reduction_type), Location.current(shared_name)
    if spec.dtype.name in native.DTYPES and native.why_unavailable() is None:
        return native.NativeBackend(_shared(native.NativeStore(spec, location), location), location, name)
    store = TicketStore(spec)
    if shared_name:  # The sessions of an in-process server share a named gate, even across graphs.
        with _stores_lock:
            store = _python_stores.setdefault((location.container, shared_name, spec), store)
    return PythonBackend(_shared(store, location), shared_name, name)


def _shared(new: Store, location: Location) -> Store:
    """Return the store that the graph already has at this location, or else the new one."""
    graph, container, shared_name = location
    if not shared_name:
        return new
    with _stores_lock:
        store = _stores.setdefault(graph, weakref.WeakValueDictionary()).setdefault((container, shared_name), new)
    if store.spec != new.spec:
        raise InvalidArgumentError(
            f"shared_name {shared_name!r}: expected the spec it was made with, {store.spec.describe()}, got "
            f"{new.spec.describe()}"
        )
    assert isinstance(store, type(new))  # The spec decides the kind of store.
    return store
