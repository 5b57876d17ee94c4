"""A TensorFlow that lacks a private name loses only the features that need it, and says so."""

import pytest

from tests.interpreters import TENSORFLOW, run_python


def test_this_tensorflow_has_every_name(gqtf):
    assert [feature.why_unavailable() for feature in gqtf._compat.FEATURES if not feature.is_available] == []


@pytest.mark.long
@pytest.mark.posix
@pytest.mark.timeout(600)
@pytest.mark.parametrize("names", ["one of each feature", pytest.param("all", marks=pytest.mark.soak)])
def test_each_missing_name_disables_only_its_features(gqtf, names):
    view = "python.checkpoint.graph_view:ObjectGraphView"
    paths = [] if names == "all" else [view, *(next(iter(feature.names)) for feature in gqtf._compat.FEATURES)]
    done = run_python("-m", "tests.tensorflow.without_names", *paths, preload=TENSORFLOW, timeout=580)
    assert f"{view}: ok" in done.stdout.splitlines()
