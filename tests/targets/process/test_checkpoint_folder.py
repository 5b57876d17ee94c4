"""A server's checkpoint folder is a local path."""

import pytest

import gradquorum as gq


def test_url_is_refused_and_creates_no_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(gq.InvalidArgumentError, match=r"checkpoint: .* got the URL"):
        gq.Server(checkpoint="gs://bucket/run").close()
    assert list(tmp_path.iterdir()) == []


def test_tilde_is_the_home_folder(monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    gq.Server(checkpoint="~/run").close()
    assert (tmp_path / "home" / "run").is_dir()
