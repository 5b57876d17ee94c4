"""`string_ids` always computes XXH3-64, and accepts the common array and data frame types."""

import numpy as np
import pytest

import gradquorum as gq

EMPTY = 0x2D06800538D394C2
"""The XXH3-64 hash of empty input, from the specification."""
WORDS = ["alice", "", "Zoë 🙂", "a\0", "x" * 300]
IDS = [5593767425381308080, 3244421341483603138, -7649766438297999603, 970730967732026843, -6498214460798782124]


def test_ids_never_change():
    assert gq.string_ids(WORDS).tolist() == IDS
    assert IDS[1] == EMPTY and min(IDS) < 0


FORMS = {
    "tuple": tuple,
    "iterator": iter,
    "objects": lambda words: np.array(words, object),
    "bytes": lambda words: [word.encode() for word in words],
}
if hasattr(np.dtypes, "StringDType"):  # NumPy 2 added it.
    FORMS["StringDType"] = lambda words: np.array(words, np.dtypes.StringDType())


@pytest.mark.parametrize("form", FORMS.values(), ids=FORMS)
def test_every_container_type_gives_the_same_ids(form):
    np.testing.assert_array_equal(gq.string_ids(form(WORDS)), np.array(IDS), strict=True)


@pytest.mark.parametrize("shape", [(), (0,), (2, 0), (2, 3)])
def test_ids_have_the_shape_of_the_input(shape):
    for strings in np.full(shape, "alice"), np.full(shape, "alice").tolist():
        np.testing.assert_array_equal(gq.string_ids(strings), np.full(shape, IDS[0]), strict=True)


@pytest.mark.parametrize(
    ("strings", "words"),
    [
        ([["a", "b"], [None, "c"]], r"at \[1, 0\], got None; fill in missing values"),
        (["a", float("nan")], r"at \[1\], got nan"),
        (np.ma.array(["a", "b"], mask=[0, 1]), r"at \[1\], got None"),
        (np.arange(3), r"at \[0\], got 0; use integers directly as ids"),
        ([["a"], ["b", "c"]], "lists must have the same length"),
        pytest.param(np.array([17.0, 4.0]), "got 17.0; these are floats, .*dtype=str", id="floats"),
        ([object()], "convert each object to a string"),
        (["\udc80"], "it cannot be encoded in UTF-8"),
        ({"a"}, "expected an ordered collection"),
    ],
)
def test_invalid_input_is_rejected_with_its_position_or_a_fix(strings, words):
    with pytest.raises(gq.InvalidArgumentError, match=words):
        gq.string_ids(strings)


COLUMNS = {
    "pandas": lambda pd, words: [
        pd.Series(words),
        pd.Series(words, dtype=object),
        pd.Series(words, dtype="string"),
        pd.Categorical(words),
        pd.Index(words),
        pd.DataFrame({"a": words}),
    ],
    "pyarrow": lambda pa, words: [
        pa.array(words),
        pa.array(words, pa.large_string()),
        pa.array(words).dictionary_encode(),
        pa.chunked_array([words[:2], words[2:]]),
        pa.table({"a": words}),
    ],
    "polars": lambda pl, words: [pl.Series(words), pl.Series(words, dtype=pl.Categorical), pl.DataFrame({"a": words})],
}


@pytest.mark.frameworks
@pytest.mark.parametrize("package", COLUMNS)
def test_data_frame_columns_give_the_same_ids_and_reject_nulls(package):
    module = pytest.importorskip(package)
    for column in COLUMNS[package](module, WORDS):
        assert gq.string_ids(column).ravel().tolist() == IDS, type(column)
    for column in COLUMNS[package](module, ["a", "b", None, "c"]):
        with pytest.raises(gq.InvalidArgumentError, match=r"expected a string at \[2(, 0)?\]"):
            gq.string_ids(column)
