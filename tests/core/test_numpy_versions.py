"""Results are bitwise identical on every supported NumPy version, and an older version raises one clear error.

The digests were recorded on NumPy 2.4. Inputs come from a hash function, so they depend on neither NumPy nor the CPU.
"""

import hashlib
import math
import subprocess
import sys

import ml_dtypes
import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.dtypes import ignores_float_errors
from gradquorum.core.engine import get_engine
from gradquorum.core.engine.dense_adam import AdamStep, AdamTable, Backlog
from tests.support import TIMEOUT

FLOATS = ["float16", ml_dtypes.bfloat16, "float32", "float64", "complex64", "complex128"]
REDUCTIONS = ["SUM", "MEAN", "MEAN_BY_COUNT", "MEAN_BY_WEIGHT"]
WEIGHTS = [0.1, np.float32(0.3), np.array(2.7), np.uint64(3)]
"""NumPy 1 and 2 promote these kinds of scalars differently."""


def hashed(seed, shape):
    """Return int64 values that span the whole range."""
    content = hashlib.shake_128(repr(seed).encode()).digest(8 * math.prod(shape))
    return np.frombuffer(content, "<i8").astype(np.int64).reshape(shape)


def values(seed, shape, dtype):
    """Return floats between -1 and 1, or integers of 24 bits."""
    dtype, size = np.dtype(dtype), math.prod(shape)
    if dtype.kind == "i":
        return (hashed(seed, [size]) >> 40).astype(dtype).reshape(shape)
    floats = (hashed(seed, [2 * size]) >> 11) * 2.0**-52
    if dtype.kind == "c":
        return floats.view(np.complex128).astype(dtype).reshape(shape)
    return floats[:size].astype(dtype).reshape(shape)


def taken(group, seed, staleness_step=None):
    """Apply one gradient for each of `WEIGHTS` to a group of the members below, and return the arrays of the result."""
    spec = group.members["rows"]
    for worker, weight in enumerate(WEIGHTS):
        gradient = {
            "rows": (hashed((seed, worker), [12]) % 9, values((seed, worker, 0), (12, 5), spec.dtype)),
            "dense": values((seed, worker, 1), (3, 4), spec.dtype),
            "scalar": values((seed, worker, 2), (), spec.dtype),
        }
        options = {"weight": weight} if spec.reduction_type == "MEAN_BY_WEIGHT" else {}
        assert group.apply(gradient, local_step=0 if staleness_step is None else staleness_step - worker, **options)
    result = group.take(len(WEIGHTS))
    return [result["rows"].indices, result["rows"].values, result["rows"].counts, result["dense"], result["scalar"]]


def members(dtype, reduction):
    return {
        "rows": gq.SparseSpec(dtype, (9, 5), reduction),
        "dense": gq.DenseSpec(dtype, (3, 4), reduction),
        "scalar": gq.DenseSpec(dtype, (), reduction),
    }


def reductions(engine):
    cases = [(dtype, reduction) for dtype in FLOATS for reduction in REDUCTIONS] + [("int32", "SUM"), ("int64", "SUM")]
    for seed, (dtype, reduction) in enumerate(cases):
        yield from taken(gq.AccumulatorGroup(members(dtype, reduction), engine=engine), seed)


def stale_gradients(engine):
    for dtype in FLOATS:
        for reduction in REDUCTIONS:
            group = gq.AccumulatorGroup(members(dtype, reduction), staleness=gq.Weighted(), engine=engine)
            group.set_global_step(5)
            yield from taken(group, reduction, staleness_step=5)


def converted_scalars(engine):
    integers = [2**63 + 2**55 + 1, np.uint64(2**64 - 1), np.int64(-(2**60) - 2**52 - 1), np.array(2**40 + 1, np.int64)]
    floats = [0.1, 1e300, 1e-42, 1 + 2**-8 + 2**-40, np.float16(0.1), np.float32(0.1), np.array(0.1)]
    for dtype in FLOATS:
        for scalar in integers + floats:
            acc = gq.ConditionalAccumulator(dtype, (), reduction_type="SUM", engine=engine)
            acc.apply_grad(scalar)
            yield acc.take_grad(1)


def clipping(engine):
    # NumPy before 2.3 sums more than 8,192 elements in another order.
    for seed, dtype in enumerate(FLOATS + ["float64"] * 8):
        acc = gq.SparseConditionalAccumulator(dtype, engine=engine)
        acc.apply_grad(range(701), values(seed, (701, 43), dtype))
        gradient = acc.take_grad(1)
        yield gradient.norm()
        yield gradient.clip_by_norm(np.float32(0.7)).values


def row_clipping(engine):
    for dtype in FLOATS:
        acc = gq.SparseConditionalAccumulator(dtype, engine=engine)
        # The sums of these squares are exact, so their order, which depends on the CPU, does not matter.
        acc.apply_grad(range(20), ((hashed("rows", (20, 7)) >> 58) / 8).astype(dtype))
        gradient = acc.take_grad(1)
        yield gradient.row_norms()
        yield gradient.clip_rows_by_norm(np.float32(5.3)).values


def row_optimizers(engine):
    ids = hashed("ids", [30])
    for number in float, np.float32:
        options = {"lr": number(0.1), "weight_decay": number(0.03)}
        for optimizer in [
            gq.optim.SGD(**options),
            gq.optim.Adagrad(eps=number(1e-3), initial_accumulator_value=number(0.1), **options),
            gq.optim.RowWiseAdagrad(eps=number(1e-3), **options),
            gq.optim.SparseAdam(betas=(0.75, 0.875), eps=number(1e-3), **options),  # Their powers are exact.
        ]:
            for dtype in "float32", "float64":
                specs = {"rows": gq.SparseSpec(dtype, (30, 11)), "dense": gq.DenseSpec(dtype, (4, 3))}
                group = gq.AccumulatorGroup(specs, engine=engine)
                params = gq.Parameters(group, optimizer, init=gq.init.Uniform(number(-0.1), 0.7), max_norm=number(5.1))
                for step in range(3):
                    rows = np.roll(ids, 7 * step)[:20] % 30, values(step, (20, 11), dtype)
                    group.apply({"rows": rows, "dense": values(step, (4, 3), dtype)}, local_step=step)
                    params.update(1)
                yield from map(params.export, specs)


def keyed_tables(engine):
    # `Normal` in float64 is left out: its last bit depends on NumPy's logarithm, which varies by version and CPU.
    inits = [("float32", gq.init.Uniform(-0.1, 0.7)), ("float64", gq.init.Uniform(-0.1, 0.7))]
    for dtype, init in [*inits, ("float32", gq.init.Normal(0.1, 0.3))]:
        group = gq.AccumulatorGroup({"rows": gq.SparseSpec(dtype, (None, 6), keyed=True)}, engine=engine)
        params = gq.Parameters(group, gq.optim.Adagrad(0.1), init=init, seed=-(2**63), admit_after=2, evict_after=3)
        ids = hashed("keys", [100])
        for step in range(6):
            group.apply(
                {"rows": (ids[10 * step :][:40].view(np.uint64), values(step, (40, 6), dtype))}, local_step=step
            )
            params.update(1)
        yield from params.export_rows("rows")[:3]
        yield params.lookup({"rows": ids})["rows"]
        yield params.lookup({"rows": [2**64 - 1, -1, 2**63, 0]})["rows"]


def deferred_adam(engine):
    engine = get_engine(engine)
    for dtype in "float32", "float64":
        weight = values("weight", (30, 5), dtype)
        table, backlog = AdamTable(weight, np.zeros_like(weight), np.zeros_like(weight)), Backlog.empty(weight, 8)
        step = AdamStep(lr=0.01, eps=1e-8, beta1=0.9, beta2=0.999, keep=0.9999)
        for seed in range(6):
            ids = np.unique(hashed(seed, [8]) % 30)
            assert engine.defer_adam_many([(step, table, backlog, ids, values(seed, (len(ids), 5), dtype))], 1) == [
                True
            ]
        engine.flush_deferred(table, backlog, 1)
        engine.step_adam(step._replace(penalty=0.1), table, None, values("dense", (30, 5), dtype), 1)
        yield from table


def string_ids(engine):
    words = [f"wörd {number}" for number in range(50)]
    yield gq.string_ids(words)
    yield gq.string_ids(np.array(words).reshape(5, 10))
    yield gq.string_ids(words[0])


DIGESTS = {
    reductions: "f463f58bb33c4bda",
    stale_gradients: "7aaf5fcccd328189",
    converted_scalars: "cdfd71245dc4002b",
    clipping: "3f507ee6e4c79ae6",
    row_clipping: "b4d691215a49b70a",
    row_optimizers: "fea765d230639665",
    keyed_tables: "e3b7e107a40b4b7d",
    deferred_adam: "ce412d302b5f3447",
    string_ids: "cc56d76578c10f4d",
}


def digest(results):
    total = hashlib.sha256()
    for array in map(np.asarray, results):
        total.update(f"{array.dtype.name} {array.shape}".encode() + array.tobytes())
    return total.hexdigest()[:16]


@pytest.mark.parametrize(
    "compute", [pytest.param(one, marks=pytest.mark.linux) if one is keyed_tables else one for one in DIGESTS]
)
def test_results_are_bitwise_identical_to_the_recorded_ones(compute, engine):
    assert digest(compute(engine)) == DIGESTS[compute]


def test_nested_calls_that_ignore_float_errors_restore_the_callers_settings():
    @ignores_float_errors
    def overflow(depth):
        return overflow(depth - 1) if depth else np.full(1, 1e300).astype(np.float32)

    with np.errstate(all="raise"):
        assert np.isinf(overflow(2))
        assert set(np.geterr().values()) == {"raise"}


def test_older_numpy_raises_an_import_error_that_names_the_supported_versions():
    program = "import numpy; numpy.__version__ = '1.25.2'; from gradquorum import SparseConditionalAccumulator"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=TIMEOUT)
    assert done.stderr.count("Traceback") == 1
    assert done.stderr.splitlines()[-1].startswith("ImportError: gradquorum: expected NumPy 1.26 or 2.x, got 1.25.2.")
