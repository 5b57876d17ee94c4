"""The accumulators and objects that a release saves, and the values to compare after a later release loads them."""

import numpy as np

import gradquorum as gq
from gradquorum.ray import Target

MEMBERS = {"emb": gq.SparseSpec("float16", (9, 2), "MEAN_BY_COUNT"), "bias": gq.DenseSpec("float64", (2,), "SUM")}
OPTIMIZERS = "SGD", "Adagrad", "RowWiseAdagrad", "SparseAdam"
ROUNDS = {
    "sparse": (gq.SparseConditionalAccumulator, ("float32", (9, 2)), {}),
    "bfloat16": (gq.SparseConditionalAccumulator, ("bfloat16", None), {"accumulate_dtype": "float64"}),
    "by-worker": (gq.SparseConditionalAccumulator, ("int32", (9, 2)), {"order": "worker", "reduction_type": "SUM"}),
    "window": (gq.SparseConditionalAccumulator, ("complex64", (9, 2)), {"staleness": gq.Window(1), "compact": False}),
    "weighted": (gq.SparseConditionalAccumulator, ("float64", (9, 2)), {"staleness": gq.Weighted("inverse")}),
    "dense": (gq.ConditionalAccumulator, ("float32", (2,)), {"expected_workers": 3, "max_per_worker": 2}),
    "deferring-group": (gq.AccumulatorGroup, (MEMBERS,), {"staleness": gq.Defer(), "max_bytes": 1 << 20}),
}


def make(name, **place):
    kind, arguments, options = ROUNDS[name]
    return kind(*arguments, **options, **place)


def offer(acc, number, **options):
    ids, rows = [number, 7, number], [[number + 1, 2], [3, -number], [5, 7]]
    if isinstance(acc, gq.AccumulatorGroup):
        return acc.apply({"emb": (ids, rows), "bias": rows[0]}, **options)
    if isinstance(acc, gq.ConditionalAccumulator):
        return acc.apply_grad(rows[0], **options)
    return acc.apply_grad(ids, rows, **options)


def fill(acc):
    """Set an accumulator to step 4, and apply both current and late gradients."""
    acc.set_global_step(4)
    acc.publish(3)
    for number, (worker, local_step) in enumerate([("wé", 4), (2, 3), (2, 4), ("2", 1)]):
        offer(acc, number, local_step=local_step, worker=worker, sequence=10 + number)


def drain(acc):
    """Return a filled accumulator's counters and the results of all its takes, as plain data."""
    seen = [acc.global_step, acc.published_step, acc.num_accumulated(), acc.num_deferred, acc.last_sequence(2)]
    seen.append(repr(offer(acc, 0, local_step=None, worker=2, sequence=11)))
    while acc.num_accumulated():
        seen.append(plain(acc.take(1) if isinstance(acc, gq.AccumulatorGroup) else acc.take_grad(1)))
    return seen


def objects():
    """Return one of each kind of value that programs pickle."""
    with make("deferring-group") as group:
        group.observe_arrivals()
        receipt = offer(group, 1, worker="w", sequence=0)
        gradients = group.take(1)
        report = group.arrivals()
    quorums = tuple(figures._make([1] * len(figures)) for figures in report.quorums)  # Timings vary between runs.
    assert quorums
    with gq.AccumulatorGroup({"emb": gq.SparseSpec("float32", (9, 2))}) as group:
        params = gq.Parameters(group, gq.optim.SGD(0.5))
        group.apply({"emb": ([7], [[1, 2]])}, worker="w")
        update, rows = params.update(1), params.lookup({"emb": [7, 3]})
    return {
        "receipt": receipt,
        "status": gq.ApplyStatus.DEFERRED,
        "group gradient": gradients,
        "sparse gradient": gradients["emb"],
        "slices": gradients["emb"].as_indexed_slices(),
        "specs": MEMBERS,
        "policies": [gq.Window(2), gq.Weighted("exponential", decay=0.25), gq.Defer()],
        "optimizers": [getattr(gq.optim, kind)(0.5, weight_decay=0.25) for kind in OPTIMIZERS],
        "initializers": [gq.init.Uniform(-1, 2), gq.init.Normal(1, 0.5)],
        "update": update,
        "rows": rows,
        "arrivals": report._replace(quorums=quorums),
        "ray target": Target(2, {"num_cpus": 1}, "detached", bounds=[5]),
        "deadline error": gq.DeadlineExceededError("late", have=1, need=2, step=3, num_stale=4),
        "unavailable error": gq.UnavailableError("gone", outcome_known=False),
        "other errors": [gq.InvalidDTypeError("a"), gq.ClosedError("b"), gq.CancelledError("c")],
    }


def plain(thing):
    """Return an object's class and all of its content, as lists and text."""
    if isinstance(thing, np.ndarray):
        return [thing.dtype.name, list(thing.shape), thing.tobytes().hex()]
    if isinstance(thing, gq.SparseGradient):
        return plain([*thing, thing.counts, thing.step, thing.num_gradients, thing.workers])
    if isinstance(thing, gq.GroupGradient):
        return plain([dict(thing), thing.step, thing.num_gradients, thing.workers, sorted(thing.untouched)])
    if isinstance(thing, gq.typing.Rows):
        return plain([dict(thing), thing.step])
    if isinstance(thing, dict):
        return {key: plain(value) for key, value in thing.items()}
    if isinstance(thing, (list, tuple)):
        return [type(thing).__name__, *map(plain, thing)]
    if isinstance(thing, gq.optim.SGD) and not thing.momentum:  # Releases up to 0.12.0 lack this option.
        return repr(thing).replace(", momentum=0", "")
    return [repr(thing), plain(vars(thing))] if isinstance(thing, Exception) else repr(thing)
