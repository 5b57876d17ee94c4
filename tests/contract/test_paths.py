"""Every call that takes a path rejects URLs, and expands ``~``."""

import os
from pathlib import Path

import pytest

import gradquorum as gq
from gradquorum.ray import Target
from tests.interpreters import run_python
from tests.support import TIMEOUT

MEMBERS = {"emb": gq.SparseSpec("float32", (4, 1))}


def parameters(**options):
    return gq.Parameters(gq.AccumulatorGroup(MEMBERS), gq.optim.SGD(), **options)


WRITERS = {
    "checkpoint": lambda path: parameters(checkpoint=path).close(),
    "Parameters.save": lambda path: parameters().save(path),
    "save": lambda path: gq.AccumulatorGroup(MEMBERS).save(path),
    "save_report": lambda path: gq.AccumulatorGroup(MEMBERS).save_report(path),
}
READERS = {
    "Parameters.load": lambda path: parameters().load(path),
    "load_tables": lambda path: gq.load_tables(path),
    "load": lambda path: gq.AccumulatorGroup(MEMBERS).load(path),
}


@pytest.fixture(autouse=True)
def folders(tmp_path, monkeypatch):
    for name in "home", "work":
        (tmp_path / name).mkdir()
    for variable in "HOME", "USERPROFILE":
        monkeypatch.setenv(variable, str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path / "work")


@pytest.mark.parametrize("call", [*WRITERS, *READERS, "export"])
def test_deeply_nested_list_is_rejected(call):
    nested = []
    for _ in range(100_000):
        nested = [nested]
    with pytest.raises(gq.InvalidArgumentError, match=r"expected .*, got \[\["):
        (WRITERS | READERS | {"export": parameters().export})[call](nested)


@pytest.mark.parametrize("url", ["gs://bucket/run", "simplecache::s3://bucket/run", Path("s3://bucket/run")], ids=str)
@pytest.mark.parametrize("call", WRITERS | READERS)
def test_url_is_rejected_before_anything_is_written(call, url):
    with pytest.raises(gq.InvalidArgumentError, match=r"got the URL .*bucket.*; use a local disk"):
        (WRITERS | READERS)[call](url)
    assert os.listdir() == []


@pytest.mark.parametrize("call", WRITERS)
def test_tilde_is_the_home_folder(call, tmp_path):
    WRITERS[call]("~/run")
    assert (os.listdir(), os.listdir(tmp_path / "home")) == ([], ["run"])


@pytest.mark.parametrize(
    ("write", "read"), [("Parameters.save", "Parameters.load"), ("Parameters.save", "load_tables"), ("save", "load")]
)
def test_tilde_is_expanded_for_reading(write, read, tmp_path):
    WRITERS[write](tmp_path / "home" / "run")
    READERS[read]("~/run")


def test_checkpoint_in_a_folder_named_tilde_is_still_resumed():
    params = parameters(init=[[3.0]] * 4)
    params.save(os.path.abspath("~/run"))
    assert parameters(checkpoint="~/run").export("emb")[0, 0] == 3


@pytest.mark.posix
def test_error_names_the_local_folder_that_a_url_once_created():
    local = os.path.abspath("gs://bucket/run")
    parameters(init=[[3.0]] * 4).save(local)
    with pytest.raises(gq.InvalidArgumentError) as caught:
        parameters(checkpoint="gs://bucket/run")
    assert str(caught.value).endswith(f"pass {local!r}")
    assert parameters(checkpoint=local).export("emb")[0, 0] == 3


@pytest.mark.posix
@pytest.mark.parametrize("name", ["run:100:a", "12:30:/run", "runs/a://b", "~nobody-has-this-name"])
def test_other_names_with_colons_or_tildes_are_used_as_given(name):
    parameters().save(name)
    assert os.path.isdir(name)


@pytest.mark.linux
def test_server_reads_its_folder_like_any_other_path(tmp_path):
    with pytest.raises(gq.InvalidArgumentError, match=r"checkpoint: .* got the URL"):
        gq.Server(checkpoint="gs://bucket/run")
    gq.Server(checkpoint="~/run").close()
    assert (os.listdir(), os.listdir(tmp_path / "home")) == ([], ["run"])
    assert (tmp_path / "home" / "run").is_dir()


def test_ray_target_reads_its_folder_like_any_other_path(tmp_path):
    with pytest.raises(gq.InvalidArgumentError, match=r"folder: .* got the URL"):
        Target(durability="checkpoint", folder="gs://bucket/run")
    assert Target(durability="checkpoint", folder="~/run").folder == str(tmp_path / "home" / "run")


@pytest.mark.parametrize(
    "command",
    [
        "serve --address server --checkpoint",
        "serve --address server --authkey-file",
        "top --address server --authkey-file",
        *(f"demo --{option}" for option in ("text", "output", "report", "study")),
    ],
)
def test_command_rejects_a_url(command):
    done = run_python("-m", "gradquorum", *command.split(), "gs://bucket/run", timeout=TIMEOUT, status=2)
    assert "got the URL" in done.stderr
    assert os.listdir() == []
