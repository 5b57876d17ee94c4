"""The comparison with the last release picks the newest release, and divides its time by ours."""

from benchmarks.harness.variants import OURS
from benchmarks.last_release import benchmark


def test_last_release_is_the_newest_by_number(tmp_path, monkeypatch):
    folder = tmp_path / "tests/released/old_tests"
    folder.mkdir(parents=True)
    for version, commit in {"0.9.0": "older", "0.10.0": "newest", "0.8.1": "oldest"}.items():
        (folder / f"{version}.toml").write_text(f'commit = "{commit}"')
    monkeypatch.setattr(benchmark, "ROOT", tmp_path)
    assert benchmark.last_release() == ("0.10.0", "newest")


def test_speedup_is_above_one_if_this_code_is_faster():
    runs = {"0.8.1": {"seconds": 3.0}, OURS: {"seconds": 2.0, "version": "1"}}
    figures = benchmark.figures_of({"recbole": runs}, "0.8.1")
    assert {figure.what: figure.median for figure in figures} == {"0.8.1, s": 3, "ours, s": 2, "speedup": 1.5}
