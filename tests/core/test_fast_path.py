"""The fast path for validating a sparse gradient either matches full validation or falls back to it."""

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.inputs.validation import _check_fully, plain_sparse

SPEC = gq.SparseSpec("float32", (9, 4))
IDS, VALUES = np.array([8, 0, 8]), np.ones((3, 4), np.float32)


@pytest.mark.parametrize(
    "ids",
    [
        pytest.param(IDS, id="int64 ids"),
        pytest.param(IDS.astype(np.int32), id="int32 ids"),
        pytest.param(IDS.astype(">i8"), id="ids of another byte order"),
        pytest.param(np.repeat(IDS, 2)[::2], id="strided ids"),
        pytest.param(np.frombuffer(b"-" + IDS.tobytes(), np.int64, offset=1), id="unaligned ids"),
    ],
)
@pytest.mark.parametrize("spec", [SPEC, gq.SparseSpec("float32", (None, 4)), gq.SparseSpec("float32", None)])
def test_fast_path_matches_full_validation(spec, ids):
    plain = plain_sparse(spec, ids, VALUES)
    assert plain is not None
    checked, _ = _check_fully(spec, "", ids, VALUES, None, 0, True)
    assert plain.indices.dtype == np.int64
    assert plain.indices.flags.carray
    assert not np.shares_memory(plain.indices, ids)
    np.testing.assert_array_equal(plain.indices, checked.indices)
    np.testing.assert_array_equal(plain.values, checked.values)
    assert plain[2:] == checked[2:]


@pytest.mark.parametrize(
    ("ids", "values"),
    [
        pytest.param([8, 0, 8], VALUES, id="a list of ids"),
        pytest.param(IDS, VALUES.tolist(), id="a list of values"),
        pytest.param(IDS[:, None], VALUES, id="ids in two dims"),
        pytest.param(IDS, VALUES.astype(np.float64), id="another dtype"),
        pytest.param(IDS, VALUES.astype(">f4"), id="values of another byte order"),
        pytest.param(IDS, np.asfortranarray(VALUES), id="values in another order"),
        pytest.param(IDS, VALUES[:2], id="fewer rows"),
        pytest.param(IDS, VALUES[:, :3], id="another row shape"),
        pytest.param(IDS, np.float32(1), id="a scalar"),
        pytest.param(np.array(1), np.array(1, np.float32), id="0d"),
        pytest.param(IDS[:0], VALUES[:0], id="nothing"),
        pytest.param(np.array([0, 1, 9]), VALUES, id="an id beyond the table"),
        pytest.param(np.array([0, 1, -1]), VALUES, id="a negative id"),
    ],
)
def test_unusual_or_invalid_input_skips_the_fast_path(ids, values):
    assert plain_sparse(SPEC, ids, values) is None
