"""PyTorch's CPU tensors take the fast path, which behaves as the full checks do."""

import sys
import warnings

import numpy as np
import pytest
import torch

import gradquorum as gq
import gradquorum.torch as gqt
from gradquorum.core.inputs.frameworks import view_of
from tests import forms
from tests.forms import IDS, SHAPE, VALUES, counted_checks


def tensor(array):
    return torch.from_numpy(np.array(array))


def as_coo(indices, values, shape):
    """Return a sparse tensor if the parts make one, and otherwise a tuple."""
    is_valid = type(indices) is type(values) is torch.Tensor and indices.ndim == 1 and indices.shape == values.shape[:1]
    if not is_valid or indices.dtype is not torch.int64:
        return indices, values, shape
    return torch.sparse_coo_tensor(indices[None], values, (SHAPE[0], *values.shape[1:]), check_invariants=False)


FORMS = {
    "tensors": lambda: (tensor(IDS), tensor(VALUES)),
    "int32 ids and a Size": lambda: (tensor(IDS).int(), tensor(VALUES), torch.Size(SHAPE)),
    "values that require gradients": lambda: (tensor(IDS), tensor(VALUES).requires_grad_()),
    "sparse": lambda: as_coo(tensor(IDS), tensor(VALUES), SHAPE),
}


@pytest.mark.parametrize("form", FORMS)
def test_usual_form_stays_on_the_fast_path(make, form):
    forms.check_stays_on_the_fast_path(make, FORMS[form]())


def test_bfloat16_stays_on_the_fast_path():
    with gq.SparseConditionalAccumulator("bfloat16", SHAPE) as acc, counted_checks() as counts:
        acc.apply_grad(tensor(IDS), tensor(VALUES).bfloat16())
        np.testing.assert_array_equal(acc.take_grad(1).values.astype(np.float32)[:, 0], [3, 6, 9])
    assert not counts


@pytest.mark.no_ray
def test_fast_path_gives_the_bits_receipts_and_errors_of_the_full_checks(make, repeats):
    packs = forms.as_slices, as_coo
    assert sum(forms.check_matches_the_full_checks(make, seed, tensor, packs) for seed in range(repeats(300))) > 100


def test_group_copies_all_members_if_the_last_one_is_a_tensor():
    spec = gq.SparseSpec("float32", SHAPE)
    ids, values = np.arange(4), tensor(VALUES)
    with gq.AccumulatorGroup({"a": spec, "b": spec}) as group:
        assert not group.apply({"a": (ids, VALUES), "b": (ids, values)}, copy=False).lent
        values.zero_()
        np.testing.assert_array_equal(group.take(1)["b"].values, VALUES)


def test_adapter_passes_a_sparse_gradient_straight_to_the_engine():
    with gq.SparseConditionalAccumulator("float32", SHAPE) as acc, counted_checks() as counts:
        assert gqt.apply_grad(acc, FORMS["sparse"]())
    assert not counts


@pytest.mark.parametrize("convert", [torch.Tensor.bfloat16, torch.Tensor.requires_grad_])
def test_unwrapping_a_usual_tensor_raises_no_slow_exception(convert):
    values, events = convert(tensor(VALUES)), []
    sys.setprofile(lambda _frame, event, _argument: events.append(event))
    try:
        array = view_of(values)
    finally:
        sys.setprofile(None)
    assert array.shape == VALUES.shape and "c_exception" not in events


@pytest.mark.slow
@pytest.mark.xfail(torch.__version__ < "2.12", reason="the compiler of PyTorch 2.11 cannot create any msgspec.Struct")
def test_compiled_group_apply_gives_no_warning_about_a_cache():
    torch.compiler.reset()
    with gq.AccumulatorGroup({"a": gq.SparseSpec("float32", SHAPE)}) as group:
        apply = torch.compile(lambda ids, values: group.apply({"a": (ids, values * 2)}), backend="eager")
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            assert apply(tensor(IDS), tensor(VALUES))
    assert [str(one.message) for one in caught if "lru_cache" in str(one.message)] == []
