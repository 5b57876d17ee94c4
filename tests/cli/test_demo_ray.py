"""`gradquorum demo --ray`: the word vectors, trained by actors."""

import contextlib
from dataclasses import replace

import numpy as np
import pytest

from gradquorum.cli import launch, main
from gradquorum.cli.demo import command
from gradquorum.cli.demo.corpus import Corpus
from gradquorum.cli.demo.training import Examples, Settings, Training
from gradquorum.core.errors import parameters_lost
from tests.support import TEXT
from tests.targets.ray import paths

pytestmark = [pytest.mark.ray, pytest.mark.slow]

SETTINGS = Settings(workers=3, required="all", dim=8, batch_size=128)


@pytest.mark.parametrize("direct", [True, False], ids=["direct", "through Ray"])
def test_training_with_actors_is_bitwise_identical_to_threads(ray_cluster, tmp_path, direct):
    examples = Examples.from_corpus(Corpus.from_text(TEXT), seed=0)
    examples = replace(examples, pairs=examples.pairs[: 10 * 128])
    trained = []
    for where in (None, "ray"):
        with paths.only(direct=direct), Training(examples, SETTINGS, where) as training:
            assert len(training.run(1)) == 1
            assert training.group.stats().accepted == 10
            training.group.save_report(tmp_path / f"{where}.html")
            trained.append(training._params.lookup({"input": None, "output": None}))
    np.testing.assert_array_equal(trained[0]["input"], trained[1]["input"])
    np.testing.assert_array_equal(trained[0]["output"], trained[1]["output"])
    assert "<svg" in (tmp_path / "ray.html").read_text()


def test_demo_on_ray_reports_a_dead_shard_in_one_line(monkeypatch, capsys):
    def lose(*arguments):
        raise parameters_lost()

    monkeypatch.setattr(launch, "local_cluster", contextlib.nullcontext)
    monkeypatch.setattr(command, "_train", lose)
    assert main(["demo", "--ray"]) == 1
    [line] = capsys.readouterr().err.splitlines()
    assert "a shard has died" in line
    assert "perhaps it is out of memory" in line


@pytest.mark.parametrize("others", [["--processes", "2"], ["--study"]])
def test_demo_on_ray_rejects_incompatible_options(capsys, others):
    assert main(["demo", "--ray", *others]) != 0
    assert "--ray" in capsys.readouterr().err
