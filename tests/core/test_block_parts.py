"""Export and import of blocks as arrays. Both engines export the same arrays, and the native one rejects bad input."""

import contextlib
import threading

import ml_dtypes
import numpy as np
import pytest
from numpy.lib.stride_tricks import as_strided

from gradquorum.core.engine import get_engine
from gradquorum.core.engine.records import DenseParts, ReducerSpec, SparseParts
from tests.support import assert_same_bits, available_engines, flushed_subnormals

_native = pytest.importorskip("gradquorum._native", exc_type=ImportError)
pytestmark = pytest.mark.skipif("native" not in available_engines(), reason="needs both engines")

PAIRS = [
    (np.dtype(dtype), np.dtype(accumulate))
    for dtype, accumulate in [
        ("float16", "float32"),
        (np.dtype(ml_dtypes.bfloat16), "float64"),
        ("float32", "float32"),
        ("float32", "float64"),
        ("complex64", "complex128"),
        ("int32", "int64"),
    ]
]


@pytest.fixture(params=PAIRS, ids=lambda pair: "-".join(dtype.name for dtype in pair))
def spec(request):
    dtype, accumulate = request.param
    return ReducerSpec(dtype, accumulate, "SUM" if dtype.kind == "i" else "MEAN_BY_WEIGHT", 1)


def values(rng, shape, dtype):
    made = rng.integers(-99, 99, shape) if dtype.kind == "i" else rng.standard_normal(shape)
    return made.astype(dtype)


def assert_same_parts(a, b):
    for name, x, y in zip(a._fields, a, b, strict=True):
        if isinstance(x, np.ndarray):
            assert_same_bits(x, y)
        else:
            assert x == y, name


@pytest.mark.parametrize("ids", [[1, 4, 9], [4, 1, 9], [4, 1, 4], []], ids=repr)
@pytest.mark.parametrize("merged", [False, True])
def test_sparse_block_exports_identically_and_round_trips_across_engines(spec, ids, merged):
    exported = []
    for name in ("reference", "native"):
        rng = np.random.default_rng(1)
        reducer = get_engine(name).sparse_reducer(spec)
        blocks = [
            reducer.block(np.array(ids, np.int64), values(rng, (len(ids), 2), spec.dtype), weight=w) for w in (0.5, 2.0)
        ]
        block = reducer.compact(blocks) if merged else blocks[0]
        parts = reducer.export_block(block)
        number = 2 if merged else 1
        width = 2
        for other in ("reference", "native"):
            there = get_engine(other).sparse_reducer(spec)
            checked = SparseParts.from_arrays(parts.to_arrays(), spec, width if len(ids) else None, number)
            assert_same_parts(checked, parts)
            assert_same_parts(there.export_block(there.import_block(checked, number)), parts)
        exported.append(parts)
    if ids or not merged:  # An engine need not know the row width of an empty merged block.
        assert_same_parts(*exported)


@pytest.mark.parametrize("absent", [False, True])
@pytest.mark.parametrize("merged", [False, True])
def test_dense_block_exports_identically_and_round_trips_across_engines(spec, absent, merged):
    exported = []
    for name in ("reference", "native"):
        rng = np.random.default_rng(1)
        reducer = get_engine(name).dense_reducer(spec)
        blocks = [reducer.block(None if absent else values(rng, (3,), spec.dtype), weight=w) for w in (0.5, 2.0)]
        parts = reducer.export_block(reducer.compact(blocks) if merged else blocks[0])
        number = 2 if merged else 1
        for other in ("reference", "native"):
            there = get_engine(other).dense_reducer(spec)
            checked = DenseParts.from_arrays(parts.to_arrays(), spec, 3, number)
            assert_same_parts(checked, parts)
            assert_same_parts(there.export_block(there.import_block(checked, number)), parts)
        exported.append(parts)
    assert_same_parts(*exported)


@pytest.mark.parametrize("name", ["reference", "native"])
@pytest.mark.parametrize("kind", ["sparse", "dense"])
def test_subnormal_weights_are_summed_when_flush_to_zero_is_enabled(name, kind):
    reducer = getattr(get_engine(name), f"{kind}_reducer")(
        ReducerSpec(np.dtype("float64"), np.dtype("float64"), "MEAN_BY_WEIGHT", 1)
    )
    gradient = (np.array([3]), np.ones((1, 1))) if kind == "sparse" else (np.ones(1),)
    blocks = [reducer.block(*gradient, weight=1e-310) for _ in range(2)]
    with flushed_subnormals():
        merged = reducer.compact(blocks)
    assert reducer.export_block(merged).weight == 2e-310


def test_counts_above_32_bits_survive_import_and_export():
    spec = ReducerSpec(np.dtype("float32"), np.dtype("float32"), "MEAN", 1)
    parts = SparseParts(np.array([3]), np.ones((1, 1), np.float32), np.array([2**40]), 1.0)
    for name in ("reference", "native"):
        reducer = get_engine(name).sparse_reducer(spec)
        block = reducer.import_block(parts, 2**41)
        assert reducer.export_block(block).counts[0] == 2**40
        assert reducer.merge([block, block], (1,), 2**42)[2][0] == 2**41


GOOD = {
    "indices": np.array([1, 2]), "rows": np.ones((2, 3), np.float32), "summed": False, "counts": None, "weight": 1.0,
    "num_gradients": 1,
}  # fmt: skip
BAD = {
    "descending": {"indices": np.array([2, 1])},
    "repeated": {"indices": np.array([2, 2])},
    "more ids": {"indices": np.arange(3)},
    "ids of 32 bits": {"indices": np.arange(2, dtype=np.int32)},
    "vector of rows": {"rows": np.ones(2, np.float32)},
    "strided rows": {"rows": np.ones((4, 3), np.float32)[::2]},
    "float64 rows": {"rows": np.ones((2, 3))},
    "fewer counts": {"counts": np.ones(1, np.int64)},
    "float counts": {"counts": np.ones(2)},
    "a list": {"rows": [[1.0] * 3] * 2},
}


@pytest.mark.parametrize("name", BAD)
def test_native_import_rejects_an_invalid_sparse_block(name):
    reducer = _native.SparseReducer("float32", "float32", "MEAN", 1)
    reducer.import_block(**GOOD)
    with pytest.raises((ValueError, TypeError)):
        reducer.import_block(**{**GOOD, **BAD[name]})


def test_native_import_validates_its_copy_of_concurrently_modified_ids():
    reducer = _native.SparseReducer("float32", "float32", "MEAN", 1)
    ids, rows = np.arange(10**5), np.ones((10**5, 1), np.float32)
    good_and_bad = np.tile([0, 10**9], 10**6)
    # Every write to this view goes to ids[0], in NumPy calls that release the GIL.
    first = as_strided(ids, good_and_bad.shape, (0,))

    def write():
        for _ in range(50):
            np.copyto(first, good_and_bad)

    writer = threading.Thread(target=write)
    writer.start()
    while writer.is_alive():
        with contextlib.suppress(ValueError):
            block = reducer.import_block(**{**GOOD, "indices": ids, "rows": rows})
            assert np.ndarray(1, np.int64, reducer.export_block(block)[4])[0] == 0


@pytest.mark.parametrize(
    "bad", [{"count": 0}, {"count": -1}, {"total": None}, {"total": np.ones((1, 2), np.float32)}], ids=repr
)
def test_native_import_rejects_an_invalid_dense_block(bad):
    reducer = _native.DenseReducer("float32", "float32", "MEAN", 1)
    good = {"total": np.ones(2, np.float32), "summed": False, "weight": 1.0, "compacted": False, "count": 1}
    reducer.import_block(**good)
    with pytest.raises((ValueError, TypeError)):
        reducer.import_block(**{**good, **bad})


def test_native_export_rejects_a_block_of_the_wrong_type():
    sparse = _native.SparseReducer("float32", "float32", "MEAN", 1)
    dense = _native.DenseReducer("float32", "float32", "MEAN", 1)
    with pytest.raises(TypeError):
        dense.export_block(sparse.import_block(**GOOD))
    with pytest.raises(TypeError):
        sparse.export_block(None)
