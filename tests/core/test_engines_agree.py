"""The native engine's results are bitwise identical to the reference engine's, on every code path."""

import gc
import threading
import weakref

import numpy as np
import pytest

from gradquorum.core.engine.partition import parts_of, values_at
from gradquorum.core.engine.records import ReducerSpec
from gradquorum.core.engine.reference import ReferenceEngine
from tests.fuzz.hostile import BFLOAT16, MEANS, PAIRS, layout, numbers, real, same_bits

native_module = pytest.importorskip("gradquorum.core.engine.native", exc_type=ImportError)
_native = pytest.importorskip("gradquorum._native")
NATIVE = native_module.NativeEngine()
REFERENCE = ReferenceEngine()

SPECS = [
    pytest.param(dtype, accumulate, reduction, id=f"{dtype.name}-{accumulate.name}-{reduction}")
    for dtype, accumulate in PAIRS
    for reduction in (["SUM"] if dtype.kind == "i" else MEANS)
]


@pytest.fixture(params=[True, False], ids=["wide", "baseline"])
def kernels(request):
    _native._allow_wide_kernels(request.param)
    yield
    _native._allow_wide_kernels(True)


def random_ids(rng, n, kind):
    if kind == "ascending":
        return np.unique(rng.integers(0, 3 * n + 1, n))
    if kind == "hashed":
        return rng.integers(0, 2**63 - 1, n)
    return rng.integers(0, {"repeats": n // 2 + 1, "few": 5}[kind], n)


def make_blocks(reducer, gradients, rng, zero_copy):
    return [
        reducer.block(ids.copy(), values, weight=weight, zero_copy=zero_copy and bool(rng.integers(2)))
        for ids, values, weight in gradients
    ]


@pytest.mark.parametrize(("dtype", "accumulate", "reduction"), SPECS)
def test_sparse_merge_matches_the_reference_bitwise_with_any_compaction(kernels, dtype, accumulate, reduction):
    for seed in range(12):
        rng = np.random.default_rng([seed, 7])
        spec = ReducerSpec(dtype, accumulate, reduction, num_threads=int(rng.integers(1, 4)))
        native, reference = NATIVE.sparse_reducer(spec), REFERENCE.sparse_reducer(spec)
        row = [(), (1,), (3,), (2, 4), (16,), (37,), (0,)][rng.integers(7)]
        gradients = []
        for _ in range(rng.integers(1, 12)):
            ids = random_ids(rng, int(rng.integers(0, 60)), rng.choice(["ascending", "hashed", "repeats", "few"]))
            values = layout(rng, numbers(rng, dtype, (len(ids), *row)))
            weight = float(real(accumulate).type(rng.random() + 0.1)) if reduction == "MEAN_BY_WEIGHT" else 1.0
            gradients.append((ids.astype(np.int64), values, weight))
        if seed % 4 == 0:
            gradients.append((np.empty(0, np.int64), np.empty(0, dtype), 1.0))
        expected = reference.merge(make_blocks(reference, gradients, rng, False), row, len(gradients))
        blocks = make_blocks(native, gradients, rng, zero_copy=True)
        for _ in range(3):
            actual = native.merge(blocks, row, len(gradients))
            for got, want in zip(actual, expected, strict=True):
                assert same_bits(got, want)
            prefix = int(rng.integers(1, len(blocks) + 1))
            blocks = [native.compact(blocks[:prefix]), *blocks[prefix:]]


LARGE_CASES = [
    pytest.param(*pair, width, marks=[] if number % 3 == turn else [pytest.mark.soak])
    for number, pair in enumerate(PAIRS)
    for turn, width in enumerate([1, 2, 24])
]
"""CI runs each pair of dtypes with one width, in turn."""


@pytest.mark.parametrize(("dtype", "accumulate", "width"), LARGE_CASES, ids=str)
@pytest.mark.slow
def test_large_multithreaded_merge_matches_the_reference_bitwise(dtype, accumulate, width):
    rng = np.random.default_rng(3)
    reduction = "SUM" if dtype.kind == "i" else "MEAN"
    gradients = []
    for kind in ("ascending", "ascending", "hashed", "ascending", "repeats"):
        ids = random_ids(rng, 12_000, kind)
        gradients.append((ids, numbers(rng, dtype, (len(ids), width)), 1.0))
    reference = REFERENCE.sparse_reducer(ReducerSpec(dtype, accumulate, reduction))
    expected = reference.merge(make_blocks(reference, gradients, rng, False), (width,), 5)
    for num_threads in (1, 2, 5, None):
        native = NATIVE.sparse_reducer(ReducerSpec(dtype, accumulate, reduction, num_threads))
        blocks = make_blocks(native, gradients, rng, zero_copy=True)
        for got, want in zip(native.merge(blocks, (width,), 5), expected, strict=True):
            assert same_bits(got, want)


ONE_OF_EACH_KIND = [
    (np.float16, np.float32),
    (np.float32, np.float32),
    (np.complex64, np.complex64),
    (np.int32, np.int64),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("dtype", "accumulate"),
    [pytest.param(*pair, marks=[] if pair in ONE_OF_EACH_KIND else [pytest.mark.soak]) for pair in PAIRS],
    ids=lambda dtype: dtype.name,
)
def test_very_large_merge_with_lazily_sorted_ranges_matches_the_reference_bitwise(dtype, accumulate):
    rng = np.random.default_rng(5)
    spec = ReducerSpec(dtype, accumulate, "SUM" if dtype.kind == "i" else "MEAN_BY_WEIGHT", num_threads=2)
    gradients = []
    for kind, weight in (("ascending", 0.75), ("repeats", 3.0), ("hashed", 1.0), ("ascending", 1.25)):
        ids = random_ids(rng, 100_000, kind)
        gradients.append((ids, numbers(rng, dtype, (len(ids), 9)), 1.0 if dtype.kind == "i" else weight))
    native, reference = NATIVE.sparse_reducer(spec), REFERENCE.sparse_reducer(spec)
    expected = reference.merge(make_blocks(reference, gradients, rng, False), (9,), 4)
    blocks = make_blocks(native, gradients, rng, zero_copy=True)
    for log in (blocks, [native.compact(blocks[:2]), *blocks[2:]], [native.compact(blocks)]):
        for got, want in zip(native.merge(log, (9,), 4), expected, strict=True):
            assert same_bits(got, want)


def test_merge_of_many_small_gradients_matches_the_reference_bitwise():
    rng = np.random.default_rng(4)
    spec = ReducerSpec(np.dtype(np.float32), np.dtype(np.float32), "MEAN", num_threads=2)
    gradients = [(rng.integers(0, 20_000, 50), numbers(rng, spec.dtype, (50, 3)), 1.0) for _ in range(1500)]
    native, reference = (
        reducer.merge(make_blocks(reducer, gradients, rng, False), (3,), len(gradients))
        for reducer in (NATIVE.sparse_reducer(spec), REFERENCE.sparse_reducer(spec))
    )
    for got, want in zip(native, reference, strict=True):
        assert same_bits(got, want)


@pytest.mark.parametrize(("dtype", "accumulate", "reduction"), SPECS)
def test_dense_merge_matches_the_reference_bitwise_with_any_compaction(kernels, dtype, accumulate, reduction):
    for seed in range(8):
        rng = np.random.default_rng([seed, 11])
        spec = ReducerSpec(dtype, accumulate, reduction, num_threads=int(rng.integers(1, 4)))
        native, reference = NATIVE.dense_reducer(spec), REFERENCE.dense_reducer(spec)
        shape = [(), (1,), (7, 5), (300, 300), (0, 3), (2, 3, 4)][rng.integers(6)]
        values = [
            None if rng.integers(4) == 0 else layout(rng, numbers(rng, dtype, shape)) for _ in range(rng.integers(1, 7))
        ]
        weights = [float(real(accumulate).type(rng.random() + 0.1)) for _ in values]
        if reduction != "MEAN_BY_WEIGHT":
            weights = [1.0] * len(values)
        pairs = list(zip(values, weights, strict=True))
        expected = reference.merge([reference.block(v, weight=w) for v, w in pairs], shape, len(values))
        blocks = [native.block(v, weight=w, zero_copy=bool(rng.integers(2))) for v, w in pairs]
        for _ in range(3):
            assert same_bits(native.merge(blocks, shape, len(values)), expected)
            prefix = int(rng.integers(1, len(blocks) + 1))
            blocks = [native.compact(blocks[:prefix]), *blocks[prefix:]]


@pytest.mark.parametrize(("dtype", "accumulate"), PAIRS, ids=lambda dtype: dtype.name)
def test_check_finite_matches_the_reference(kernels, dtype, accumulate):
    spec = ReducerSpec(dtype, accumulate, "SUM")
    for seed in range(40):
        rng = np.random.default_rng(seed)
        ids = random_ids(rng, 6, rng.choice(["ascending", "repeats"]))
        values = numbers(rng, dtype, (len(ids), 5))
        for zero_copy in (False, True):
            got, want = (
                engine.sparse_reducer(spec).block(ids.copy(), values, zero_copy=zero_copy, check_finite=True)
                for engine in (NATIVE, REFERENCE)
            )
            assert (got.finite, got.is_zero_copy) == (want.finite, want.is_zero_copy)
            got, want = (
                engine.dense_reducer(spec).block(values, zero_copy=zero_copy, check_finite=True)
                for engine in (NATIVE, REFERENCE)
            )
            assert (got.finite, got.is_zero_copy) == (want.finite, want.is_zero_copy)


def test_distinct_bytes_is_exact_for_few_ids_and_close_for_many():
    spec = ReducerSpec(np.dtype("f4"), np.dtype("f4"), "MEAN")
    native, reference = NATIVE.sparse_reducer(spec), REFERENCE.sparse_reducer(spec)
    rng = np.random.default_rng(0)
    close = 0.1  # This allows six standard deviations, because each process salts its hashes differently.
    for n, error in ((1, 0.0), (500, 0.0), (2047, 0.0), (2300, close), (10_000, close), (200_000, close)):
        gradients = [(rng.integers(0, n, n), np.ones((n, 2), "f4"), 1.0) for _ in range(3)]
        got = native.distinct_bytes(make_blocks(native, gradients, rng, False))
        want = reference.distinct_bytes(make_blocks(reference, gradients, rng, False))
        assert abs(got - want) <= error * want
    dense = NATIVE.dense_reducer(spec)
    assert dense.distinct_bytes([dense.block(None), dense.block(np.ones((3, 4), "f4"))]) == 48


class TestMemory:
    spec = ReducerSpec(np.dtype("f4"), np.dtype("f4"), "MEAN")

    def test_borrowed_values_are_released_when_the_block_is_freed(self):
        class Lender(np.ndarray):  # A subclass, so that the test can hold a weak reference.
            pass

        values = np.ones((3, 4), "f4").view(Lender)
        alive = weakref.ref(values)
        block = NATIVE.sparse_reducer(self.spec).block(np.arange(3), values, zero_copy=True)
        assert block.is_zero_copy
        del values
        gc.collect()
        assert alive() is not None
        del block
        gc.collect()
        assert alive() is None

    def test_blocks_support_weak_references(self):
        block = NATIVE.sparse_reducer(self.spec).block(np.arange(3), np.ones((3, 4), "f4"))
        alive = weakref.ref(block)
        del block
        gc.collect()
        assert alive() is None

    @pytest.mark.parametrize("engine", [NATIVE, REFERENCE])
    def test_read_only_results_can_be_made_writable_again(self, engine):
        reducer = engine.sparse_reducer(self.spec)
        for array in reducer.merge([reducer.block(np.arange(3), np.ones((3, 4), "f4"))], (4,), 1):
            array.flags.writeable = False
            array.flags.writeable = True

    def test_dropped_results_return_their_memory_to_the_pool(self):
        reducer = NATIVE.sparse_reducer(self.spec)
        gc.collect()
        before = _native.memory_stats()["live_buffers"]
        result = reducer.merge([reducer.block(np.arange(3), np.ones((3, 4), "f4"))], (4,), 1)
        assert all(array.flags.writeable and array.flags.aligned for array in result)
        assert _native.memory_stats()["live_buffers"] == before + 3
        with pytest.raises(ValueError, match="own"):
            result[1].resize((100, 100))
        part = result[1][1:]
        del result
        gc.collect()
        assert _native.memory_stats()["live_buffers"] == before + 1
        del part
        gc.collect()
        assert _native.memory_stats()["live_buffers"] == before
        _native.trim_memory()
        assert _native.memory_stats()["kept_bytes"] == 0

    def test_failed_allocation_raises_memory_error_and_changes_nothing(self):
        reducer = NATIVE.sparse_reducer(self.spec)
        ids, values = np.array([3, 1, 3]), np.ones((3, 4), "f4")
        block = reducer.block(ids, values)
        expected = reducer.merge([block, block], (4,), 2)
        gc.collect()
        before = _native.memory_stats()["live_buffers"]
        failures = 0
        for call in (lambda: reducer.block(ids, values), lambda: reducer.merge([block, block], (4,), 2)):
            for k in range(50):
                _native._fail_allocation_after(k)
                try:
                    call()
                except MemoryError:
                    failures += 1
                else:
                    break
                finally:
                    _native._fail_allocation_after(-1)
                assert _native.memory_stats()["live_buffers"] == before
        assert failures > 5
        for got, want in zip(reducer.merge([block, block], (4,), 2), expected, strict=True):
            assert same_bits(got, want)


class TestArgumentValidation:
    """The native module raises an exception for invalid arguments."""

    def reducer(self, dtype="float32"):
        return _native.SparseReducer(dtype, "float32", "MEAN", 1)

    @pytest.mark.parametrize(
        ("ids", "values"),
        [
            (np.arange(3), np.ones((3, 2), "f8")),
            (np.arange(3), np.ones((3, 2), "u4")),
            (np.arange(3), np.ones((3, 2), "c8")),
            (np.arange(3), np.ones((3, 2), bool)),
            (np.arange(3), np.array([[None] * 2] * 3)),
            (np.arange(3), [[1.0, 2.0]] * 3),
            (np.arange(3), np.ones((3, 4), "f4")[:, ::2]),
            (np.arange(3), np.asfortranarray(np.ones((3, 2), "f4"))),
            (np.arange(3), np.ones((2, 2), "f4")),
            (np.arange(3), np.float32(1)),
            (np.arange(3), np.ones((3, 2), ">f4")),
            (np.arange(3), None),
            (np.arange(3.0), np.ones((3, 2), "f4")),
            (np.arange(3, dtype="i4"), np.ones((3, 2), "f4")),
            (np.arange(3, dtype="u8"), np.ones((3, 2), "f4")),
            (np.arange(6)[::2], np.ones((3, 2), "f4")),
            (np.arange(3).reshape(3, 1), np.ones((3, 2), "f4")),
            ([0, 1, 2], np.ones((3, 2), "f4")),
        ],
    )
    def test_block_rejects_invalid_arrays(self, ids, values):
        with pytest.raises((TypeError, ValueError, BufferError)):
            self.reducer().block(ids, values, 1.0, False, False)

    def test_block_rejects_unaligned_values(self):
        raw = np.zeros(25, np.uint8)[1:].view("f4").reshape(3, 2)
        with pytest.raises((TypeError, ValueError)):
            self.reducer().block(np.arange(3), raw, 1.0, True, False)

    @pytest.mark.filterwarnings("ignore:nanobind")
    def test_merge_and_compact_reject_invalid_blocks_and_shapes(self):
        reducer = self.reducer()
        block = reducer.block(np.arange(3), np.ones((3, 2), "f4"), 1.0, False, False)
        dense = _native.DenseReducer("float32", "float32", "MEAN", 1).block(np.ones(3, "f4"), 1.0, False, False)
        unmade = _native.SparseBlock.__new__(_native.SparseBlock)
        for blocks in ([None], [1], [dense], [unmade], 5, None, {}.keys() | {3}):
            with pytest.raises(TypeError):
                reducer.merge(blocks, (2,), 1)
            with pytest.raises(TypeError):
                reducer.compact(blocks)
        for shape in ((3,), (), (2, 2), (-1,), (2**62, 2**62), ("a",), None, (1.5,)):
            with pytest.raises((TypeError, ValueError, MemoryError)):
                reducer.merge([block], shape, 1)
        doubles = _native.SparseReducer("float64", "float64", "MEAN", 1)
        with pytest.raises(ValueError, match="type"):
            doubles.merge([block], (2,), 1)

    @pytest.mark.parametrize(
        "arguments",
        [
            ("float31", "float32", "MEAN", 1),
            ("float32", "float16", "MEAN", 1),
            ("float64", "float32", "MEAN", 1),
            ("complex64", "float32", "MEAN", 1),
            ("int32", "int64", "MEAN", 1),
            ("int32", "int32", "SUM", 1),
            ("float32", "float32", "mean", 1),
            ("float32", "float32", "MEAN", -1),
        ],
    )
    def test_reducer_rejects_an_invalid_spec(self, arguments):
        for kind in (_native.SparseReducer, _native.DenseReducer):
            with pytest.raises((TypeError, ValueError)):
                kind(*arguments)

    @pytest.mark.filterwarnings("ignore:nanobind")
    def test_uninitialized_reducer_raises_type_error(self):
        unmade = _native.SparseReducer.__new__(_native.SparseReducer)
        with pytest.raises(TypeError):
            unmade.merge([], (), 1)

    def test_result_memory_type_cannot_be_instantiated_from_python(self):
        memory = type(NATIVE.dense_reducer(ReducerSpec(np.dtype("f4"), np.dtype("f4"), "SUM")).merge([], (2,), 0).base)
        with pytest.raises(TypeError):
            memory.__new__(memory)


def test_concurrent_merges_of_one_log_are_bitwise_identical():
    spec = ReducerSpec(np.dtype("f4"), np.dtype("f4"), "MEAN", 3)
    native = NATIVE.sparse_reducer(spec)
    rng = np.random.default_rng(1)
    gradients = [(rng.integers(0, 30_000, 20_000), rng.random((20_000, 8), "f4"), 1.0) for _ in range(4)]
    blocks = make_blocks(native, gradients, rng, False)
    expected = native.merge(blocks, (8,), 4)
    wrong = []

    def work():
        mine = list(blocks)
        for _ in range(5):
            own = make_blocks(native, gradients, np.random.default_rng(1), False)
            for log in (mine, own, [native.compact(mine[:2]), *own[2:]]):
                got = native.merge(log, (8,), 4)
                if any(a.tobytes() != b.tobytes() for a, b in zip(got, expected, strict=True)):
                    wrong.append(got)

    threads = [threading.Thread(target=work) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert not any(thread.is_alive() for thread in threads)
    assert not wrong


@pytest.mark.parametrize("bounds", [None, (0, 40)], ids=["hash", "ranges"])
@pytest.mark.parametrize("row", [(), (0,), (3,), (2, 8)])
@pytest.mark.parametrize("dtype", ["float32", "complex128", BFLOAT16])
def test_split_matches_the_reference_and_routes_each_row_by_its_id(bounds, row, dtype):
    rng = np.random.default_rng(7)
    for count in (0, 1, 57):
        ids = rng.integers(-10, 100, count)
        values = rng.integers(-9, 9, (count, *row)).astype(dtype)
        got, expected = (engine.split(ids, values, 3, bounds) for engine in (NATIVE, REFERENCE))
        assert [part.num_rows for part in got] == [part.num_rows for part in expected]
        assert [bytes(part.memory) for part in got] == [bytes(part.memory) for part in expected]
        owners = parts_of(ids, 3, bounds)
        for number, (num_rows, memory) in enumerate(got):
            at = ids[owners == number].tobytes()
            rows = values[owners == number].tobytes()
            begin = values_at(num_rows)
            assert (bytes(memory)[: len(at)], bytes(memory)[begin:]) == (at, rows)


def test_split_rejects_invalid_arguments():
    ids, values = np.arange(3), np.ones((3, 2))
    for wrong in (
        (ids[:2], values, 2, None),
        (ids, values, 0, None),
        (ids, values, 2, (1, 2)),
        (ids, values[:, ::2], 2, None),
        (ids.astype(float), values, 2, None),
    ):
        with pytest.raises((TypeError, ValueError)):
            NATIVE.split(*wrong)
