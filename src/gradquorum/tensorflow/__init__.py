"""TensorFlow 1's conditional accumulators and `SyncReplicasOptimizer`, running on this library's engine.

Change ``tf.compat.v1.SparseConditionalAccumulator`` to ``gradquorum.tensorflow.SparseConditionalAccumulator``, and the
same program accepts ids in any order, repeated or not, in eager mode, in `tf.function` and in a graph with a session.
Importing this module imports TensorFlow; importing `gradquorum` does not. ``docs/from-tensorflow.md`` lists the
differences.
"""

try:
    import tensorflow as _tensorflow  # noqa: F401
except ModuleNotFoundError as error:
    if error.name != "tensorflow":
        raise
    raise ModuleNotFoundError(
        "gradquorum.tensorflow needs TensorFlow; install it with: pip install tensorflow", name="tensorflow"
    ) from error

from gradquorum.api.legacy_names import set_public_module as _set_public_module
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
