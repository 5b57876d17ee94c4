"""The usual forms of a NumPy gradient take the fast path, which behaves as the full checks do."""

import numpy as np
import pytest

import gradquorum as gq
from tests.forms import IDS, SHAPE, VALUES, check_matches_the_full_checks, check_stays_on_the_fast_path, counted_checks
from tests.support import unchanged

FORMS = {
    "bare": (IDS, VALUES),
    "with a shape": (IDS, VALUES, SHAPE),
    "with a list as shape": (IDS, VALUES, list(SHAPE)),
    "with unknown rows": (IDS, VALUES, np.array([-1, SHAPE[1]])),
    "int32 ids": (IDS.astype(np.int32), VALUES),
    "IndexedSlices": gq.IndexedSlices(VALUES, IDS.astype(np.int32), np.int32(SHAPE)),
}


@pytest.mark.parametrize("declared", [None, (None, SHAPE[1]), SHAPE], ids=str)
@pytest.mark.parametrize("form", FORMS)
def test_usual_form_stays_on_the_fast_path(make, form, declared):
    check_stays_on_the_fast_path(make, FORMS[form], declared)


def test_group_with_a_dense_or_omitted_member_skips_the_full_checks(make):
    spec = gq.SparseSpec("float32", SHAPE)
    group = make.group({"a": spec, "b": spec, "bias": gq.DenseSpec("float32", (2,))})
    with counted_checks() as counts:
        assert group.apply({"a": FORMS["IndexedSlices"], "bias": [1.0, 2.0]})
    assert counts == {"plain": 1}


@pytest.mark.slow
@pytest.mark.no_ray
def test_fast_path_gives_the_bits_receipts_and_errors_of_the_full_checks(make, repeats):
    assert sum(check_matches_the_full_checks(make, seed) for seed in range(repeats(300))) > 100


def test_fast_path_matches_the_full_checks_in_a_short_program(make):
    assert sum(check_matches_the_full_checks(make, seed, num_applies=15) for seed in (1, 2)) > 0


@pytest.mark.parametrize("form", ["with a shape", "IndexedSlices"])
def test_ids_beyond_a_given_shape_raise_if_no_rows_are_declared(make, form):
    acc = make.sparse("float32", (None, SHAPE[1]))
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match="index is 19 exceeded 19"):
        if form == "IndexedSlices":
            acc.apply_indexed_slices_grad(gq.IndexedSlices(VALUES, IDS, np.array([19, SHAPE[1]])))
        else:
            acc.apply_grad(IDS, VALUES, (19, SHAPE[1]))


@pytest.mark.frameworks
def test_tensor_that_gave_the_shape_can_still_be_resized(make):
    torch = pytest.importorskip("torch")
    shape = torch.tensor(SHAPE)
    assert make.sparse("float32", SHAPE).apply_grad(IDS, VALUES, shape)
    assert len(shape.resize_(100)) == 100
