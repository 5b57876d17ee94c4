"""The measurements, verdicts and output files of `gradquorum demo --study`."""

import itertools
import json
import re
import sys
import threading
from dataclasses import replace

import pytest

import gradquorum.cli.demo.study_command
from gradquorum.cli import main
from gradquorum.cli.demo.corpus import Corpus
from gradquorum.cli.demo.study import Curve, Stragglers, StudySettings, run_study
from gradquorum.cli.demo.study_report import plot, reached, summarise, target_loss, verdicts
from gradquorum.cli.demo.training import Examples
from tests.support import TEXT

pytestmark = pytest.mark.slow

SHORT = StudySettings(
    workers=3, required=2, seconds=0.2, straggler=0.02, dim=4, num_seeds=1, base=0.001, batch_size=32
)  # fmt: skip


@pytest.fixture(scope="module")
def examples():
    return Examples.from_corpus(Corpus.from_text(TEXT), seed=0)


def curves_that_take(times, num_seeds=3):
    """Return settings, and curves whose loss falls linearly from 2 to 1 in the given seconds per regime and seed."""
    settings = replace(SHORT, num_seeds=num_seeds)
    return settings, [
        Curve(stragglers.name, regime.name, seed, [0.0, times[regime.name][seed]], [0, 100], [2.0, 1.0], steps=10)
        for stragglers in settings.stragglers
        for seed in settings.seeds
        for regime in settings.regimes
    ]


# Measurements


@pytest.mark.long
def test_study_trains_each_regime_under_each_kind_of_stragglers(examples):
    seen = []
    curves = run_study(examples, replace(SHORT, seconds=2.0), seen.append)  # This is enough for a busy machine.
    assert seen == curves
    found = [(curve.stragglers, curve.regime) for curve in curves]
    assert found == list(itertools.product(("none", "tail"), ("all 3", "2 of 3", "async")))
    for curve in curves:
        assert len(curve.seconds) == len(curve.gradients) == len(curve.losses) > 1
        assert curve.seconds == sorted(curve.seconds)
        assert curve.gradients[0] == 0
        assert curve.losses[-1] < curve.losses[0]
    by_regime = {curve.regime: curve for curve in curves if curve.stragglers == "none"}
    assert by_regime["all 3"].stale == 0
    assert by_regime["all 3"].lag == by_regime["2 of 3"].lag == 0
    assert by_regime["all 3"].gradients[-1] == 3 * by_regime["all 3"].steps
    assert by_regime["async"].stale == 0


class _AtOnce(threading.Timer):
    """A timer that fires as soon as it starts, regardless of the machine's load."""

    def start(self):
        self.function()


def test_study_with_an_immediate_timeout_records_only_the_initial_point(examples, monkeypatch):
    monkeypatch.setattr(threading, "Timer", _AtOnce)
    curves = run_study(examples, SHORT)
    assert [(curve.gradients, curve.steps) for curve in curves] == [([0], 0)] * 6


def test_study_raises_the_error_of_a_failed_worker(examples, monkeypatch):
    def fail(self, batch):
        raise ZeroDivisionError

    monkeypatch.setattr("gradquorum.cli.demo.model.gradients", fail)
    with pytest.raises(ZeroDivisionError):
        run_study(examples, replace(SHORT, seconds=60))


def test_straggler_delays_are_determined_by_seed_and_worker():
    stragglers = Stragglers("tail", 0.01, 0.25, 0.5)

    def draw(seed, worker, number=400):
        return list(itertools.islice(stragglers.delays(seed, worker), number))

    assert draw(0, 0) == draw(0, 0)
    assert draw(0, 0) != draw(0, 1)
    assert draw(0, 0) != draw(1, 0)
    assert set(draw(0, 0)) == {0.01, 0.51}
    assert 60 < sum(delay > 0.1 for delay in draw(0, 0)) < 140
    assert stragglers.words == "each gradient takes 10 ms, one in 4 takes 500 ms more"


# Verdicts


def test_time_to_target_loss_is_interpolated():
    curve = Curve("none", "all 3", 0, [0.0, 1.0, 3.0], [0, 10, 50], [4.0, 3.0, 1.0])
    assert reached(curve, 2.0) == (2.0, 30.0)
    assert reached(curve, 4.5) == (0.0, 0.0)
    assert target_loss([curve, replace(curve, losses=[4.0, 2.5, 2.6])]) == 2.5


def test_verdict_claims_a_difference_only_if_every_seed_shows_it():
    everybody = (1.0, 1.0, 1.0)
    for backups, expected in (
        ((0.5, 0.6, 0.4), "a speedup of 2.00 vs. all 3 to loss 1.000 (seeds: 1.67 to 2.50): it was faster"),
        (
            (2.0, 2.0, 2.0),
            "a speedup of 0.50 vs. all 3 to loss 1.000 (seeds: 0.50 to 0.50): it was slower",
        ),
        ((0.5, 1.0, 0.5), "no difference beyond the spread"),
        ((0.97, 0.97, 0.97), "no difference beyond the spread"),
    ):
        settings, curves = curves_that_take({"all 3": everybody, "2 of 3": backups, "async": everybody})
        lines = verdicts(curves, settings)
        assert len(lines) == 4
        assert lines[0].startswith("stragglers none: 2 of 3 had ")
        assert lines[0].endswith(expected)
        assert lines[1].endswith("no difference beyond the spread")


def test_one_seed_gives_no_verdict():
    times = {"all 3": [1.0], "2 of 3": [0.5], "async": [0.5]}
    settings, curves = curves_that_take(times, num_seeds=1)
    assert all(line.endswith("too few seeds to say more") for line in verdicts(curves, settings))


def test_summary_has_the_spread_over_the_seeds():
    settings, curves = curves_that_take({"all 3": (1.0, 2.0, 4.0), "2 of 3": (1.0,) * 3, "async": (1.0,) * 3})
    row = summarise(curves, settings)[0]
    assert row.gradients_per_step.median == 10
    spread = row.seconds_to_target
    assert (row.regime, spread.median, spread.least, spread.most) == ("all 3", 2.0, 1.0, 4.0)


# Output


@pytest.fixture
def text(tmp_path, monkeypatch):
    """Return the path of a text file, and shorten all studies."""

    def run_short(examples, settings, on_trial):
        return run_study(examples, replace(settings, seconds=0.1, base=0.001), on_trial)

    monkeypatch.setattr(gradquorum.cli.demo.study_command, "run_study", run_short)
    path = tmp_path / "text.txt"
    path.write_text(TEXT)
    return path


def study(text, *arguments):
    return main(["demo", "--text", str(text), "--dim", "4", "--seeds", "1", "--straggler", "2", *arguments])


def test_study_prints_tables_and_verdicts_and_writes_json(text, tmp_path, capsys):
    folder = tmp_path / "a" / "b"
    assert study(text, "--seed", "7", "--study", str(folder)) == 0
    out, err = capsys.readouterr()
    assert err == ""
    assert "6 training runs of 5 s each" in out
    assert "stragglers tail: each gradient takes 20 ms, one in 10 takes 2 ms more" in out
    assert re.search(r"steps/s .* \d+\.\d .* \d+\.\d .* \d+\.\d ", out)
    assert len(re.findall("too few seeds to say more", out)) == 4
    assert re.fullmatch(r"gradquorum demo --study: succeeded in \d+ s", out.splitlines()[-1])
    found = json.loads((folder / "study.json").read_text())
    assert {"version", "engine", "machine", "settings", "summary", "verdicts", "trials"} <= set(found)
    assert [trial["seed"] for trial in found["trials"]] == [7] * 6
    assert found["settings"]["straggler"] == 0.002
    assert found["settings"]["num_seeds"] == 1


def test_study_without_matplotlib_says_what_to_install(text, tmp_path, capsys, monkeypatch):
    monkeypatch.setitem(sys.modules, "matplotlib.figure", None)
    assert study(text, "--study", str(tmp_path)) == 0
    assert "no plots: matplotlib is missing: pip install matplotlib" in capsys.readouterr().out
    assert (tmp_path / "study.json").exists()
    assert not (tmp_path / "study.svg").exists()


@pytest.mark.frameworks
@pytest.mark.filterwarnings("default")
def test_study_plots_svg_and_png(tmp_path):
    pytest.importorskip("matplotlib")
    settings, curves = curves_that_take({"all 3": (1.0, 2.0, 4.0), "2 of 3": (1.0,) * 3, "async": (1.0,) * 3})
    paths = [tmp_path / "study.svg", tmp_path / "study.png"]
    plot(paths, curves, settings)
    assert "<svg" in paths[0].read_text()
    assert paths[1].read_bytes().startswith(b"\x89PNG")


def test_seeds_without_a_study_are_rejected(text, capsys):
    assert main(["demo", "--text", str(text), "--seeds", "2"]) == 2
    assert "'--seeds': only a study has several seeds: add --study" in capsys.readouterr().err


def test_study_writes_to_a_folder_named_study_by_default(text, tmp_path, capsys, monkeypatch):
    monkeypatch.chdir(tmp_path)
    assert study(text, "--study") == 0
    assert (tmp_path / "study" / "study.json").exists()


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--compare", "0"], "'--compare': a study needs at least 1"),
        (["--workers", "1"], "'--workers': a study needs at least 2"),
        (["--seeds", "0"], "'--seeds'"),
        (["--study", "text.txt"], "'--study'"),
        pytest.param(
            ["--study", "text.txt/below"],
            "'--study': cannot write to text.txt/below: Not a directory",
            marks=pytest.mark.posix,
        ),
    ],
)
def test_study_rejects_invalid_options_in_one_line(text, tmp_path, capsys, monkeypatch, arguments, words):
    monkeypatch.chdir(tmp_path)
    assert study(text, "--study", *arguments) == 2
    out, err = capsys.readouterr()
    assert (out, err.count("\n")) == ("", 1)
    assert words in err
