"""Constructor arguments and properties (docs/guarantees.md, "Construction")."""

import ml_dtypes
import numpy as np
import pytest

import gradquorum as gq
from tests.support import accept, assert_rows, assert_same_bits

pytestmark = pytest.mark.arithmetic

FLOATING = ["float16", "bfloat16", "float32", "float64", "complex64", "complex128"]
REDUCTIONS = ["MEAN", "SUM", "MEAN_BY_COUNT", "MEAN_BY_WEIGHT"]


def numpy_dtype(name):
    return np.dtype(ml_dtypes.bfloat16 if name == "bfloat16" else name)


@pytest.mark.parametrize("reduction", REDUCTIONS)
@pytest.mark.parametrize("dtype", FLOATING)
def test_sparse_float_and_complex_dtypes_support_every_reduction(make, dtype, reduction):
    acc = make.sparse(dtype, (5, 2), reduction_type=reduction)
    values = np.array([[1, 2], [3, 4]], numpy_dtype(dtype))
    accept(acc, [0, 3], values)
    indices, taken, shape = acc.take_grad(1, timeout=0)
    assert_same_bits(taken, values)
    np.testing.assert_array_equal(indices, [0, 3])
    np.testing.assert_array_equal(shape, [5, 2])
    assert acc.dtype == numpy_dtype(dtype)


@pytest.mark.parametrize("reduction", REDUCTIONS)
@pytest.mark.parametrize("dtype", FLOATING)
def test_dense_float_and_complex_dtypes_support_every_reduction(make, dtype, reduction):
    acc = make.dense(dtype, (2,), reduction_type=reduction)
    acc.apply_grad(np.array([1, 2], numpy_dtype(dtype)), local_step=None)
    acc.apply_grad(np.array([3, 4], numpy_dtype(dtype)), local_step=None)
    expected = [4, 6] if reduction == "SUM" else [2, 3]
    assert_same_bits(acc.take_grad(2, timeout=0), np.array(expected, numpy_dtype(dtype)))


@pytest.mark.parametrize("dtype", ["int32", "int64"])
def test_integer_dtypes_support_sum(make, dtype):
    acc = make.sparse(dtype, (5, 1), reduction_type="SUM")
    accept(acc, [1], [2])
    accept(acc, [1], [5])
    taken = acc.take_grad(2, timeout=0)
    assert_rows(taken, [1], [7])
    assert taken.values.dtype == np.dtype(dtype)


@pytest.mark.parametrize("reduction", ["MEAN", "MEAN_BY_COUNT", "MEAN_BY_WEIGHT"])
@pytest.mark.parametrize("dtype", ["int32", "int64"])
def test_integer_dtypes_reject_mean_reductions(make, dtype, reduction):
    for kind in (make.sparse, make.dense):
        with pytest.raises(gq.InvalidArgumentError):
            kind(dtype, (5, 1), reduction_type=reduction)


def test_bfloat16_results_use_ml_dtypes(make):
    acc = make.sparse(ml_dtypes.bfloat16, (5, 1))
    accept(acc, [0], np.array([[1.5]], ml_dtypes.bfloat16))
    assert acc.take_grad(1, timeout=0).values.dtype == ml_dtypes.bfloat16


@pytest.mark.parametrize("shape", [(-1, 2), (5, -1), (-2,)])
def test_shape_with_minus_one_is_rejected(make, shape):
    for kind in (make.sparse, make.dense):
        with pytest.raises(gq.InvalidArgumentError):
            kind("float32", shape)


@pytest.mark.parametrize("shape", [(2.5, 2), "ab", (True, 2), ("5",)])
def test_malformed_shape_is_rejected(make, shape):
    with pytest.raises(gq.InvalidArgumentError):
        make.sparse("float32", shape)


def test_huge_first_dim_allocates_no_rows(make):
    acc = make.sparse("float32", (2**62, 3))
    accept(acc, [2**61], np.ones((1, 3), np.float32))
    taken = acc.take_grad(1, timeout=0)
    assert (taken.indices.tolist(), taken.shape.tolist()) == ([2**61], [2**62, 3])


def test_weight_is_rejected_without_mean_by_weight(acc):
    with pytest.raises(gq.InvalidArgumentError, match="weight"):
        acc.apply_grad([0], [[1.0]], weight=2.0)
    assert acc.num_accumulated() == 0


@pytest.mark.parametrize("weight", [-1.0, float("nan"), float("inf"), 1e300, 1e-300, "heavy", None, True])
def test_invalid_weight_is_rejected(make, weight):
    acc = make.sparse("float32", (5, 1), reduction_type="MEAN_BY_WEIGHT")
    with pytest.raises(gq.InvalidArgumentError, match="weight"):
        acc.apply_grad([0], [[1.0]], weight=weight)
    assert acc.num_accumulated() == 0


def test_mean_by_weight_divides_by_the_total_weight_of_the_round(make):
    acc = make.sparse("float32", (5, 1), reduction_type="MEAN_BY_WEIGHT")
    accept(acc, [0], [3.0], weight=1.0)
    accept(acc, [1], [8.0], weight=3.0)
    assert_rows(acc.take_grad(2, timeout=0), [0, 1], [0.75, 6.0])


def test_properties_of_a_new_accumulator(make, engine):
    acc = make.sparse("float64", (5, None), reduction_type="SUM")
    assert acc.dtype == np.float64
    assert list(acc.shape) == [5, None]
    assert acc.reduction_type == "SUM"
    assert (acc.global_step, acc.published_step, acc.num_undelivered, acc.num_workers) == (0, 0, 0, 0)
    assert acc.num_accumulated() == 0
    assert type(acc.num_accumulated()) is int
    assert acc.engine == engine
    assert not acc.closed


def test_base_class_is_the_abstract_parent_of_both_accumulators(make):
    assert issubclass(gq.SparseConditionalAccumulator, gq.ConditionalAccumulatorBase)
    assert issubclass(gq.ConditionalAccumulator, gq.ConditionalAccumulatorBase)
    with pytest.raises(TypeError):
        gq.ConditionalAccumulatorBase()
    assert not hasattr(make.sparse(), "accumulator_ref")


@pytest.mark.parametrize(
    "option",
    [
        {"target": "nowhere"}, {"order": "random"}, {"on_nonfinite": "ignore"}, {"on_full": "wait"},
        {"staleness": "loose"}, {"engine": "abacus"}, {"num_threads": 0}, {"num_threads": -1}, {"max_bytes": -1},
        {"expected_workers": 0}, {"max_per_worker": 0}, {"accumulate_dtype": "float16"}, {"compact": "no"},
        {"accumulate_dtype": "int64"}, {"max_per_worker": 1.5}, {"expected_workers": "many"},
    ],
    ids=str,
)  # fmt: skip
def test_invalid_option_raises_and_names_the_option(make, option):
    for kind in (make.sparse, make.dense):
        with pytest.raises(gq.InvalidArgumentError, match=next(iter(option))):
            kind("float32", (5, 1), **option)


def test_repr_shows_class_dtype_and_name(make):
    text = repr(make.sparse("float32", (5, 1), name="embedding"))
    assert "SparseConditionalAccumulator" in text
    assert "float32" in text
    assert "embedding" in text


@pytest.mark.frameworks
def test_torch_dtypes_map_to_numpy_dtypes(make):
    torch = pytest.importorskip("torch")
    for name in FLOATING:
        assert make.sparse(getattr(torch, name), (5, 1)).dtype == numpy_dtype(name)
    with pytest.raises(gq.InvalidDTypeError):
        make.sparse(torch.bool, (5, 1))


class FrameworkDType:
    """A framework dtype that exposes its NumPy equivalent."""

    as_numpy_dtype = np.float64


def test_dtype_with_as_numpy_dtype_is_accepted(make):
    assert make.sparse(FrameworkDType(), (5, 1)).dtype == np.float64
