"""`string_ids` is XXH3-64 for ever, and takes the arrays that people have."""

import sys

import numpy as np
import pytest

import gradquorum as gq

EMPTY = 0x2D06800538D394C2
"""XXH3-64 of no bytes, from its specification."""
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
def test_each_form_gives_the_same_ids(form):
    np.testing.assert_array_equal(gq.string_ids(form(WORDS)), np.array(IDS), strict=True)


@pytest.mark.parametrize("shape", [(), (0,), (2, 0), (2, 3)])
def test_shape_is_kept(shape):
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
def test_what_is_no_string_is_rejected_by_position(strings, words):
    with pytest.raises(gq.InvalidArgumentError, match=words):
        gq.string_ids(strings)


def test_missing_package_is_named(monkeypatch):
    monkeypatch.setitem(sys.modules, "xxhash", None)
    with pytest.raises(ModuleNotFoundError, match="pip install xxhash"):
        gq.string_ids(["a"])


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
def test_columns_of_data_frames_give_the_same_ids_and_their_nulls_are_rejected(package):
    module = pytest.importorskip(package)
    for column in COLUMNS[package](module, WORDS):
        assert gq.string_ids(column).ravel().tolist() == IDS, type(column)
    for column in COLUMNS[package](module, ["a", "b", None, "c"]):
        with pytest.raises(gq.InvalidArgumentError, match=r"expected a string at \[2(, 0)?\]"):
            gq.string_ids(column)
