"""Arguments whose types are easy to misinterpret."""

import enum

import ml_dtypes
import numpy as np
import pytest

import gradquorum as gq
from tests.support import accept, assert_rows, column, unchanged


@pytest.mark.parametrize("indices", [[True, 5], [np.True_, 5], b"31", "31", bytearray(b"1")])
def test_bool_or_string_indices_are_rejected(make, indices):
    acc = make.sparse("float32", (100, 1))
    with unchanged(acc), pytest.raises(gq.InvalidDTypeError):
        acc.apply_grad(indices, column(*range(len(indices))))


@pytest.mark.parametrize("nothing", [None, object(), {1}, {1: 2}, range, ...], ids=lambda none: type(none).__name__)
@pytest.mark.parametrize("at", ["indices", "grad_values", "grad"])
def test_non_array_argument_raises_and_names_its_type(make, at, nothing):
    acc = make.dense("float32") if at == "grad" else make.sparse("float32")
    words = rf"^{at}: expected an array, a list or a scalar, got {type(nothing).__name__}$"
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match=words):
        if at == "grad":
            acc.apply_grad(nothing)
        else:
            acc.apply_grad(*([nothing, column(1)] if at == "indices" else [[1], nothing]))


@pytest.mark.parametrize("slices", [(), ([0],), ([0], [[1.0]], (5, 1), 0), 3.0, "rows"], ids=repr)
def test_malformed_slices_raise_and_name_the_expected_types(acc, slices):
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match="grad: expected IndexedSlices, a tuple"):
        acc.apply_indexed_slices_grad(slices)


@pytest.mark.parametrize("shape", [{3, 2}, frozenset((2,)), {2: 3}, "32", iter((3, 2)), (1,) * 70, 5])
def test_malformed_shape_or_too_many_dims_is_rejected(make, shape):
    with pytest.raises(gq.InvalidArgumentError):
        make.sparse("float32", shape)


def test_invalid_timeout_is_rejected(acc):
    accept(acc, [0], [1.0])
    numbers = -1, -0.001, -(10**400), np.nan, np.True_, np.timedelta64(0, "ns"), np.timedelta64(0, "s")
    for timeout in *numbers, bytearray(b"1"), memoryview(b"1"), "1", [1]:
        with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match="timeout"):
            acc.take_grad(1, timeout=timeout)


def test_timeout_beyond_the_float_range_is_accepted(make):
    acc = make.sparse("float32")
    accept(acc, [0], column(1))
    assert acc.take_grad(1, timeout=10**400).num_gradients == 1


@pytest.mark.parametrize("exact", [np.array([]), 1, "yes", None])
def test_non_bool_exact_is_rejected(make, exact):
    acc = make.sparse("float32", compact=False)
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError):
        acc.take_grad(1, timeout=0, exact=exact)


def test_float64_values_are_rounded_once_to_bfloat16(make):
    number = 1 + 2.0**-8 + 2.0**-40  # Rounding to float32 first would give a tie, and then 1.
    nearest = ml_dtypes.bfloat16(1 + 2.0**-7)
    sparse, dense = make.sparse("bfloat16"), make.dense("bfloat16")
    sparse.apply_grad([0], [[number]])
    assert sparse.take_grad(1, timeout=0).values[0, 0] == nearest
    for values in ([number], np.array([number])):
        dense.apply_grad(values, local_step=None)
        assert dense.take_grad(1, timeout=0)[0] == nearest


@pytest.mark.parametrize("names", ["ab", "ba"])
def test_weight_is_rounded_separately_for_each_group_member(make, names):
    dtypes = {"a": "float32", "b": "float64"}
    group = make.group({name: gq.DenseSpec(dtypes[name], (1,), "MEAN_BY_WEIGHT") for name in names})
    for value, weight in ((1.0, 0.1), (2.0, 0.3)):
        group.apply({name: [value] for name in names}, weight=weight)
    assert group.take(2, timeout=0)["b"][0] == (0.1 * 1.0 + 0.3 * 2.0) / (0.1 + 0.3)
    with unchanged(group), pytest.raises(gq.InvalidArgumentError, match="float32"):
        group.apply({name: [1.0] for name in names}, local_step=None, weight=1e-46)


def test_gradient_parts_with_conflicting_shapes_are_rejected(make):
    acc = make.sparse("float32")
    parts = [gq.IndexedSlices(column(1), [0], (5, 1)), gq.IndexedSlices(column(1), [0], (6, 1))]
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match="expected shape dim 0 to be 5, got 6"):
        acc.apply_indexed_slices_grad(parts)


def test_integer_results_use_the_canonical_int64_dtype(make):
    acc = make.sparse("int64", reduction_type="SUM")
    acc.apply_grad([3], np.array([[1]]))
    indices, values, shape = acc.take_grad(1, timeout=0)
    assert {array.dtype.char for array in (indices, values, shape)} == {np.dtype(np.int64).char}


class Word(str, enum.Enum):  # noqa: UP042 - the text of a StrEnum is its value
    MEAN, WORKER, STRICT, NAME = "MEAN", "worker", "strict", "a"


@pytest.mark.parametrize("word", [Word, np.str_], ids=["enum", "numpy"])
def test_str_subclasses_are_equivalent_to_plain_strings(make, word):
    made = [
        make.sparse("float32", shared_name="words", reduction_type=kind("MEAN"), order=kind("worker"), staleness=strict)
        for kind, strict in ((word, word("strict")), (str, "strict"))
    ]
    for acc, name in zip(made, (word("a"), "a"), strict=True):
        acc.apply_grad([0], column(1), worker=name, sequence=0)
    assert made[1].take_grad(1, timeout=0).num_gradients == 1


def test_queued_take_does_not_fail_while_the_take_ahead_can_be_cancelled(make):
    acc = make.sparse("float32", (5, 1), expected_workers=2, max_per_worker=1)
    b = acc.worker("b")
    with acc.worker("a") as a:
        a.apply_grad([0], column(1))
    first, second = acc.submit_take(2), acc.submit_take(2)
    assert first.cancel()
    b.apply_grad([1], column(1))
    assert_rows(second.result(20), [0, 1], [1, 1])


@pytest.mark.parametrize("array", [np.array([]), np.array([1, 2])], ids=["empty", "two"])
@pytest.mark.parametrize(
    ("call", "what"),
    [
        (lambda acc, array: acc.apply_grad([1], [[1.0]], copy=array), "copy"),
        (lambda acc, array: acc.close(for_all=array), "for_all"),
        (lambda acc, array: acc.take_grad(1, exact=array), "exact"),
        (lambda _, array: gq.SparseConditionalAccumulator("float32", target=array), "target"),
        (lambda _, array: gq.SparseConditionalAccumulator("float32", accumulate_dtype=array), "accumulate_dtype"),
        (lambda _, array: gq.attach("name", array), "target"),
        pytest.param(lambda _, array: gq.connect(array), "address", marks=pytest.mark.linux),
        pytest.param(lambda _, array: gq.connect("/tmp/none", array), "authkey", marks=pytest.mark.linux),
        (lambda _, array: gq.Weighted(array), "weight"),
        (lambda _, array: gq.Weighted(array, decay=0.5), "decay"),
    ],
)  # fmt: skip
def test_array_passed_as_an_option_raises_and_names_the_argument(make, call, what, array):
    acc = make.sparse("float32")
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match=f"^{what}: expected "):
        call(acc, array)
