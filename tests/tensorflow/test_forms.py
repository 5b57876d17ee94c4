"""TensorFlow's eager tensors take the fast path of our own classes, which behaves as the full checks do."""

import pytest

import gradquorum as gq
from tests import forms
from tests.forms import IDS, SHAPE, VALUES

tf = pytest.importorskip("tensorflow")


def as_slices(indices, values, shape):
    return tf.IndexedSlices(values, indices, shape)


FORMS = {
    "tensors": lambda: (tf.constant(IDS), tf.constant(VALUES)),
    "IndexedSlices": lambda: as_slices(tf.constant(IDS, tf.int32), tf.constant(VALUES), tf.constant(SHAPE)),
}


@pytest.mark.no_ray
@pytest.mark.parametrize("declared", [None, SHAPE], ids=str)
@pytest.mark.parametrize("form", FORMS)
def test_usual_form_stays_on_the_fast_path(make, form, declared):
    forms.check_stays_on_the_fast_path(make, FORMS[form](), declared)


def test_full_checks_run_no_operation_for_each_entry_of_a_shape(monkeypatch):
    parts = [FORMS["IndexedSlices"]()] * 2
    monkeypatch.setattr(type(parts[0].dense_shape), "__iter__", lambda self: pytest.fail("the shape was iterated over"))
    with gq.SparseConditionalAccumulator("float32", SHAPE) as acc:
        assert acc.apply_indexed_slices_grad(parts)


def test_float_tensor_as_a_shape_raises_our_error():
    with gq.SparseConditionalAccumulator("float32") as acc, pytest.raises(gq.InvalidDTypeError, match="grad_shape"):
        acc.apply_grad(IDS, VALUES, tf.constant(SHAPE, tf.float32))


@pytest.mark.no_ray
def test_fast_path_gives_the_bits_receipts_and_errors_of_the_full_checks(make, repeats):
    packs = as_slices, forms.as_tuple
    seeds = range(repeats(200))
    assert sum(forms.check_matches_the_full_checks(make, seed, tf.constant, packs) for seed in seeds) > 50
