"""The exact values that a take returns (docs/guarantees.md, "Contents of a round")."""

import itertools

import numpy as np
import pytest

import gradquorum as gq
from tests.arithmetic import as_dtype, random_gradients, reduce_round
from tests.support import (
    accept,
    apply,
    assert_rows,
    assert_same_bits,
    column,
    flushed_subnormals,
    slow_beyond_local,
    times,
)

pytestmark = pytest.mark.arithmetic

DTYPES = ["float16", "bfloat16", "float32", "float64", "complex64", "complex128"]
MEANS = ["MEAN", "SUM", "MEAN_BY_COUNT"]


def check_same_bits_as_model(acc, gradients, **options):
    for indices, values in gradients:
        accept(acc, indices, values)
    taken = acc.take_grad(len(gradients), timeout=0)
    ids, rows, counts = reduce_round(gradients, acc.dtype, acc.reduction_type, **options)
    np.testing.assert_array_equal(taken.indices, ids)
    np.testing.assert_array_equal(taken.counts, counts)
    assert_same_bits(taken.values, rows)


@pytest.mark.parametrize("unique", [True, False], ids=["ascending", "repeats"])
@pytest.mark.parametrize("reduction", MEANS)
@pytest.mark.parametrize("dtype", DTYPES)
def test_result_is_bitwise_identical_to_rows_added_in_order_of_acceptance(make, dtype, reduction, unique):
    gradients = random_gradients(np.random.default_rng(7), 12, 20, 3, as_dtype(dtype), unique=unique)
    acc = make.sparse(dtype, (20, 3), reduction_type=reduction)
    check_same_bits_as_model(acc, gradients)


def test_accumulate_dtype_float64_keeps_bfloat16_terms_that_float32_would_lose(make):
    acc = make.sparse("bfloat16", (1, 1), reduction_type="SUM", accumulate_dtype="float64")
    for value in 2.0**30, 1.0, -(2.0**30):
        accept(acc, [0], np.array([[value]], as_dtype("bfloat16")))
    assert_same_bits(acc.take_grad(3, timeout=0).values, np.ones((1, 1), as_dtype("bfloat16")))


@pytest.mark.parametrize("dtype", ["float16", "float32"])  # The model would round bfloat16 twice.
def test_accumulate_dtype_float64_sums_in_float64(make, dtype):
    gradients = random_gradients(np.random.default_rng(8), 12, 20, 3, as_dtype(dtype), unique=False)
    acc = make.sparse(dtype, (20, 3), accumulate_dtype="float64")
    check_same_bits_as_model(acc, gradients, accumulate_dtype="float64")


def test_accumulate_dtype_float64_to_bfloat16_rounds_once(make):
    acc = make.sparse("bfloat16", (1, 1), accumulate_dtype="float64", reduction_type="SUM")
    big = as_dtype("bfloat16").type
    for value in (1.0, 2.0**-8, 2.0**-40):  # Rounding through float32 would lose the last value, and give 1.
        accept(acc, [0], np.array([[big(value)]]))
    assert float(acc.take_grad(3, timeout=0).values[0, 0]) == 1 + 2.0**-7


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_mean_by_weight_rounds_the_weights_before_multiplying(make, dtype):
    rng = np.random.default_rng(9)
    gradients = random_gradients(rng, 10, 20, 3, as_dtype(dtype))
    weights = rng.random(10) + 0.1
    acc = make.sparse(dtype, (20, 3), reduction_type="MEAN_BY_WEIGHT")
    for (ids, rows), weight in zip(gradients, weights, strict=True):
        accept(acc, ids, rows, weight=weight)
    taken = acc.take_grad(10, timeout=0)
    assert_same_bits(taken.values, reduce_round(gradients, acc.dtype, "MEAN_BY_WEIGHT", weights=weights)[1])


@pytest.mark.parametrize("dtype", ["float16", "bfloat16"])
def test_half_floats_are_converted_once_at_the_end_to_nearest_even(make, dtype):
    digits = 11 if dtype == "float16" else 8
    half, ulp = 2.0**-digits, 2.0 ** (1 - digits)
    for parts, expected in (
        ([1.0, half], 1.0),  # a tie goes to even
        ([1.0 + ulp, half], 1.0 + 2 * ulp),
        ([1.0, half, half], 1.0 + ulp),  # rounding after each addition would stay at 1
        ([1.0, half, half / 64], 1.0 + ulp),
    ):
        acc = make.sparse(dtype, (1, 1), reduction_type="SUM")
        for part in parts:
            accept(acc, [0], [part])
        assert float(acc.take_grad(1, timeout=0).values[0, 0]) == expected


def test_float16_sum_overflows_to_infinity_without_a_warning(make):
    acc = make.sparse("float16", (1, 1), reduction_type="SUM")
    accept(acc, [0], [60000.0])
    accept(acc, [0], [60000.0])
    assert np.isposinf(acc.take_grad(2, timeout=0).values[0, 0])


@pytest.mark.parametrize("dtype", ["int32", "int64"])
def test_integer_overflow_wraps_as_in_numpy(make, dtype):
    top = np.iinfo(dtype).max
    acc = make.sparse(dtype, (2, 1), reduction_type="SUM")
    accept(acc, [0, 1], [top, 5])
    accept(acc, [0], [1])
    accept(acc, [1, 1], [top, top])
    taken = acc.take_grad(3, timeout=0)
    with np.errstate(over="ignore"):
        expected = np.array([top, 5], dtype) + np.array([1, 0], dtype) + np.array([0, -2], dtype)
    np.testing.assert_array_equal(taken.values[:, 0], expected)


def test_integers_are_accumulated_in_64_bits(make):
    acc = make.sparse("int32", (1, 1), reduction_type="SUM")
    top = 2**31 - 1
    for value in (top, top, -top, -top, 7):
        accept(acc, [0], [value])
    assert_rows(acc.take_grad(5, timeout=0), [0], [7])


@pytest.mark.parametrize("dtype", DTYPES)
@pytest.mark.parametrize("reduction", ["MEAN", "SUM"])
def test_negative_zero_stays_negative_zero(make, dtype, reduction):
    acc = make.sparse(dtype, (3, 1), reduction_type=reduction)
    zeros = np.array([[-0.0], [-0.0]], as_dtype(dtype))
    accept(acc, [1, 1], zeros)
    accept(acc, [1, 2], zeros)
    assert_same_bits(acc.take_grad(2, timeout=0).values, zeros)


def test_negative_zero_plus_zero_is_positive_zero(make):
    acc = make.sparse("float32", (3, 1))
    accept(acc, [1], [-0.0])
    accept(acc, [1], [0.0])
    assert_same_bits(acc.take_grad(2, timeout=0).values, column(0.0))


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_subnormals_are_kept(make, dtype):
    tiny = np.finfo(dtype).smallest_subnormal
    acc = make.sparse(dtype, (3, 1), reduction_type="SUM")
    accept(acc, [0], np.array([[tiny]], dtype))
    accept(acc, [0], np.array([[tiny]], dtype))
    assert_same_bits(acc.take_grad(2, timeout=0).values, np.array([[tiny * 2]], dtype))


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_subnormals_are_kept_when_flush_to_zero_is_enabled(make, dtype):
    one, two, three = (np.array([[np.finfo(dtype).smallest_subnormal * n]], dtype) for n in (1, 2, 3))
    gradients = one, three.tolist()
    sparse, dense = make.sparse(dtype, (3, 1)), make.dense(dtype, (1, 1))
    with flushed_subnormals():
        for rows in gradients:
            assert sparse.apply_grad([0], rows)
            assert dense.apply_grad(rows)
        means = sparse.take_grad(2, timeout=0).values, dense.take_grad(2, timeout=0)
    for mean in means:
        assert_same_bits(mean, two)


def test_nan_and_infinities_propagate_without_a_warning(make):
    acc = make.sparse("float32", (4, 1))
    accept(acc, [0, 1, 2], [np.nan, np.inf, -np.inf])
    accept(acc, [0, 1, 2, 3], [1, -np.inf, -np.inf, 3e38])
    accept(acc, [3], [3e38])
    np.testing.assert_array_equal(acc.take_grad(3, timeout=0).values[:, 0], [np.nan, np.nan, -np.inf, np.inf])


def test_duplicate_ids_in_one_gradient_are_summed_and_count_once(acc):
    accept(acc, [4, 1, 4, 4], [1, 5, 2, 3])
    accept(acc, [4], [10])
    taken = acc.take_grad(2, timeout=0)
    assert_rows(taken, [1, 4], [5, 8])
    np.testing.assert_array_equal(taken.counts, [1, 2])


def test_duplicate_ids_are_summed_before_adding_across_gradients(make):
    acc = make.sparse("float32", (1, 1), reduction_type="SUM")
    accept(acc, [0], [2.0**24])
    accept(acc, [0, 0], [1, 1])  # Adding each 1 to 2**24 separately would lose both.
    assert_rows(acc.take_grad(2, timeout=0), [0], [2**24 + 2])


def test_zero_rows_are_kept_in_the_result(make):
    acc = make.sparse("float32", (5, 1), reduction_type="SUM")
    accept(acc, [2, 3], [1, 0])
    accept(acc, [2], [-1])
    assert_rows(acc.take_grad(2, timeout=0), [2, 3], [0, 0])


def _offer(acc, gradients, order, **marks):
    for at in order:
        worker, sequence, (indices, values) = gradients[at]
        accept(acc, indices, values, worker=worker, sequence=sequence, **marks)
    return acc.take_grad(len(gradients), timeout=0)


@pytest.mark.parametrize("reduction", ["MEAN", "SUM", "MEAN_BY_COUNT", "MEAN_BY_WEIGHT"])
def test_order_worker_is_bitwise_identical_for_every_arrival_order(make, target, reduction):
    names = [(2, 0), (10, 0), (10, 1), ("a", 0), ("b", 3)]  # The first worker has only one, since a + b == b + a.
    rng = np.random.default_rng(3)
    gradients = [
        (*name, grad) for name, grad in zip(names, random_gradients(rng, 5, 9, 2, as_dtype("float32")), strict=True)
    ]
    acc = make.sparse("float32", (9, 2), order="worker", reduction_type=reduction)
    ids, rows, counts = reduce_round(
        [grad for _, _, grad in gradients], acc.dtype, reduction,
        weights=[1.0] * 5 if reduction == "MEAN_BY_WEIGHT" else None,
    )  # fmt: skip
    orders = list(itertools.permutations(range(5)))
    for number, order in enumerate(orders[:: len(orders) // times(len(orders), target)]):
        for name in names:  # the next sequences
            gradients[names.index(name)] = (name[0], name[1] + 10 * number, gradients[names.index(name)][2])
        taken = _offer(acc, gradients, order)
        np.testing.assert_array_equal(taken.indices, ids)
        np.testing.assert_array_equal(taken.counts, counts)
        assert_same_bits(taken.values, rows)


def test_order_worker_adds_gradients_without_a_sequence_last(make):
    acc = make.sparse("float32", (1, 1), order="worker", reduction_type="SUM")
    accept(acc, [0], [1e8], worker="a")
    accept(acc, [0], [-1e8], worker="a", sequence=0)
    accept(acc, [0], [1.0], worker="a", sequence=1)
    assert_rows(acc.take_grad(3, timeout=0), [0], [0.0])  # (-1e8 + 1) + 1e8, in this order, is 0 in float32


def test_order_worker_requires_a_worker_name(make):
    acc = make.sparse("float32", (5, 1), order="worker")
    with pytest.raises(gq.InvalidArgumentError, match="worker"):
        apply(acc, [0], [1.0])
    assert acc.num_accumulated() == 0


@pytest.mark.parametrize("num_threads", [1, 2, 3, 8])
def test_result_is_bitwise_identical_for_every_number_of_threads(make, num_threads):
    gradients = random_gradients(np.random.default_rng(11), 8, 3000, 5, as_dtype("float32"), unique=False)
    acc = make.sparse("float32", (3000, 5), num_threads=num_threads)
    check_same_bits_as_model(acc, gradients)


@pytest.mark.parametrize("reduction", ["MEAN", "SUM", "MEAN_BY_COUNT", "MEAN_BY_WEIGHT"])
@pytest.mark.parametrize("dtype", ["float32", "float16"])
def test_compaction_leaves_the_result_bitwise_identical(make, dtype, reduction):
    gradients = random_gradients(np.random.default_rng(5), 60, 300, 64, as_dtype(dtype), most=300)
    results = []
    for compact in (True, False):
        acc = make.sparse(dtype, (300, 64), compact=compact, reduction_type=reduction)
        for indices, values in gradients:
            accept(acc, indices, values)
        results.append(acc.take_grad(60, timeout=0))
    assert_same_bits(results[0].values, results[1].values)
    np.testing.assert_array_equal(results[0].indices, results[1].indices)
    np.testing.assert_array_equal(results[0].counts, results[1].counts)
    assert results[0].num_gradients == results[1].num_gradients == 60


@slow_beyond_local
def test_compaction_of_2000_weighted_gradients_is_bitwise_identical(make):
    results = []
    weights = np.random.default_rng(1).random(2000) + 0.01
    for compact in (True, False):
        acc = make.sparse("float32", (300, 1), compact=compact, reduction_type="MEAN_BY_WEIGHT")
        for weight in weights:
            accept(acc, np.arange(300), np.ones((300, 1), np.float32), weight=weight)
        results.append(acc.take_grad(2000, timeout=0).values)
    assert_same_bits(*results)
