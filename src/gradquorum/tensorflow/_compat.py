"""The private TensorFlow APIs that this package uses, and the features that need them.

A new release of TensorFlow may drop any of them. The package then still imports, and only the features that need the
missing name are off. Such a feature logs a warning when it is first used, or raises `ImportError` if going on could
give wrong results. `gradquorum doctor` lists them all.

This module omits the methods that subclasses override, such as `_copy_trackable_to_cpu`.
"""

# ruff: noqa: SLF001

from __future__ import annotations

import inspect
import logging
import os
import pkgutil
import threading
from collections.abc import Callable, Iterable, Mapping
from types import CodeType, SimpleNamespace
from typing import TYPE_CHECKING, Any, NamedTuple

import tensorflow as tf

FEATURES: list[Feature] = []


class Feature:
    """Something that works only if TensorFlow has certain private names.

    Attributes:
        names: whether TensorFlow has each of the names, by path.
    """

    def __init__(self, consequence: str) -> None:
        self.names: dict[str, bool] = {}
        self._consequence = consequence
        self._has_warned = False
        FEATURES.append(self)

    def needs(self, path: str) -> Any:
        """Return the object with this path below `tensorflow`, or None if it is missing."""
        found = _find(path)
        self.names[path] = found is not None
        return found

    def needs_attributes(self, path: str, *attributes: str) -> None:
        """Look for attributes in the function that uses them, because their objects do not exist yet."""
        code = getattr(inspect.unwrap(_find(path)), "__code__", None)
        for attribute in attributes:
            self.names[f"{path}.{attribute}"] = code is not None and attribute in code.co_names

    @property
    def is_available(self) -> bool:
        return all(self.names.values())

    def why_unavailable(self) -> str:
        missing = ", ".join(f"tf.{path.replace(':', '.').strip('.')}" for path, has in self.names.items() if not has)
        return (
            f"TensorFlow {tf.__version__} lacks {missing}, so {self._consequence}; "
            "upgrade gradquorum from a clone, or install an earlier TensorFlow"
        )

    def check(self) -> bool:
        """Return whether the feature is available. Warn once if it is not."""
        if not self.is_available and not self._has_warned:
            self._has_warned = True
            logging.getLogger("gradquorum").warning(self.why_unavailable())
        return self.is_available

    def require(self) -> None:
        """Raise `ImportError` unless the feature is available."""
        if not self.is_available:
            raise ImportError(self.why_unavailable())


def _find(path: str) -> Any:
    """Return the object with a path such as ``python.framework.ops:tensor_id`` or ``:Graph``, or None."""
    module, _, attribute = path.partition(":")
    try:
        return pkgutil.resolve_name(f"tensorflow.{module}".rstrip(".") + f":{attribute}")
    except (ImportError, AttributeError):
        return None


# Checkpoints

CHECKPOINTS = Feature("checkpoints neither store nor restore accumulators")
KERAS_CONTAINERS = Feature("checkpoints leave out the accumulators in a Keras 3 layer's lists and dicts")
WRAPPERS = Feature("a save fails if accumulators are in a dict with non-string keys, or were moved within a list")
RESTORES = Feature("pending gradients that are restored into a changed model are not rejected")
MULTI_WORKER_WARNING = Feature("a restore cannot warn that MultiWorkerMirroredStrategy's workers share one file")

_TRACKABLE = ":__internal__.tracking.Trackable"
_AUTO_TRACKABLE = ":__internal__.tracking.AutoTrackable"
_STRUCTURES = "python.trackable.data_structures"

if TYPE_CHECKING:
    from tensorflow.__internal__.tracking import Trackable as Trackable  # noqa: TID251
else:
    Trackable = CHECKPOINTS.needs(_TRACKABLE) or type("Trackable", (), {})
register_checkpoint_saver = CHECKPOINTS.needs("python.saved_model.registration:register_checkpoint_saver")
track = CHECKPOINTS.needs(f"{_TRACKABLE}._track_trackable")
"""Takes an object, its new child, and the child's name."""
ObjectGraphView = CHECKPOINTS.needs("python.checkpoint.graph_view:ObjectGraphView")
LIST_CHILDREN = "list_children"
"""The method of `ObjectGraphView` through which checkpoints and SavedModels find an object's children."""
CHECKPOINTS.needs(f"python.checkpoint.graph_view:ObjectGraphView.{LIST_CHILDREN}")
TRAVERSAL = "breadth_first_traversal"
"""The method of `ObjectGraphView` that returns all objects of a checkpoint, and their paths."""
WRAPPERS.needs(f"python.checkpoint.graph_view:ObjectGraphView.{TRAVERSAL}")

CHILDREN = "_trackable_children"
"""The method that returns an object's children by name."""
assigned_children = WRAPPERS.needs(f"{_TRACKABLE}.{CHILDREN}")
"""The base class's version of that method. It runs no checks, and lists even what was removed from a container."""
WRAPPER_CLASSES = WRAPPERS.needs(f"{_STRUCTURES}:ListWrapper"), WRAPPERS.needs(f"{_STRUCTURES}:_DictWrapper")
"""The classes that replace a list and a dict when they are assigned to a module."""

AutoTrackable = KERAS_CONTAINERS.needs(_AUTO_TRACKABLE)
KERAS_CONTAINERS.needs(f"{_TRACKABLE}.{CHILDREN}")
KERAS_CONTAINERS.needs(f"{_TRACKABLE}._deferred_dependencies")
restore_deferred = KERAS_CONTAINERS.needs(f"{_TRACKABLE}._handle_deferred_dependencies")
"""Takes an object, a name and a child, and restores the child if an earlier restore has left state for that name."""

_CHECKPOINT = "python.checkpoint.checkpoint"
TrackableSaver = RESTORES.needs(f"{_CHECKPOINT}:TrackableSaver")
RESTORES.needs(f"{_CHECKPOINT}:TrackableSaver.restore")
_LoadStatus = RESTORES.needs(f"{_CHECKPOINT}:CheckpointLoadStatus")
RESTORES.needs_attributes(f"{_CHECKPOINT}:CheckpointLoadStatus.__init__", "_checkpoint", "_object_graph_view")
RESTORES.needs_attributes(
    f"{_CHECKPOINT}:_CheckpointRestoreCoordinator.__init__", "save_path_string", "dtype_map", "object_by_proto_id"
)

_context = MULTI_WORKER_WARNING.needs("python.eager.context:context")
MULTI_WORKER_WARNING.needs_attributes("python.eager.context:Context.__init__", "_collective_leader")


class RestoredFile(NamedTuple):
    """A checkpoint's prefix and keys, and the object into which it was restored."""

    path: str
    keys: Iterable[str]
    matched: Mapping[int, Trackable]
    """The objects that the file has, including those that are created later. It refers to them weakly."""
    root: Trackable
    list_children: Callable[[], list[Trackable]]
    """Returns the root's children, including those that the checkpoint has only attached to it."""


def restored_file(status: object) -> RestoredFile | None:
    """Describe the restore that has returned `status`. Return None if it has read no object-based checkpoint."""
    if not isinstance(status, _LoadStatus):
        return None
    file, view = status._checkpoint, status._object_graph_view
    path = os.fsdecode(file.save_path_string)
    return RestoredFile(
        path,
        file.dtype_map,
        file.object_by_proto_id,
        view.root,
        lambda: [one.ref for one in view.list_children(view.root)],
    )


def children_of(owner: Trackable) -> dict[str, Trackable]:
    """Return the children that a checkpoint stores."""
    return dict(getattr(owner, CHILDREN)())


def deferred_names(owner: Trackable) -> list[str]:
    """Return the names of the children that a restore did not find."""
    return list(owner._deferred_dependencies)


def is_multi_worker() -> bool:
    """Return whether this process has created a `MultiWorkerMirroredStrategy`, even outside its scope."""
    return MULTI_WORKER_WARNING.check() and bool(_context()._collective_leader)


# Functions

FUNCTIONS = Feature("accumulators cannot keep program order in a tf.function, and work only in eager mode and graphs")
XLA_ERROR = Feature("a function with jit_compile=True that uses an accumulator fails with XLA's own error")
EXPORT_WARNING = Feature("exporting a function that uses an accumulator does not warn that it fails elsewhere")
REPLICAS = Feature("take_grad inside strategy.run waits forever for the gradients of later replicas")

FuncGraph = FUNCTIONS.needs(":__internal__.FuncGraph")
register_resource_resolver = FUNCTIONS.needs("python.framework.auto_control_deps:register_acd_resource_resolver")
function_named = FUNCTIONS.needs(":Graph._get_function")
"""Takes a graph and a name, and returns the function or None."""
FUNCTIONS.needs_attributes("python.framework.ops:tensor_id", "_id")
IMAGINARY_RESOURCE = SimpleNamespace(_id=None, op=SimpleNamespace(type="NoOp"))
"""What TensorFlow reads of a resource tensor, with the id under which it orders the operations that have none."""

_xla_context = XLA_ERROR.needs(":__internal__.get_enclosing_xla_context")

is_exporting: Callable[[], bool] = EXPORT_WARNING.needs("python.saved_model.save_context:in_save_context")
SAVEABLE = "_saveable"
"""The attribute behind `FuncGraph.saveable`."""
EXPORT_WARNING.needs_attributes("python.framework.func_graph:FuncGraph.__init__", SAVEABLE)

_THREAD = "python.distribute.mirrored_run:_MirroredReplicaThread"
_ReplicaThread = REPLICAS.needs(_THREAD)
REPLICAS.needs_attributes(f"{_THREAD}.__init__", "coord", "replica_id", "devices", "graph")
REPLICAS.needs_attributes(":Graph.__init__", "experimental_acd_manager")
REPLICAS.needs("python.framework.auto_control_deps:AutomaticControlDependencies.run_independently")


class MirroredReplica(NamedTuple):
    """A replica of one `strategy.run`, which the coordinator identifies."""

    coordinator: tf.train.Coordinator
    replica_id: int
    num_replicas: int
    graph: tf.Graph


def is_compiled_by_xla() -> bool:
    """Return whether a function with ``jit_compile=True`` is being traced."""
    return XLA_ERROR.check() and _xla_context() is not None


def mirrored_replica() -> MirroredReplica | None:
    """Return the replica that this thread runs, if there is one."""
    thread: Any = threading.current_thread()
    if not REPLICAS.is_available or not isinstance(thread, _ReplicaThread):
        return None
    return MirroredReplica(thread.coord, thread.replica_id, len(thread.devices), thread.graph)


def keeps_program_order(graph: tf.Graph) -> bool:
    """Return whether TensorFlow orders the stateful operations that are being added to this graph."""
    return graph.experimental_acd_manager is not None


def exempt_from_program_order(op: tf.Operation) -> None:
    """Let a stateful operation run as soon as its inputs are ready."""
    op.graph.experimental_acd_manager.run_independently(op)


# Sessions

NATIVE_STORE = Feature("sparse accumulators in sessions use the slower store in Python")
evaluate_constant = NATIVE_STORE.needs("python.framework.tensor_util:try_evaluate_constant")
"""Takes a tensor of stateless operations, and returns its value or None. It runs their kernels without a session."""

# SyncReplicasOptimizer

WATCHDOG = Feature("SyncReplicasOptimizer does not report blocked steps")
FOLLOWING = Feature("a replica of SyncReplicasOptimizer must have the same settings as the chief in its session")
UNIQUE_IDS = Feature("SyncReplicasOptimizer's sparse updates are slower")

SESSION_CALLS: dict[str, CodeType] = {
    name: method.__code__
    for name in ("_call_tf_sessionrun", "_call_tf_sessionprun")
    if (method := WATCHDOG.needs(f"python.client.session:BaseSession.{name}"))
}
"""The methods through which `run`, `partial_run` and the results of `make_callable` enter the runtime."""
operation_of_handle = WATCHDOG.needs(":Graph._get_operation_by_tf_operation")
"""Takes a graph and a handle of the C API, and returns the operation."""
WATCHDOG.needs_attributes("python.client.session:BaseSession.__init__", "_closed")

replace_input = FOLLOWING.needs(":Operation._update_input")
"""Takes an operation, the index of an input, and a tensor."""

SUMMING_METHODS = {f"{name}_duplicate_indices": name for name in ("_apply_sparse", "_resource_apply_sparse")}
"""The methods of `Optimizer` that sum the rows of duplicate ids, each with the method that it then calls."""
for _name in *SUMMING_METHODS, *SUMMING_METHODS.values():
    UNIQUE_IDS.needs(f"python.training.optimizer:Optimizer.{_name}")


def is_closed(session: tf.compat.v1.Session) -> bool:
    """Return whether a session was closed."""
    return bool(session._closed)
