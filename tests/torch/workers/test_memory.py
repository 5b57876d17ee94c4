"""Memory of sparse tensors: inputs with unusual strides or dtypes, and the ownership and shapes of results."""

import gc
import weakref

import numpy as np
import pytest

import gradquorum as gq
from tests.support import unchanged

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
pytestmark = pytest.mark.filterwarnings("ignore:Sparse invariant checks are implicitly disabled")


@pytest.mark.parametrize("dtype", [torch.float16, torch.float32, torch.float64])
def test_a_gradient_is_copied_and_not_kept_alive(make, dtype):
    acc = make.sparse(dtype, (10, 2))
    gradient = torch.sparse_coo_tensor([[1, 3, 7]], torch.arange(6, dtype=dtype).reshape(3, 2), (10, 2))
    values = gradient._values()
    assert gqt.apply_grad(acc, gradient, copy=False).released
    values.mul_(2)
    alive = weakref.ref(values)
    del gradient, values
    gc.collect()
    assert alive() is None
    np.testing.assert_array_equal(gqt.take_grad(acc, 1, timeout=0).values(), np.arange(6).reshape(3, 2))


ODD = {
    "expanded": lambda values: values[:1].expand(3, 2),
    "transposed": lambda values: values.T.contiguous().T,
    "strided": lambda values: torch.cat([values, values], 1)[:, ::2],
    "offset": lambda values: torch.cat([values, values])[3:],
}


@pytest.mark.parametrize("odd", ODD)
def test_noncontiguous_values_are_read_correctly(make, odd):
    values = ODD[odd](torch.arange(6.0).reshape(3, 2))
    acc = make.sparse("float32", (10, 2))
    gradient = torch.sparse_coo_tensor(torch.tensor([[7, 1, 3]]), values, (10, 2), check_invariants=False)
    assert gqt.apply_grad(acc, gradient)
    np.testing.assert_array_equal(gqt.take_grad(acc, 1, timeout=0).values(), values[[1, 2, 0]])


def test_wrong_dtype_or_out_of_range_id_is_rejected_with_a_helpful_message(make):
    acc = make.sparse("float32", (10, 2))
    weight = torch.nn.Parameter(torch.zeros(10, 2, dtype=torch.float64))
    weight.grad = torch.sparse_coo_tensor([[1]], torch.ones(1, 2, dtype=torch.float64), (10, 2))
    with unchanged(acc), pytest.raises(gq.InvalidDTypeError, match=r"\.to\(torch\.float32\)"):
        gqt.apply_grad(acc, weight)
    for ids, words in (([[10]], "index is 10 exceeded 10"), ([[-1]], "slice 0 is negative")):
        wrong = torch.sparse_coo_tensor(ids, torch.ones(1, 2), (10, 2), check_invariants=False)
        with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match=words):
            gqt.apply_grad(acc, wrong)


@pytest.mark.parametrize("dtype", ["float16", "bfloat16", "float32", "float64", "complex64", "complex128", "int64"])
@pytest.mark.parametrize("row", [(), (2,), (2, 1, 3), (0,), (1,) * 12], ids=str)
def test_taken_tensor_is_writable_and_outlives_the_accumulator(make, dtype, row):
    acc = make.sparse(dtype, (10, *row), reduction_type="SUM")
    rows = torch.ones(2, *row).to(getattr(torch, dtype))
    acc.apply_grad(torch.tensor([7, 1]), rows)
    grad = gqt.take_grad(acc, 1, timeout=0)
    values, indices = grad._values(), grad._indices()
    acc.close()
    del grad, acc
    gc.collect()
    assert indices.tolist() == [[1, 7]]
    assert values.dtype is rows.dtype
    values.mul_(3)
    assert torch.equal(values, rows * 3)


def test_table_too_large_for_a_tensor_raises_and_keeps_the_round(make):
    acc = make.sparse("float32", (2**62, 4))
    acc.apply_grad([2**61], np.ones((1, 4), np.float32))
    with pytest.raises(gq.InvalidArgumentError, match="exceeds a tensor's limit"):
        gqt.take_grad(acc, 1, timeout=0)
    assert acc.take_grad(1, timeout=0).indices.tolist() == [2**61]


@pytest.mark.parametrize("timeout", [False, "", "1", -1, float("nan")])
def test_take_rejects_an_invalid_timeout(make, timeout):
    acc = make.sparse("float32", (10, 2))
    gqt.apply_grad(acc, torch.sparse_coo_tensor([[7, 1]], torch.ones(2, 2), (10, 2)))
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match="timeout"):
        gqt.take_grad(acc, 1, timeout=timeout)


@pytest.mark.parametrize("shape", [None, (None, 2), (10, None), (10, 2), (10,), (None,)])
def test_take_gives_the_right_shape_for_any_declared_shape(make, shape):
    acc = make.sparse("float32", shape)
    gqt.apply_grad(acc, torch.sparse_coo_tensor([[7, 1]], torch.ones(2, 2), (10, 2)))
    grad = gqt.take_grad(acc, 1, timeout=0)
    assert grad.is_coalesced()
    assert grad.shape == (10 if shape and shape[0] else 8, 2)
