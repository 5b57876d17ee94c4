"""Validation in `apply_grad`: each check raises in order and changes nothing (docs/guarantees.md, "Checks")."""

import itertools

import ml_dtypes
import numpy as np
import pytest

import gradquorum as gq
from tests.support import accept, apply, assert_rows, column, unchanged

F32 = np.float32

# The expected message of each check in the guide's table, for a shape of (5, None) and a round with rows of 2 elements.
WORDS = {
    1: ["float64", "float32"],
    2: ["local_step must be scalar"],
    3: ["Input indices should be vector but received shape:"],
    4: ["Values cannot be 0-dimensional."],
    5: ["Expected 2 non-empty input values, got 3"],
    6: ["Shape mismatch: expected shape rank at least 2, got 1"],
    7: ["Shape mismatch: expected shape dim 0 to be 5, got 6"],
    8: ["Shape mismatch: index of slice 1 exceeded limits of shape; index is 9 exceeded 5"],
    9: ["index of slice 0 is negative", "-1"],
    10: ["Shape mismatch: expected values dim 1 to be 2, got 3"],
    11: ["Shape mismatch: expected values dim 1 to be 4, got "],
}
IMPOSSIBLE = [{4, 5}, {4, 10}, {4, 11}, {6, 11}]


def offer(acc, faults):
    """Apply one gradient that fails exactly the checks whose numbers are in `faults`."""
    indices = [-1 if 9 in faults else 0, 9 if 8 in faults else 1]
    if 3 in faults:
        indices = [indices]
    values = np.ones((3 if 5 in faults else 2, 3 if 10 in faults else 2), np.float64 if 1 in faults else F32)
    if 4 in faults:
        values = np.ones((), values.dtype)
    shape = None
    if faults & {6, 7, 11}:
        shape = [6 if 7 in faults else 5, 4 if 11 in faults else values.shape[-1] if values.ndim else 2]
        shape = shape[:1] if 6 in faults else shape
    acc.apply_grad(indices, values, shape, [0, 0] if 2 in faults else 0)


@pytest.fixture
def acc(make):
    """An accumulator that holds one gradient with rows of 2 elements. Teardown verifies that gradient."""
    acc = make.sparse("float32", (5, None))
    accept(acc, [0, 1], np.array([[1, 2], [3, 4]], F32))
    yield acc
    taken = acc.take_grad(1, timeout=0)
    assert taken.num_gradients == 1
    np.testing.assert_array_equal(taken.indices, [0, 1])
    np.testing.assert_array_equal(taken.values, [[1, 2], [3, 4]])
    np.testing.assert_array_equal(taken.counts, [1, 1])


@pytest.mark.parametrize("row", WORDS)
def test_each_failed_check_raises_its_message_and_changes_nothing(acc, row):
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError) as caught:
        offer(acc, {row})
    assert isinstance(caught.value, ValueError)
    for words in WORDS[row]:
        assert words in str(caught.value)


PAIRS = [pair for pair in itertools.combinations(WORDS, 2) if set(pair) not in IMPOSSIBLE]


@pytest.mark.parametrize("pair", PAIRS, ids=str)
def test_first_failed_check_is_reported_when_two_fail(acc, pair):
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError) as caught:
        offer(acc, set(pair))
    for words in WORDS[pair[0]]:
        assert words in str(caught.value)


def test_gradient_that_passes_all_checks_is_accepted(make):
    acc = make.sparse("float32", (5, None))
    offer(acc, set())
    assert acc.num_accumulated() == 1


def test_dtype_mismatch_suggests_astype(make):
    acc = make.sparse("float32", (5, 1))
    with unchanged(acc), pytest.raises(gq.InvalidDTypeError, match=r"float32.*float64.*astype") as caught:
        acc.apply_grad([0], np.ones((1, 1), np.float64))
    assert isinstance(caught.value, TypeError)
    assert acc.apply_grad([0], [[1.0]])


@pytest.mark.parametrize("dtype", ["float16", "float64", "int32", "uint64", "complex64", "bool"])
def test_dtype_mismatch_names_both_dtypes(make, dtype):
    acc = make.sparse("float32", (5, 1))
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError) as caught:
        acc.apply_grad([0], np.ones((1, 1), dtype))
    assert dtype in str(caught.value)
    assert "float32" in str(caught.value)


@pytest.mark.parametrize(
    "dtype", ["float16", "bfloat16", "float32", "float64", "complex64", "complex128", "int32", "int64"]
)
def test_only_arrays_of_the_accumulator_dtype_are_accepted(make, dtype):
    acc = make.sparse(dtype, (5, 1), reduction_type="SUM")
    everything = [np.dtype(code) for code in np.typecodes["All"]] + [np.dtype(ml_dtypes.bfloat16), np.dtype("i4, f4")]
    taken = []
    for other in everything:
        for ids in ([0], np.array([0])):
            try:
                acc.apply_grad(ids, np.zeros((1, 1), other))
                taken.append(other)
            except gq.InvalidDTypeError:
                assert other != acc.dtype
    assert taken
    assert set(taken) == {acc.dtype}


@pytest.mark.parametrize("grad_shape", [None, [5, 1]])
@pytest.mark.parametrize("terms", [{"weight": 2.0}, {"sequence": 3}, {"timeout": -1}, {"worker": 1.5}])
def test_gradient_is_validated_before_keyword_arguments(make, grad_shape, terms):
    acc = make.sparse("float32", (5, 1))
    with unchanged(acc), pytest.raises(gq.InvalidDTypeError, match="float64"):
        acc.apply_grad(np.array([0]), np.ones((1, 1)), grad_shape, **terms)
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match="exceeded limits"):
        acc.apply_grad(np.array([9]), column(1), grad_shape, **terms)
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match=next(iter(terms))):
        acc.apply_grad(np.array([0]), column(1), grad_shape, **terms)


@pytest.mark.parametrize("grad_shape", [None, [5], [6, 2], [5, 9], [5, 2, 7]])
def test_empty_gradient_with_1d_values_skips_shape_checks(acc, grad_shape):
    with_empty = acc.apply_grad([], np.zeros((0,), F32), grad_shape)
    assert with_empty.status is gq.ApplyStatus.ACCEPTED
    assert acc.num_accumulated() == 2
    taken = acc.take_grad(2, timeout=0)
    assert taken.num_gradients == 2
    accept(acc, [0, 1], np.array([[1, 2], [3, 4]], F32))  # The fixture expects this gradient at teardown.


def test_empty_gradient_with_1d_values_does_not_set_the_row_shape(make):
    acc = make.sparse("float32", None)
    accept(acc, [], np.zeros((0,), F32))
    accept(acc, [3], np.ones((1, 2, 2), F32))
    assert acc.take_grad(2, timeout=0).values.shape == (1, 2, 2)


def test_empty_gradient_with_2d_values_sets_the_row_shape(make):
    acc = make.sparse("float32", None)
    accept(acc, [], np.zeros((0, 2), F32))
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match="expected values dim 1 to be 2, got 3"):
        apply(acc, [0], np.ones((1, 3), F32))


@pytest.mark.parametrize("grad_shape", [[5.0, 2], [True, 2], [[5, 2]], "52", 5, [5, -2], [2**63, 2]])
def test_malformed_grad_shape_is_rejected(make, grad_shape):
    acc = make.sparse("float32", (5, 2))
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError):
        apply(acc, [0], np.ones((1, 2), F32), grad_shape=grad_shape)


def test_negative_id_is_reported_without_a_declared_shape(make):
    acc = make.sparse("float32", None)
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match=r"index of slice 1 is negative.*-7"):
        apply(acc, [0, -7], [1.0, 2.0])


def test_values_with_more_dims_than_declared_are_accepted(make):
    acc = make.sparse("float32", (5,))
    assert apply(acc, [0], np.ones((1, 2, 3), F32))


def test_stale_gradient_need_not_match_the_row_shape_of_the_round(make):
    acc = make.sparse("float32", None)
    acc.set_global_step(3)
    accept(acc, [0], np.ones((1, 2), F32))
    assert apply(acc, [0], np.ones((1, 3), F32), local_step=2).status is gq.ApplyStatus.STALE


def test_values_and_grad_shape_are_compared_in_their_common_dims(make):
    acc = make.sparse("float32", None)
    words = "Shape mismatch: expected values dim 2 to be 5, got 3"
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match=words):
        apply(acc, [0], np.ones((1, 2, 3), F32), grad_shape=[9, 2, 5])
    assert apply(acc, [0], np.ones((1, 2, 3), F32), grad_shape=[9, 2])
    assert apply(acc, [0], np.ones((1, 2, 3), F32), grad_shape=[9, 2, 3, 8])
    assert apply(acc, [0], np.ones((1, 2, 3), F32), grad_shape=[9, -1, 3])


def test_failed_apply_does_not_consume_its_sequence_number(make):
    acc = make.sparse("float32", (5, 1))
    with pytest.raises(gq.InvalidArgumentError):
        apply(acc, [9], [1.0], worker="w", sequence=4)
    assert acc.last_sequence("w") == -1
    assert apply(acc, [1], [1.0], worker="w", sequence=4)
    assert_rows(acc.take_grad(1, timeout=0), [1], [1.0])
