"""A TensorFlow that lacks a private name loses only the features that need it, and says so."""

import pytest

from tests.interpreters import TENSORFLOW, run_python

pytestmark = pytest.mark.frameworks


def test_this_tensorflow_has_every_name(gqtf):
    assert [feature.why_unavailable() for feature in gqtf._compat.FEATURES if not feature.is_available] == []


@pytest.mark.posix
@pytest.mark.timeout(600)
def test_each_missing_name_disables_only_its_features(tf):
    done = run_python("-m", "tests.tensorflow.without_names", preload=TENSORFLOW, timeout=580)
    assert "python.checkpoint.graph_view:ObjectGraphView: ok" in done.stdout.splitlines()
