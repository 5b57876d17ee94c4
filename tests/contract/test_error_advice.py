"""Errors say what to do. Where we promise TensorFlow's message, the advice follows that message."""

import re

import numpy as np
import pytest

import gradquorum as gq
from tests.support import unchanged

REFUSED = {
    "values without rows, declared": (
        lambda acc: acc.apply_grad([1, 2], [1.0, 2.0]),
        "Shape mismatch: expected values rank at least 2, got 1; values needs one row per id, "
        "so for rows of one element, pass values[:, None]",
    ),
    "an id beyond": (
        lambda acc: acc.apply_grad([1, 10], [[1.0], [2.0]]),
        "Shape mismatch: index of slice 1 exceeded limits of shape; index is 10 exceeded 10; ids go from 0 to 9",
    ),
    "too few values": (
        lambda acc: acc.apply_grad([1, 2], [[1.0]]),
        "Expected 2 non-empty input values, got 1; pass one row per id",
    ),
    "no quorum": (
        lambda acc: acc.take_grad(0),
        "num_required must be positive, but was 0; pass the number of gradients to wait for, 1 or more",
    ),
    "exact": (lambda acc: acc.take_grad(1, exact=True), "exact=True is not supported with compact=True"),
    "step": (lambda acc: acc.apply_grad([1], [[1.0]], local_step=[1]), "local_step must be scalar, got [1]; pass one"),
    "slices and a step": (
        lambda acc: acc.apply_grad(gq.IndexedSlices([[1.0]], [1], (10, 1)), 0),
        "expected the ids and the rows as two arrays, got IndexedSlices; pass it to apply_indexed_slices_grad",
    ),
    "ids and slices": (
        lambda acc: acc.apply_grad([1], gq.IndexedSlices([[1.0]], [1], (10, 1))),
        "expected the ids and the rows as two arrays, got IndexedSlices; pass it to apply_indexed_slices_grad",
    ),
    "ragged": (lambda acc: acc.apply_grad([1, 2], [[1], [2, 3]]), "grad_values: expected an array, got a ragged list"),
}


@pytest.mark.parametrize("what", REFUSED)
def test_rejected_sparse_call_says_what_to_do(make, what):
    acc = make.sparse("float32", (10, 1))
    call, words = REFUSED[what]
    pattern = "^" + re.escape(words).replace(re.escape(".*"), ".*")
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match=pattern):
        call(acc)


def test_1d_values_in_a_round_of_2d_values_suggest_adding_an_axis(make):
    acc = make.sparse("float32", None)
    acc.apply_grad([1], [[1.0]])
    words = r"^Shape mismatch: expected values rank 2, got 1; .*pass values\[:, None\]$"
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match=words):
        acc.apply_grad([1, 2], [1.0, 2.0])
    values = np.array([1.0, 2.0], np.float32)
    assert acc.apply_grad([1, 2], values[:, None])


def test_error_for_a_table_with_zero_rows_says_it_has_no_ids(make):
    acc = make.sparse("float32", (0, 1))
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match=r"exceeded 0; a table of 0 rows has no ids$"):
        acc.apply_grad([0], [[1.0]])


def test_sparse_call_on_a_dense_accumulator_suggests_the_sparse_class(make):
    acc = make.dense("float32", (1,))
    words = r"^local_step must be scalar, got \[\[1.0\]\]; for \(indices, values\), use a SparseConditionalAccumulator$"
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match=words):
        acc.apply_grad([0], [[1.0]])


GRADIENT = np.array([[1.0], [2.0]], np.float32), np.array([3, 5])


@pytest.mark.parametrize("gradient", [GRADIENT, [part.tolist() for part in GRADIENT]], ids=["arrays", "lists"])
def test_swapped_indices_and_values_suggest_the_order_instead_of_a_cast(make, gradient):
    acc = make.sparse("float32", (10, 1))
    group = make.group({"emb": gq.SparseSpec("float32", (10, 1))})
    words = (
        r"indices and values look swapped: expected \(indices, values\) of integers and float32, got float.* and int64$"
    )
    with unchanged(acc), pytest.raises(gq.InvalidDTypeError, match=f"^{words}"):
        acc.apply_grad(*gradient)
    with unchanged(acc), pytest.raises(gq.InvalidDTypeError, match=f"^{words}"):
        acc.apply_indexed_slices_grad(tuple(gradient))
    with pytest.raises(gq.InvalidDTypeError, match=f"^emb: {words}"):
        group.apply({"emb": tuple(gradient)})


def test_swapped_indices_and_integer_values_suggest_the_order(make):
    acc = make.sparse("int64", (10, 1), reduction_type="SUM")
    words = r"received shape: \[2,1\]; indices and values look swapped: expected \(indices, values\)$"
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match=words):
        acc.apply_grad([[1], [2]], [3, 5])


def test_multidimensional_batch_suggests_reshaping(make):
    acc = make.sparse("float32", (10, 2))
    words = (
        r"received shape: \[4,3\]; for a multidimensional batch, reshape indices to \[n\] and values to \[n, \*row\]$"
    )
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match=words):
        acc.apply_grad(np.ones((4, 3), int), np.ones((4, 3, 2), np.float32))


def test_2d_indices_with_float_values_are_not_reported_as_swapped(make):
    acc = make.sparse("float32", (10, 2))
    element_wise = np.array([[3, 0], [3, 1], [5, 0]]), np.ones(3, np.float32)  # as in a tf.SparseTensor
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match=r"received shape: \[3,2\]$"):
        acc.apply_grad(*element_wise)


def test_float_indices_with_integer_rows_are_not_reported_as_swapped(make):
    acc = make.sparse("float32", (10, 1))
    with unchanged(acc), pytest.raises(gq.InvalidDTypeError, match=r"^indices: expected integers, got float64$"):
        acc.apply_grad(np.array([3.0, 5.0]), [[1], [2]])


def test_empty_float_index_array_suggests_an_empty_list(make):
    acc = make.sparse("float32", (10, 1))
    with unchanged(acc), pytest.raises(gq.InvalidDTypeError, match=r"got float64; for an empty gradient, pass \[\]$"):
        acc.apply_grad(np.array([]), np.ones((0, 1), np.float32))
    assert acc.apply_grad([], np.ones((0, 1), np.float32))


@pytest.mark.parametrize("on_full", ["raise", "block"])
def test_gradient_larger_than_max_bytes_does_not_suggest_a_take(make, on_full):
    acc = make.sparse("float32", max_bytes=8, on_full=on_full)
    with unchanged(acc), pytest.raises(gq.ResourceExhaustedError, match=r"the gradient alone exceeds max_bytes$"):
        acc.apply_grad([0], [[1.0]])


SPARSE = {
    "arrays": ([1, 3], np.ones((2, 2), np.float32)),
    "lists": ([1], [[1.0, 2.0]], [5, 2]),
    "slices": gq.IndexedSlices([[1.0, 2.0]], [1]),
    "slices that would be an array": gq.IndexedSlices([1.0], [1], [5]),
}


@pytest.mark.parametrize("gradient", SPARSE)
def test_sparse_gradient_for_a_dense_member_or_accumulator_suggests_a_fix(make, gradient):
    group, acc = make.group({"bias": gq.DenseSpec("float32")}), make.dense("float32")
    words = "grad: expected a dense array, got a sparse gradient; "
    with pytest.raises(
        gq.InvalidArgumentError, match=f"^bias: {words}this member is dense: declare it with SparseSpec"
    ):
        group.apply({"bias": SPARSE[gradient]})
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match=f"^{words}use a SparseConditionalAccumulator"):
        acc.apply_grad(SPARSE[gradient])
