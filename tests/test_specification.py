"""The specification of `SparseConditionalAccumulator`: what it has in common with TensorFlow's class.

An accumulator holds gradients for one table, and a step counter, `global_step`. Workers apply gradients, each with the
step of the parameters that it was computed from. A take waits for enough of them, returns their mean and ends the step.

Every test runs in this process, on a server and on Ray. The fixture `acc` is a float32 accumulator of shape `[5, 1]`.
The helper `apply` calls `apply_grad` for the current step, and `accept` also asserts that the gradient was accepted.
`tests/contract` has the edge cases, and what we add to TensorFlow's class.
"""

import logging

import numpy as np
import pytest

import gradquorum as gq
from tests.support import accept, apply, assert_rows, blocks_until, column, unchanged

pytestmark = pytest.mark.arithmetic


# --- The constructor: dtype, shape, shared_name, name and reduction_type ----------------------------------------------


@pytest.mark.parametrize("dtype", [np.float32, "float32", "f4", ">f4", np.dtype("float32")])
def test_every_numpy_spelling_of_float32_is_accepted(make, dtype):
    """`dtype` is the type of the gradients' values, and the only required argument."""
    assert make.sparse(dtype, (5, 1)).dtype == np.dtype("float32")


@pytest.mark.parametrize("dtype", ["bool", "U5", "S3", "O", object, str, "datetime64[s]", "no such thing", None])
def test_unsupported_dtype_raises_invalid_dtype_error(make, dtype):
    for kind in (make.sparse, make.dense):
        with pytest.raises(gq.InvalidDTypeError) as caught:
            kind(dtype, (5, 1))
        assert isinstance(caught.value, TypeError)


@pytest.mark.parametrize("shape", [None, (), []])
def test_none_or_empty_shape_allows_any_row_shape(make, shape):
    """`shape` is that of the whole table. It only restricts the gradients, and is optional."""
    acc = make.sparse("float32", shape)
    accept(acc, [7], np.ones((1, 2, 3), np.float32))
    np.testing.assert_array_equal(acc.take_grad(1, timeout=0).shape, [-1, 2, 3])
    accept(acc, [9], np.ones((1,), np.float32))
    np.testing.assert_array_equal(acc.take_grad(1, timeout=0).shape, [-1])


def test_unknown_first_dim_allows_large_ids(make):
    acc = make.sparse("float32", (None, 2))
    accept(acc, [2**40], np.ones((1, 2), np.float32))
    assert acc.take_grad(1, timeout=0).indices[0] == 2**40
    assert list(acc.shape) == [None, 2]


def test_shared_name_creates_on_first_use_and_attaches_afterwards(make):
    """Accumulators with the same `shared_name` have the same gradients and the same step."""
    name = make.shared_name()
    one, other = make.sparse("float32", (5, 1), shared_name=name), make.sparse("float32", (5, 1), shared_name=name)
    accept(one, [0], [1.0], worker="w", sequence=7)
    accept(other, [0], [3.0])
    one.set_global_step(4)
    one.publish()
    assert (other.global_step, other.published_step, other.num_accumulated(), other.last_sequence("w")) == (4, 4, 2, 7)
    assert_rows(other.take_grad(2, timeout=0), [0], [2.0])
    assert one.num_accumulated() == 0


def test_shared_name_none_is_never_shared(make):
    one, other = make.sparse("float32", (5, 1)), make.sparse("float32", (5, 1))
    accept(one, [0], [1.0])
    assert other.num_accumulated() == 0


def test_name_is_the_last_path_component(make):
    """`name` is only a label."""
    assert make.sparse(name="sc/Q").name == "Q"
    assert make.dense(name="a/b/c").name == "c"
    assert make.group({"x": gq.DenseSpec("float32", (1,))}, name="g/H").name == "H"


def test_default_name_is_the_op_name(make):
    assert make.sparse().name == "sparse_conditional_accumulator"
    assert make.dense().name == "conditional_accumulator"
    assert make.group({"x": gq.DenseSpec("float32", (1,))}).name == "accumulator_group"


def test_reduction_type_default_is_mean(make):
    """`reduction_type` says by what a take divides the sum of each row."""
    assert make.sparse().reduction_type == "MEAN"
    assert make.dense().reduction_type == "MEAN"


def test_mean_divides_each_row_by_the_gradients_that_touched_it(acc):
    accept(acc, [0, 1], [2.0, 4.0])
    accept(acc, [1], [8.0])
    taken = acc.take_grad(2, timeout=0)
    assert_rows(taken, [0, 1], [2.0, 6.0])
    np.testing.assert_array_equal(taken.counts, [1, 2])


@pytest.mark.parametrize(("reduction", "rows"), [("SUM", [2.0, 12.0]), ("MEAN_BY_COUNT", [1.0, 6.0])])
def test_other_reductions_divide_all_rows_alike(make, reduction, rows):
    acc = make.sparse("float32", (5, 1), reduction_type=reduction)
    accept(acc, [0, 1], [2.0, 4.0])
    accept(acc, [1], [8.0])
    assert_rows(acc.take_grad(2, timeout=0), [0, 1], rows)


@pytest.mark.parametrize("reduction", ["mean", "Sum", "AVERAGE", "", None, 3])
def test_unknown_reduction_type_raises_and_lists_the_allowed_values(make, reduction):
    for kind in (make.sparse, make.dense):
        with pytest.raises(ValueError, match=r"MEAN\b.*") as caught:
            kind("float32", (5, 1), reduction_type=reduction)
        assert isinstance(caught.value, gq.InvalidArgumentError)
        for allowed in "MEAN", "SUM", "MEAN_BY_COUNT", "MEAN_BY_WEIGHT":
            assert allowed in str(caught.value)


# --- apply_grad, apply_indexed_slices_grad and num_accumulated --------------------------------------------------------


def test_apply_adds_one_gradient_whose_ids_may_be_unsorted_and_repeated(acc):
    """A gradient is a vector of ids, and a row of values for each. It counts once, however many rows it has."""
    assert acc.num_accumulated() == 0
    acc.apply_grad([3, 1, 3], [[1.0], [2.0], [4.0]])
    assert acc.num_accumulated() == 1
    assert_rows(acc.take_grad(1, timeout=0), [1, 3], [2.0, 5.0])


class Slices:
    """A framework's `IndexedSlices`, with only the three required attributes."""

    def __init__(self, values, indices, dense_shape=None):
        self.values, self.indices, self.dense_shape = values, indices, dense_shape


@pytest.mark.parametrize("kind", [Slices, gq.IndexedSlices])
@pytest.mark.parametrize("dense_shape", [None, [5, 1], np.array([5, 1])])
def test_indexed_slices_are_applied_with_or_without_dense_shape(acc, kind, dense_shape):
    """`apply_indexed_slices_grad` takes the ids, the rows and the table's shape as one object."""
    assert acc.apply_indexed_slices_grad(kind(column(10, 30), np.array([1, 3]), dense_shape))
    assert_rows(acc.take_grad(1, timeout=0), [1, 3], [10, 30])


# --- Stale gradients --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("dense", [False, True])
def test_gradient_for_an_older_step_is_dropped_as_stale_without_raising(make, dense):
    """A gradient is stale if its `local_step` is below the accumulator's `global_step`."""
    acc = make.dense("float32", (1,)) if dense else make.sparse("float32", (5, 1))
    acc.set_global_step(7)
    grad = ([1.0],) if dense else ([0], [[1.0]])
    with unchanged(acc):
        receipt = acc.apply_grad(*grad, local_step=4)
    assert receipt.status is gq.ApplyStatus.STALE
    assert (receipt.step, receipt.lag, receipt.num_accumulated) == (7, 3, 0)
    assert bool(receipt) is False


@pytest.mark.parametrize("local_step", [7, 8, 2**63 - 1, None])
def test_gradient_for_the_current_or_a_future_step_is_accepted(acc, local_step):
    acc.set_global_step(7)
    receipt = apply(acc, [0], [1.0], local_step=local_step)
    assert receipt.status is gq.ApplyStatus.ACCEPTED
    assert receipt.step == 7


# --- Shape checks: a gradient that fails one raises, and changes nothing ----------------------------------------------


def test_values_without_ids_are_rejected(acc):
    """Each row needs an id."""
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match="Expected 0 non-empty input values, got 2"):
        acc.apply_grad([], column(1, 2))


@pytest.mark.parametrize(
    ("declared", "offered", "words"),
    [
        ((5, 2, 3), (1, 2, 4), "expected values dim 2 to be 3, got 4"),
        ((5, 2, 3), (1, 2), "expected values rank at least 3, got 2"),
        ((5, None, 3), (1, 9, 4), "expected values dim 2 to be 3, got 4"),
        ((5, 2), (1,), "expected values rank at least 2, got 1"),
    ],
)
def test_values_must_match_the_declared_shape(make, declared, offered, words):
    """Rows must agree with each dimension that the constructor's `shape` specifies."""
    acc = make.sparse("float32", declared)
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match=f"Shape mismatch: {words}"):
        apply(acc, [0], np.ones(offered, np.float32))


def test_values_must_match_the_rank_of_the_round(make):
    """Where `shape` is silent, the first gradient of a round sets the shape of the rows."""
    acc = make.sparse("float32", None)
    accept(acc, [0], np.ones((1, 2), np.float32))
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match="expected values rank 2, got 3"):
        apply(acc, [0], np.ones((1, 2, 1), np.float32))


def test_take_resets_the_row_shape(make):
    acc = make.sparse("float32", None)
    accept(acc, [0], np.ones((1, 2), np.float32))
    acc.take_grad(1, timeout=0)
    assert apply(acc, [0], np.ones((1, 3), np.float32))


@pytest.mark.parametrize("grad_shape", [[5, 2], (5, 2), np.array([5, 2], np.int32), [-1, 2], [None, None], [5, 2, 9]])
def test_matching_or_unknown_grad_shape_is_accepted(make, grad_shape):
    """`grad_shape` is the table's shape as the caller knows it. It must agree with `shape`."""
    acc = make.sparse("float32", (5, 2))
    assert apply(acc, [0], np.ones((1, 2), np.float32), grad_shape=grad_shape)


def test_grad_shape_is_compared_in_each_known_dim(make):
    acc = make.sparse("float32", (None, 2, 3))
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match="expected shape dim 2 to be 3, got 4"):
        apply(acc, [0], np.ones((1, 2, 3), np.float32), grad_shape=[7, -1, 4])


def test_indexed_slices_with_a_wrong_dense_shape_are_rejected(acc):
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match="expected shape dim 0 to be 5, got 6"):
        acc.apply_indexed_slices_grad(gq.IndexedSlices(column(10), [1], [6, 1]))


@pytest.mark.parametrize("empty", [[], (), np.empty(0, np.int64)], ids=["list", "tuple", "array"])
def test_empty_grad_shape_means_none_with_a_declared_shape(make, empty):
    acc = make.sparse("float32", (5, 2))
    assert acc.apply_grad([0], np.ones((1, 2), np.float32), empty)
    assert acc.apply_indexed_slices_grad(gq.IndexedSlices(np.ones((1, 2), np.float32), [4], empty))
    with pytest.raises(gq.InvalidArgumentError, match="index is 5 exceeded 5"):
        acc.apply_grad([5], np.ones((1, 2), np.float32), empty)
    np.testing.assert_array_equal(acc.take_grad(2).indices, [0, 4])


def test_grad_shape_bounds_the_ids_without_a_declared_shape(make):
    """Ids must lie inside the table."""
    acc = make.sparse("float32", None)
    words = "index of slice 2 exceeded limits of shape; index is 6 exceeded 6"
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match=words):
        apply(acc, [0, 5, 6], [1.0, 2.0, 3.0], grad_shape=[6, 1])
    for grad_shape in (None, [-1, 1], [None, 1], []):
        assert apply(acc, [6], [1.0], grad_shape=grad_shape)


# --- set_global_step --------------------------------------------------------------------------------------------------


def test_set_global_step_keeps_accumulated_gradients(acc):
    """Setting the step affects only later gradients."""
    accept(acc, [0], [1.0])
    acc.set_global_step(9)
    assert acc.num_accumulated() == 1
    taken = acc.take_grad(1, timeout=0)
    assert_rows(taken, [0], [1.0])
    assert (taken.step, acc.global_step) == (9, 10)


def test_lowering_global_step_succeeds_and_logs_a_warning(acc, caplog):
    """A lower step is allowed, but is rarely intended."""
    acc.set_global_step(5)
    with caplog.at_level(logging.WARNING, "gradquorum"):
        acc.set_global_step(1)
    assert acc.global_step == 1
    (record,) = caplog.records
    assert record.name.startswith("gradquorum")
    assert record.levelno == logging.WARNING
    assert "5" in record.getMessage()
    assert "1" in record.getMessage()


@pytest.mark.parametrize("step", [5, 6])
def test_keeping_or_raising_global_step_logs_nothing(acc, caplog, step):
    acc.set_global_step(5)
    with caplog.at_level(logging.DEBUG, "gradquorum"):
        acc.set_global_step(step)
    assert not caplog.records


# --- take_grad and take_indexed_slices_grad ---------------------------------------------------------------------------


@pytest.mark.parametrize("number", [0, -1, -(2**63)])
def test_non_positive_num_required_raises_at_once(acc, number):
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError) as caught:
        acc.take_grad(number)
    assert f"num_required must be positive, but was {number}" in str(caught.value)


def test_take_waits_until_the_quorum_is_reached(acc):
    """A take blocks until `num_required` gradients have been accepted."""
    accept(acc, [0], [1.0])
    taken, receipt = blocks_until(acc, lambda: acc.take_grad(2), lambda: apply(acc, [0], [3.0]))
    assert receipt.num_accumulated == 2
    assert_rows(taken, [0], [2.0])


def test_take_returns_all_accumulated_gradients_not_only_num_required(acc):
    for value in (1, 2, 3):
        accept(acc, [0], [value])
    taken = acc.take_grad(2, timeout=0)
    assert taken.num_gradients == 3
    assert_rows(taken, [0], [2.0])
    assert acc.num_accumulated() == 0


def test_take_resets_the_count_and_the_sum_and_advances_the_step(acc):
    """Besides returning the mean, a take has three effects."""
    acc.set_global_step(41)
    accept(acc, [0], [1.0])
    assert acc.take_grad(1, timeout=0).step == 41
    assert (acc.num_accumulated(), acc.num_undelivered) == (0, 0)
    assert acc.global_step == 42
    accept(acc, [1], [5.0])
    assert_rows(acc.take_grad(1, timeout=0), [1], [5.0])


def test_take_indexed_slices_grad_returns_the_mean_and_advances_the_step(acc):
    """`take_indexed_slices_grad` differs only in the type of its result."""
    accept(acc, [3, 1], [1.0, 2.0])
    slices = acc.take_indexed_slices_grad(1, timeout=0)
    assert isinstance(slices, gq.IndexedSlices)
    np.testing.assert_array_equal(slices.indices, [1, 3])
    np.testing.assert_array_equal(slices.values, column(2, 1))
    np.testing.assert_array_equal(slices.dense_shape, [5, 1])
    assert acc.global_step == 1
    assert gq.IndexedSlices(column(1), [0]).dense_shape is None
