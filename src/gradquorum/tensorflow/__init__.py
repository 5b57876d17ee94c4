"""TensorFlow 1's conditional accumulators and `SyncReplicasOptimizer`, with correct means for ids in any order.

A *conditional* accumulator averages gradients, and drops the stale ones.

Replace ``tf.compat.v1.SparseConditionalAccumulator`` with ``gradquorum.tensorflow.SparseConditionalAccumulator``. Ids
may then be unsorted or repeated. The class works in eager mode, in `tf.function` and in a graph with a session.
Importing this module imports TensorFlow; importing `gradquorum` does not. ``docs/from-tensorflow.md`` lists the main
differences from TensorFlow 2.21. This page lists the others.

These match TensorFlow: the arguments and their defaults, the names of operations, the rule for stale gradients, and the
order in which waiting `take_grad` calls are served. Closing the session raises `CancelledError`, exceeding
`timeout_in_ms` raises `DeadlineExceededError`, and `InvalidArgumentError` has the same messages.

Below, a *take* is one `take_grad` call, and a *round* is the set of gradients that a take combines. The *engine* is
gradquorum's own code for summing gradients. *Stock* operations are those that come with TensorFlow. A *server* is a
`gradquorum.Server`, which shares accumulators between processes. It is not one of TensorFlow's parameter servers.

# Which implementation is used

`target` is a constructor argument that TensorFlow lacks. A *cluster's device* is a device such as ``/job:ps``.

| where the object is created | accumulators | `SyncReplicasOptimizer` | implementing subpackage |
|---|---|---|---|
| eager mode or `tf.function` | a gradquorum accumulator | not supported | `eager` |
| a graph, on a local device | our engine, in each session | workers are threads in one session | `session` |
| a graph, with a `gradquorum.Server` as `target` | the server's accumulator | not supported | `session` |
| a graph, on a cluster's device or with ``target="graph"`` | stock operations | one session per worker | `cluster` |

The optimizer has two implementations. The cluster implementation stores every gradient separately until the update.
This lets it discard the gradients of a worker that dies after sending them for only some of the variables. The
single-session implementation sums dense gradients as they arrive, and averages sparse ones with our engine.

# Dtypes and reductions

* Subnormal numbers are kept; TensorFlow flushes them to zero.
* A sparse accumulator also supports bfloat16, complex64 and complex128. With ``"SUM"`` it supports int32 and int64.
* The reduction ``"MEAN_BY_COUNT"`` is new. It divides every row by the number of gradients in the round. A dense
  accumulator does not support it in a local graph without a server.

# Arguments

* Values of the wrong dtype are rejected, with a `TypeError` while a graph is built. With TensorFlow's accumulator, such
  values crash the process.
* uint64 ids above 2**63 - 1 are rejected. TensorFlow wraps them to negative ids.
* In eager mode, ``local_step=None`` means the accumulator's current step, so the gradient is not stale.
* Reusing a `shared_name` with different arguments, such as another dtype, is an error. TensorFlow reports nothing.
* On a server, all sessions, containers and devices that use a shared name get the same accumulator, and gradients stay
  on the server regardless of `tf.device`. ``gq.attach(name, address).close(for_all=True)`` closes that accumulator.
* An accumulator that is created inside a `tf.function` needs a `shared_name`. TensorFlow's dense class needs none,
  but then creates a new accumulator each time the function is traced.
* Ids, `local_step` and `grad_shape` must be integers. Anything else raises `TypeError` while a graph or function is
  built, and `tf.errors.InvalidArgumentError` otherwise. TensorFlow converts floats. It also converts bools that
  are given as ids or as the step, and it raises `UnimplementedError` for strings.
* An invalid gradient is rejected even if it is stale. TensorFlow does not validate stale gradients.
* `grad_shape` must be a vector, in which -1 means unknown. It is validated even if the accumulator has no declared
  shape. TensorFlow ignores it in that case.
* A non-scalar `local_step` raises an error and changes nothing. TensorFlow raises too, but counts the gradient.
* An empty gradient of shape `[0]` is accepted for any row shape. In a graph, the row shape must be declared. TensorFlow
  accepts such a gradient only for scalar rows.
* For a dense accumulator, `shape=[]` means no constraint in eager mode and `tf.function`. In a graph it means scalars,
  as in TensorFlow.
* `dtype` cannot be an enum number, and `reduction_type` cannot be bytes or None. Write `tf.float32` and `"MEAN"`. The
  error for an invalid value lists the allowed ones. In a graph, you can catch either error as `ValueError`, and the
  one for `dtype` also as `TypeError`.
* With a server, or in a `tf.function`, `num_required` may be an int64, but not a bool. TensorFlow raises `TypeError`
  for an int64.
* If a placeholder feeds several elements to `num_required`, a sparse accumulator raises
  `tf.errors.InvalidArgumentError`. TensorFlow's process crashes.

# Attributes

* The accumulators derive from this module's `ConditionalAccumulatorBase`, not from TensorFlow's.
* `.name` in eager mode is the last component of `name`; TensorFlow's is empty.
* `.dtype` is a `tf.DType` and never a reference type; TensorFlow's is whatever the constructor was given.
* In a `tf.function`, the result of a sparse take gets its static shapes from the declared `shape`. If `shape` omits
  trailing dimensions, so do the static shapes. In TensorFlow, the static shapes are unknown.

# Errors

An eager call raises TensorFlow's error classes. A `tf.function`, or a graph with a server, raises:

* TensorFlow's classes for invalid arguments, exhausted memory, and takes that are canceled or time out.
* `tf.errors.UnknownError` for a closed accumulator or a lost server. We avoid `tf.errors.UnavailableError`, because a
  `MonitoredSession` would try in vain to recover from it.

# Control flow

With a server, an accumulator in a graph also works inside functions, `tf.cond`, loops and datasets. TensorFlow's own
accumulator does not, because its handle is a mutable *reference* tensor, which cannot be passed into these constructs.
The following points match TensorFlow, but are easy to overlook:

* `tf.vectorized_map` calls `apply_grad` only once. Use `tf.map_fn` to apply a gradient for each element.
* `jit_compile=True` is rejected, and `wrap_function` runs only the operations that its result depends on.
* Without a server, a graph's sparse accumulator also has a reference as its handle. It works inside `tf.compat.v1.cond`
  only after `tf.compat.v1.disable_control_flow_v2()`.

# On parameter servers

On a cluster's device, everything is built from stock TensorFlow operations, so the graph can be exported.
``target="graph"`` selects this implementation even if no device is set, for example in a graph that you run with
``Session("grpc://...")``.

* Complex and integer dtypes work only if the parameter server runs in this process. The constructor rejects them
  if it can tell that the parameter server runs elsewhere.
* A dense accumulator also supports bfloat16, and sums half precision in float32. Subnormal numbers are flushed to zero.
* A stale gradient is dropped without a warning. The shape of a stale dense gradient is not validated.
* If a take's `Session.run` is aborted just after enough gradients have arrived, that round is lost, as in TensorFlow.
* Reusing a `shared_name` with different arguments, such as another dtype, fails when the graph runs.
* The `accumulator_ref` property is a stock TensorFlow accumulator. It uses float32 if `dtype` is half precision.
  `tf.raw_ops` may read its count and set its step, but must not apply or take gradients.

# In a local graph without a server

* Each session has its own accumulator state. Dense accumulators are TensorFlow's own.
* A sparse accumulator's `accumulator_ref` is a stock float16 `"SUM"` accumulator that counts the gradients, but does
  not hold their values. `tf.raw_ops` may read its count and set its step, but must not apply or take gradients. This
  stock accumulator does not exist in eager mode or with a server.
* Gradients are stored separately until the take. Gradients that were never taken are freed when the session object is
  deleted, or at the first call into TensorFlow after that.
* A stale gradient is normally freed at once. If it arrives while a take is waiting, it stays in memory until a later
  take has finished.
* Each apply or take calls two Python functions, which costs a few tenths of a millisecond.
* If a take is interrupted after enough gradients have arrived, for example by a timeout or a lack of memory, the next
  take gets that round. TensorFlow loses the round.

# Waiting and interrupted takes

With a server, takes wait in the server's queue. All waiting takes of a session together occupy only one of the
session's threads. They end within 0.1 s after the session closes or times out. With a server, and also in a
`tf.function`, an aborted take leaves the queue, and its round goes to the next take.

A server keeps a round until the take's result has been passed on to the operations that use it. The server learns of
this within milliseconds. If the connection breaks first, another take gets the same round, with a warning.

As in TensorFlow, a result that is complete but not yet returned is lost in these cases:

* The session times out just before it would return. This is rare, unless the timeout is only a few milliseconds.
* A `tf.function` is canceled, and an operation after the take detects the cancellation.
* The user presses Ctrl-C. The session's run continues, and the interrupt is raised afterwards, sometimes as a
  `RuntimeError`.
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
