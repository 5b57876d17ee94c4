"""`save_checkpoint` and `load_checkpoint` reject folders that would lose a training run."""

import os

import pytest
from torch import nn

import gradquorum as gq
import gradquorum.torch as gqt
from gradquorum.tables import checkpoint


def test_lost_manifest_is_not_reported_as_a_missing_checkpoint(tmp_path):
    gqt.save_checkpoint(tmp_path, nn.Linear(1, 1))
    (tmp_path / checkpoint.MANIFEST).unlink()
    with pytest.raises(gq.InvalidArgumentError, match="row files without manifest"):
        gqt.load_checkpoint(tmp_path, nn.Linear(1, 1))


@pytest.mark.parametrize("call", [gqt.save_checkpoint, gqt.load_checkpoint])
def test_url_is_rejected(tmp_path, monkeypatch, call):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(gq.InvalidArgumentError, match="got the URL"):
        call("gs://bucket/run", nn.Linear(1, 1))
    assert os.listdir() == []
