"""JAX's arrays take the fast path, which behaves as the full checks do."""

import pytest

from tests import forms
from tests.forms import IDS, SHAPE, VALUES

jnp = pytest.importorskip("jax.numpy")
sparse = pytest.importorskip("jax.experimental.sparse")

FORMS = {
    "arrays": lambda: (jnp.asarray(IDS), jnp.asarray(VALUES)),
    "BCOO": lambda: sparse.BCOO((jnp.asarray(VALUES), jnp.asarray(IDS)[:, None]), shape=SHAPE),
}


@pytest.mark.no_ray
@pytest.mark.parametrize("form", FORMS)
def test_usual_form_stays_on_the_fast_path(make, form):
    forms.check_stays_on_the_fast_path(make, FORMS[form]())


@pytest.mark.no_ray
def test_fast_path_gives_the_bits_receipts_and_errors_of_the_full_checks(make, repeats):
    assert sum(forms.check_matches_the_full_checks(make, seed, jnp.asarray) for seed in range(repeats(200))) > 50
