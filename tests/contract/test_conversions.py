"""The ids, shapes, steps and values that `apply_grad` accepts (docs/guarantees.md, "Checks")."""

import numpy as np
import pytest

import gradquorum as gq
from tests.support import assert_rows, assert_same_bits, column, unchanged

pytestmark = pytest.mark.arithmetic

INTEGERS = ["int8", "int16", "int32", "int64", "uint8", "uint16", "uint32", "uint64", ">i4", ">u8"]


def test_indices_of_any_integer_width_give_the_same_result(make):
    for shape in (90, 1), None:
        acc = make.sparse("float32", shape)
        for dtype in [*INTEGERS, np.dtype("i8").newbyteorder("<")]:
            acc.apply_grad(np.array([77, 3], dtype), column(1, 2), local_step=None)
            assert_rows(acc.take_grad(1, timeout=0), [3, 77], [2, 1])


@pytest.mark.parametrize(
    "indices", [[3, 1], (3, 1), range(3, 0, -2), [np.int32(3), np.int64(1)], np.array([0, 3, 0, 1])[1::2]]
)
def test_indices_as_sequences_and_strided_arrays_are_accepted(acc, indices):
    acc.apply_grad(indices, column(30, 10))
    assert_rows(acc.take_grad(1, timeout=0), [1, 3], [10, 30])


@pytest.mark.parametrize(
    "indices",
    [
        np.array([3.0]), [3.7], np.array([True]), [True], ["3"], np.array(["3"]), [None],
        np.array([2**63], np.uint64), [2**63], [2**64], np.array([1 + 0j]), np.zeros(0, np.float32), ...,
        np.array([3.0], np.float32), np.array([3.7]), np.array([3], object),
    ],
    ids=repr,
)  # fmt: skip
def test_non_integer_or_too_large_indices_are_rejected(make, indices):
    acc = make.sparse("float32", None)
    values = np.ones((1 if np.size(indices) else 0, 1), np.float32)
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError):
        acc.apply_grad(indices, values)


@pytest.mark.parametrize("indices", [[2**63], [2**63, 1], [1, 2**64], np.array([2**63], np.uint64)], ids=repr)
def test_error_for_indices_beyond_int64_names_the_largest(make, indices):
    acc = make.sparse("float32", None)
    with pytest.raises(gq.InvalidArgumentError, match=f"expected ids up to {2**63 - 1}, got {max(indices)}"):
        acc.apply_grad(indices, np.ones((len(indices), 1), np.float32))


def test_overflowing_python_integers_raise_invalid_argument_error(make):
    acc = make.sparse("float32", None)
    with pytest.raises(gq.InvalidArgumentError, match=f"index of slice 1 is negative.*{-(2**70)}"):
        acc.apply_grad([1, -(2**70)], column(1, 2))
    with pytest.raises(gq.InvalidArgumentError, match="expected numbers that float32 can hold"):
        acc.apply_grad([1], [[10**400]])


@pytest.mark.parametrize("indices", [np.array([3.0]), np.array([True])])
def test_non_integer_index_array_raises_invalid_dtype_error(make, indices):
    acc = make.sparse("float32", None)
    with pytest.raises(gq.InvalidDTypeError, match=str(indices.dtype)):
        acc.apply_grad(indices, column(1))


def test_uint64_indices_within_int64_are_accepted(make):
    acc = make.sparse("float32", None)
    acc.apply_grad(np.array([2**63 - 1], np.uint64), column(1))
    assert acc.take_grad(1, timeout=0).indices[0] == 2**63 - 1


@pytest.mark.parametrize("values", [np.zeros((0,), np.float32), np.zeros((0, 1), np.float32), []])
def test_empty_index_list_gives_an_empty_gradient(acc, values):
    assert acc.apply_grad([], values).num_accumulated == 1
    taken = acc.take_grad(1, timeout=0)
    assert taken.indices.shape == (0,)
    assert taken.values.shape == (0, 1)
    assert (taken.shape.tolist(), taken.num_gradients) == ([5, 1], 1)


@pytest.mark.parametrize("step", [0, np.int8(0), np.uint64(0), np.array(0), np.array(0, np.int16), None])
def test_local_step_of_any_integer_width_is_accepted(acc, step):
    assert acc.apply_grad([0], column(1), local_step=step)


@pytest.mark.parametrize(
    "step", [0.0, True, "0", np.array(0.0), np.float32(0), np.bool_(True), np.uint64(2**63), 2**63]
)
def test_non_int64_local_step_is_rejected(acc, step):
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match="local_step"):
        acc.apply_grad([0], column(1), local_step=step)


@pytest.mark.parametrize("step", [[0], [], np.array([0]), np.array([[1]])], ids=repr)
def test_non_scalar_local_step_is_rejected(make, step):
    acc, dense = make.sparse("float32", (5, 1)), make.dense("float32", (1,))
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match="local_step must be scalar"):
        acc.apply_grad([0], column(1), local_step=step)
    with unchanged(dense), pytest.raises(gq.InvalidArgumentError, match="local_step must be scalar"):
        dense.apply_grad([1.0], local_step=step)


@pytest.mark.parametrize("values", [[[1.5], [2]], ((1.5,), (2,)), [np.array([1.5]), [2]]])
def test_value_lists_are_converted_to_the_dtype(acc, values):
    acc.apply_grad([0, 1], values)
    taken = acc.take_grad(1, timeout=0)
    assert_rows(taken, [0, 1], [1.5, 2])
    assert taken.values.dtype == np.float32


@pytest.mark.parametrize(
    ("dtype", "values"),
    [
        ("int32", [[1.5]]), ("int64", [[1.0]]), ("int32", [[1j]]), ("float32", [[1j]]), ("bfloat16", [[1j]]),
        ("float32", [["1"]]), ("float32", [[None]]), ("float32", [[1.0], [1.0, 2.0]]), ("int32", [[2**31]]),
    ],
    ids=str,
)  # fmt: skip
def test_value_lists_that_cannot_be_cast_safely_are_rejected(make, dtype, values):
    acc = make.sparse(dtype, None, reduction_type="SUM")
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError):
        acc.apply_grad(range(len(values)), values)


@pytest.mark.parametrize(
    ("dtype", "values"), [("complex64", [[1]]), ("complex64", [[1.5]]), ("float16", [[3]]), ("float32", [[2**70]])]
)
def test_value_lists_are_cast_to_float_or_complex(make, dtype, values):
    acc = make.sparse(dtype, None)
    acc.apply_grad([0], values)
    assert_same_bits(acc.take_grad(1, timeout=0).values, np.array(values, dtype))


def _read_only(values):
    values = values.copy()
    values.flags.writeable = False
    return values


FORMS = {
    "strided": lambda values: np.repeat(values, 2, axis=0)[::2],
    "reversed": lambda values: values[::-1].copy()[::-1],
    "columns": lambda values: np.repeat(values, 3, axis=1)[:, ::3],
    "fortran": np.asfortranarray,
    "read_only": _read_only,
    "big_endian": lambda values: values.astype(values.dtype.newbyteorder(">")),
    "little_endian": lambda values: values.astype(values.dtype.newbyteorder("<")),
    "unaligned": lambda values: np.frombuffer(b"x" + values.tobytes(), values.dtype, offset=1).reshape(values.shape),
    "subclass": lambda values: values.view(np.recarray),
}


@pytest.mark.parametrize("copy", [True, False])
@pytest.mark.parametrize("indices", [[0, 2, 3], [3, 0, 2], [2, 0, 2]])
def test_values_in_any_memory_layout_give_correct_results(make, indices, copy):
    values = np.arange(12, dtype=np.float32).reshape(3, 4) + 1
    expected = np.zeros((5, 4), np.float32)
    np.add.at(expected, indices, values)
    acc = make.sparse("float32", (5, 4))
    for form in FORMS.values():
        acc.apply_grad(indices, form(values), local_step=None, copy=copy)
        assert_same_bits(acc.take_grad(1, timeout=0).values, expected[np.unique(indices)])


@pytest.mark.parametrize("copy", [True, False])
@pytest.mark.parametrize("form", FORMS)
def test_dense_values_in_any_memory_layout_give_correct_results(make, form, copy):
    values = np.arange(12, dtype=np.float32).reshape(3, 4)
    acc = make.dense("float32", (3, 4))
    acc.apply_grad(FORMS[form](values), copy=copy)
    np.testing.assert_array_equal(acc.take_grad(1, timeout=0), values)


class ArrayInterface:
    """A framework tensor that NumPy reads through `__array_interface__`."""

    def __init__(self, array):
        self._array = array
        self.__array_interface__ = array.__array_interface__


class DLPack:
    """A framework tensor that NumPy can read only through DLPack."""

    def __init__(self, array):
        self._array = array

    def __dlpack__(self, **options):
        return self._array.__dlpack__(**options)

    def __dlpack_device__(self):
        return self._array.__dlpack_device__()


@pytest.mark.parametrize("wrap", [ArrayInterface, DLPack])
def test_framework_tensors_are_accepted_and_copied(make, wrap):
    indices, values = np.array([7, 1, 3]), column(1, 2, 3)
    acc = make.sparse("float32", (10, 1))
    acc.apply_grad(wrap(indices), wrap(values))
    indices[:], values[:] = 0, -9
    assert_rows(acc.take_grad(1, timeout=0), [1, 3, 7], [2, 3, 1])


@pytest.mark.parametrize("wrap", [ArrayInterface, DLPack])
def test_framework_tensors_with_a_wrong_dtype_are_rejected(make, wrap):
    acc = make.sparse("float32", (10, 1))
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match=r"float64.*float32|float32.*float64"):
        acc.apply_grad([1], wrap(np.ones((1, 1))))
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError):
        acc.apply_grad(wrap(np.array([3.7])), column(1))


@pytest.mark.parametrize("bad", [None, 3, column(1), "slices"], ids=repr)
def test_apply_indexed_slices_grad_rejects_other_types(acc, bad):
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError):
        acc.apply_indexed_slices_grad(bad)


@pytest.mark.parametrize(
    "wrap", [lambda values: values, lambda values: [values], lambda values: (values,), lambda values: [[values]]]
)
def test_masked_arrays_are_rejected_even_inside_a_list(make, wrap):
    """Conversion would drop the mask, so the masked values would count."""
    acc = make.dense("float32")
    values = np.ma.array([1.0, 999.0], mask=[False, True], dtype="float32")
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match="without a mask"):
        acc.apply_grad(wrap(values))


def test_empty_arrays_at_any_address_are_accepted(make):
    """NumPy flags an empty array as aligned regardless of its address."""
    acc, memory = make.sparse("float32", (None, 4)), bytearray(8)
    acc.apply_grad(np.frombuffer(memory, np.int64, 0, 1), np.frombuffer(memory, np.float32, 0, 1).reshape(0, 4))
    assert acc.take_grad(1, timeout=0).values.shape == (0, 4)


def test_half_precision_nan_keeps_its_payload_in_every_column(engine):
    acc = gq.SparseConditionalAccumulator("float16", (None, 9), engine=engine)
    values = np.full((1, 9), 0x7E03, np.uint16).view(np.float16)
    acc.apply_grad([0], values)
    assert_same_bits(acc.take_grad(1, timeout=0).values, values)


def test_self_referential_list_is_rejected(make):
    np.ma.array([1.0])  # Lists are searched for masked arrays only after `numpy.ma` is imported.
    values = []
    values.append(values)
    with pytest.raises(gq.InvalidArgumentError, match="expected an array"):
        make.dense("float32").apply_grad(values)


@pytest.mark.parametrize(
    "ids",
    [np.array([5, 2**64 - 3], np.uint64), np.array([5, -3]), np.array([5, -3], np.int32), [5, 2**64 - 3], [5, -3],
     [2**64 + 5, 2**128 - 3], [5, -(2**64) - 3], [-3, 2**63 + 5]],
    ids=str,
)  # fmt: skip
def test_error_for_ids_beyond_63_bits_suggests_a_working_fix(make, ids):
    acc = make.sparse("float32")
    with pytest.raises(gq.InvalidArgumentError, match="63 bits") as refusal:
        acc.apply_grad(ids, [[1.0], [1.0]])
    line = str(refusal.value).split("`")[1]
    assert acc.apply_grad(eval(line, {"np": np, "ids": ids}), [[1.0], [1.0]])
    assert acc.take_grad(1, timeout=0).indices.tolist() == [5, 2**63 - 3]
