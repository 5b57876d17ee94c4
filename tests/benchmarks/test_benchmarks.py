"""Tests of the benchmarks' timing, tables and generated pages."""

import gc
import itertools
import json
import subprocess
import sys

import numpy as np
import pytest

from benchmarks.__main__ import BENCHMARKS, main
from benchmarks.accumulator.cases import CASES, Case
from benchmarks.accumulator.rivals import TENSORFLOW
from benchmarks.accumulator.shapes.benchmark import Measured
from benchmarks.accumulator.whole_rounds import benchmark as bench_whole_rounds
from benchmarks.ddp import benchmark as bench_ddp
from benchmarks.harness import tuning
from benchmarks.harness.measure import Timing, interleave, ratios
from benchmarks.harness.report import Figure, Report, figures_table
from benchmarks.pages import docs, readme


def test_ratios_are_correct_when_the_cpu_speed_varies():
    clock = [1, 1, 2, 1, 2, 2, 1, 2]  # These are the seconds per unit of work in each turn.
    quick = Timing([2.0 * speed for speed in clock for _ in range(2)], [t + d for t in range(8) for d in (0.0, 0.4)])
    slow = Timing([6.0 * clock[t] for t in (0, 3, 5)], [0.2, 3.2, 5.2])
    assert slow.median / quick.median != pytest.approx(3.0)
    assert ratios(slow, quick) == pytest.approx([3.0] * 3)
    assert ratios(quick, slow) == pytest.approx([1 / 3] * 3)


@pytest.mark.parametrize(("quick", "least"), [(False, 3), (True, 1)])
def test_interleave_runs_an_anchor_before_and_after_every_other_job(quick, least):
    calls = []
    jobs = {name: lambda name=name: calls.append(name) for name in ("ours", "a", "b")}
    timings = interleave(jobs, budget=0.05, quick=quick, anchors=["ours"])
    merged = sorted((t, name) for name, timing in timings.items() for t in timing.times)
    order = [name for _, name in merged]
    assert order[0] == order[-1] == "ours"
    assert all(one == "ours" or other == "ours" for one, other in itertools.pairwise(order))
    assert len(timings["a"].samples) >= least
    assert len(timings["b"].samples) >= least
    assert len(timings["ours"].samples) == len(timings["a"].samples) + len(timings["b"].samples) + 1


@pytest.mark.parametrize("collect_garbage", [False, True])
def test_interleave_collects_garbage_only_if_asked(collect_garbage):
    seen = set()
    interleave({"job": lambda: seen.add(gc.isenabled())}, budget=0.01, quick=True, collect_garbage=collect_garbage)
    assert seen == {collect_garbage}


def cells(table):
    header, _, *rows = table.splitlines()
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in (header, *rows)]


def test_figures_table_shows_quartiles_for_three_or_more_samples():
    figures = [Figure.of("three", [1.6, 1.4, 1.5]), Figure.of("two", [1.0, 2.0]), Figure("one, ms", 250.0)]
    assert cells(figures_table(figures))[1:] == [["three", "1.50 (1.45-1.55)"], ["two", "1.50"], ["one, ms", "250"]]


def test_figures_table_has_a_row_for_each_case():
    figures = [Figure(what, x, case=case) for case, what, x in zip("aabb", "xyxy", (1, 2, 3, 4), strict=True)]
    assert cells(figures_table(figures)) == [["shape", "x", "y"], ["a", "1.00", "2.00"], ["b", "3.00", "4.00"]]


@pytest.mark.parametrize("with_tensorflow", [True, False])
def test_shape_figures_compare_with_the_fastest_rival_of_the_run(with_tensorflow):
    copy = {"slow": [9.0, 9.0, 1.0], "best": [3.0, 4.0, 2.0]}
    zero_copy = {"slow": [5.0], "best": [6.0, 8.0, 4.0]}
    expected = {"ours, ms": 500, "best other / ours": 3, "best other / zero-copy": 6}
    if with_tensorflow:  # TensorFlow's op never counts as the best other rival.
        copy[TENSORFLOW], zero_copy[TENSORFLOW] = [1.5], [2.5]
        expected |= {"TF op / ours": 1.5, "TF op / zero-copy": 2.5}
    figures = Measured("large", {}, copy, zero_copy).figures(Timing([0.5]))
    assert {figure.what: figure.median for figure in figures} == expected
    assert {figure.case for figure in figures} == {"large"}


def test_cases_generate_deterministic_gradients():
    for case in CASES.values():
        small = Case(case.name, 100, 2, 2, case.table, case.zipf, case.unique, case.dtype)
        for (ids, values), (again, values_again) in zip(small.gradients(), small.gradients(), strict=True):
            np.testing.assert_array_equal(ids, again)
            np.testing.assert_array_equal(values, values_again)
            assert bool(np.all(ids[1:] > ids[:-1])) == case.unique


ONE, OTHER = map(docs.BEGIN.format, ["one", "other"])


def test_replace_between_marks_changes_only_the_marked_section():
    text = f"above\n{ONE}\nold\n{docs.END}\n{OTHER}\nkept\n{docs.END}\n"
    new = docs.replace_between_marks(text, "one", "\nnew\n", "x.md")
    assert new == f"above\n{ONE}\n\nnew\n\n{docs.END}\n{OTHER}\nkept\n{docs.END}\n"
    assert docs.replace_between_marks(new, "one", "new", "x.md") == new


@pytest.mark.parametrize("text", ["", ONE, docs.END + ONE, ONE + OTHER + docs.END, 2 * (ONE + docs.END)])
def test_replace_between_marks_rejects_missing_or_malformed_marks(text):
    with pytest.raises(ValueError, match=r"x\.md: expected one line"):
        docs.replace_between_marks(text, "one", "new", "x.md")


def test_summary_has_a_section_for_every_benchmark():
    assert sorted(docs.SECTIONS.values()) == sorted(BENCHMARKS)


def test_pages_show_the_figures_of_the_latest_run():
    runs = docs.stored()
    assert sorted(name for run in runs.values() for name, figures in run["figures"].items() if figures) == sorted(
        BENCHMARKS
    )
    pages = docs.pages(runs)
    files = [docs.ROOT / path for path in ("README.md", docs.MAIN_PAGE, "docs/targets.md", "docs/training.md")]
    files += docs.ROOT.glob("benchmarks/*/README.md")
    assert pages == {file.relative_to(docs.ROOT).as_posix(): file.read_text() for file in files}


def test_readme_leaves_out_the_edited_program_and_keeps_the_losses():
    speedups = {"recbole, BPR": 2.0, "skorch": 3.0, "deepctr, DeepFM": 0.5, "deepctr, DeepFM, recipe": 9.0}
    figures = [Figure("vs. tuned", speedup, case=name) for name, speedup in speedups.items()]
    rows = cells(readme.describe({"real_data": figures}).split("\n\n")[1])[1:]
    assert [row[-1] for row in rows] == [f"2.0{readme.TIMES} to 3.0{readme.TIMES}", f"0.50{readme.TIMES}"]


def test_readme_has_one_figure_for_small_gradients_and_one_for_large_ones():
    figures = docs.figures_by_benchmark(docs.stored())
    for *_, (small, large) in readme.ACCUMULATOR:
        assert len(small.speedups(figures)) == len(large.speedups(figures)) == 1
    speedups = {"2 x 256 x 32": 9.0, "8 x 256 x 32": 0.5, "8 x 4,096 x 64": 2.0}
    rounds = [Figure("ours vs. pipes", speedup, case=case) for case, speedup in speedups.items()]
    [row] = cells(readme.describe({"whole_rounds": rounds}).split("\n\n")[0])[1:]
    assert list(row[2:]) == [f"0.50{readme.TIMES}", f"2.0{readme.TIMES}"]


def test_every_summary_row_and_every_omission_finds_its_figures():
    figures = docs.figures_by_benchmark(docs.stored())
    sources = [
        source for *_, sources in (*readme.ACCUMULATOR, *readme.OPTIMIZERS, *readme.OVERVIEW) for source in sources
    ]
    assert [source for source in sources if not source.speedups(figures)] == []
    for benchmark, patterns in docs.OMITTED.items():
        for pattern in patterns:
            assert any(docs.has_label(figure, [pattern]) for figure in figures[benchmark]), pattern


@pytest.mark.parametrize(
    ("ratios", "span", "verdict"),
    [
        ([20.4, 1.2], "1.2 to 20", "win"),
        ([0.95, 2], "0.95 to 2.0", "win or level"),
        ([0.998, 1.04], "1.0", "level"),
        ([0.5, 2], "0.50 to 2.0", "mixed"),
        ([0.5, 1], "0.50 to 1.0", "level or lose"),
        ([0.9], "0.90", "lose"),
    ],
)
def test_verdict_covers_the_best_and_the_worst_program(ratios, span, verdict):
    speedups = readme.Speedups("", "", ratios)
    assert (speedups.span(), speedups.verdict()) == (span, verdict)


def test_page_names_each_version_once_and_marks_quick_runs():
    runs = docs.stored()
    for path, run in runs.items():
        run["quick"] = path == docs.KERAS
        run["environment"]["versions"]["numpy"] = "2.1" if path == docs.KERAS else "2.0"
    page = docs.pages(runs)["docs/benchmarks.md"]
    assert page.count("numpy 2.0 or 2.1,") == page.count("from a quick run: Keras.") == 1


def test_store_writes_only_the_results_of_this_run(tmp_path, monkeypatch):
    path = docs.RESULTS["trainers"]
    run = docs.stored()[path]
    (tmp_path / path).parent.mkdir(parents=True)
    monkeypatch.setattr(docs, "ROOT", tmp_path)  # It has no pages, and storing must not need them.
    assert docs.store(run) == [path]
    assert docs.stored() == {path: run}


def test_published_headline_figures_are_medians_of_three_runs(monkeypatch):
    medians, stored = iter([9.0, 2.0, 1.0]), []
    monkeypatch.setattr(bench_ddp, "run", lambda _: Report("", figures=[Figure("speedup", next(medians))]))
    monkeypatch.setattr(docs, "missing", lambda _: [])
    monkeypatch.setattr(docs, "store", lambda result: stored.extend(result["figures"]["ddp"]) or [])
    monkeypatch.setattr(docs, "write", list)
    monkeypatch.setattr(sys, "argv", ["benchmarks", "--only", "ddp", "--write-docs"])
    monkeypatch.setenv(tuning.HUGE_PAGES, "1")  # `main` sets this, and later tests must not inherit it.
    main()
    assert [Figure(**figure) for figure in stored] == [Figure("speedup", 2.0, (1.5, 5.5), num_runs=3)]


def test_failing_benchmark_keeps_the_finished_results_files(tmp_path, monkeypatch):
    (tmp_path / docs.SHAPES).parent.mkdir(parents=True)
    monkeypatch.setattr(bench_ddp, "run", lambda _: Report(""))
    monkeypatch.setattr(bench_whole_rounds, "run", lambda _: 1 / 0)
    monkeypatch.setattr(docs, "missing", lambda _: [])
    monkeypatch.setattr(docs, "ROOT", tmp_path)
    names = ["ddp", "whole_rounds", "shapes", "micro_batches"]
    monkeypatch.setattr(sys, "argv", ["benchmarks", "--write-docs", "--only", *names])
    monkeypatch.setenv(tuning.HUGE_PAGES, "1")
    with pytest.raises(ZeroDivisionError):
        main()
    assert list(docs.stored()) == [docs.RESULTS["ddp"]]


@pytest.mark.slow
def test_command_prints_a_summary_and_writes_json_with_commit_and_cpu(tmp_path):
    command = [
        sys.executable,
        "-m",
        "benchmarks",
        "--quick",
        "--only",
        "tiny",
        "--json",
        tmp_path / "out.json",
    ]
    done = subprocess.run(command, cwd=docs.ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    out = json.loads((tmp_path / "out.json").read_text())
    assert {"commit", "cpu", "versions"} <= set(out["environment"])
    summary = done.stdout.partition("## Summary")[2]
    assert "best other / ours" in summary
    assert docs.summary(out) in summary
    assert out["questions"]["shapes"]["tiny"]["systems"]


def test_command_rejects_write_docs_for_a_partial_run():
    command = [sys.executable, "-m", "benchmarks", "--only", "tiny", "--write-docs"]
    done = subprocess.run(command, cwd=docs.ROOT, capture_output=True, text=True)
    assert done.returncode == 2
    assert docs.COMMAND in done.stderr
