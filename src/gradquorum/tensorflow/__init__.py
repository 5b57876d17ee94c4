"""TensorFlow 1's conditional accumulators and `SyncReplicasOptimizer`, with correct means for ids in any order.

The manual's pages are `docs/from-tensorflow.md`, `docs/tensorflow-2.md` and `docs/tensorflow-differences.md`.

Terms of this package:

* *Stock* operations are those that come with TensorFlow.
* A *server* is a `gradquorum.Server`, not one of TensorFlow's parameter servers.
* A *cluster's device* is a device such as ``/job:ps``.
* A *run* is one `Session.run` or `tf.function` call.
* A *backend* implements an accumulator's operations.
* A *replica* is a worker or thread that computes gradients.
* A *token* lets a replica begin its next step. The chief enqueues tokens after each update.

| where an object is created | implementing subpackage |
|---|---|
| eager mode or `tf.function` | `eager` |
| a graph, on a local device or with a server as `target` | `session` |
| a graph, on a cluster's device or with ``target="graph"`` | `cluster` |

The optimizer has two implementations. The cluster implementation stores every gradient separately until the update.
This lets it discard the gradients of a worker that dies after sending them for only some of the variables. The
single-session implementation sums dense gradients as they arrive, and averages sparse ones with our engine.
"""

try:
    import tensorflow as _tensorflow
except ModuleNotFoundError as error:
    if error.name != "tensorflow":
        raise
    raise ModuleNotFoundError(
        "gradquorum.tensorflow needs TensorFlow; install it with: pip install tensorflow", name="tensorflow"
    ) from error

if tuple(map(int, _tensorflow.__version__.split(".")[:2])) < (2, 15):
    raise ImportError(
        f"gradquorum.tensorflow needs TensorFlow 2.15 or newer, but found {_tensorflow.__version__}; TensorFlow 2.15 "
        "still has tf.estimator, and runs TensorFlow 1 programs through tf.compat.v1",
        name="tensorflow",
    )

from gradquorum.core.system.lazy_names import set_public_module as _set_public_module
from gradquorum.tensorflow.accumulators import (
    ConditionalAccumulator,
    ConditionalAccumulatorBase,
    SparseConditionalAccumulator,
)
from gradquorum.tensorflow.sync_replicas import SyncReplicasOptimizer

__all__ = [
    "ConditionalAccumulator",
    "ConditionalAccumulatorBase",
    "SparseConditionalAccumulator",
    "SyncReplicasOptimizer",
]

_set_public_module(__name__, map(globals().get, __all__))
