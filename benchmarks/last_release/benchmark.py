"""Does `gradquorum run` train on real data at least as fast as it did in the last release?"""

from __future__ import annotations

import contextlib
import importlib.util
import subprocess
import sys
import tomllib
import venv
from pathlib import Path

from benchmarks.harness import variants
from benchmarks.harness.report import Figure, Options, Report, figures_tables
from benchmarks.harness.variants import OURS, ROOT
from benchmarks.real_data import benchmark as bench_real_data
from benchmarks.real_data.benchmark import Runs
from benchmarks.real_data.data import WORDNET
from benchmarks.trainers import environment

TITLE = "The last release"
PROGRAMS = "recbole", "skorch"
"""The programs on real data that get sparse updates."""
FOLDER = ROOT / "build/.venv-last-release"


def last_release() -> tuple[str, str]:
    """Return the version and the commit of the newest release whose tests are listed."""
    listings = (ROOT / "tests/released/old_tests").glob("*.toml")
    newest = max(listings, key=lambda path: [int(number) for number in path.stem.split(".")])
    return newest.stem, tomllib.loads(newest.read_text())["commit"]


def install(commit: str) -> Path:
    """Build a commit of this repository into an environment that shares the trainers' libraries. Return its Python."""
    stamp = FOLDER / ".installed"
    wanted = repr([sys.version, commit])
    if not stamp.exists() or stamp.read_text() != wanted:
        print(f"building {commit:.12} into {FOLDER}", flush=True)
        venv.create(FOLDER, clear=True, symlinks=True)
        packages = environment.packages_of(FOLDER)
        pip = [sys.executable, "-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-index"]
        source = f"git+{ROOT.as_uri()}@{commit}"
        subprocess.run([*pip, "--no-deps", "--no-build-isolation", "--target", packages, source], check=True)
        # Python ignores the .pth files of a folder that is added this way, so the editable gradquorum stays out.
        (packages / "trainers.pth").write_text(f"{environment.packages_of(environment.FOLDER)}\n")
        stamp.write_text(wanted)
    return FOLDER / "bin/python"


def compare(program: str, share: float, pythons: dict[str, Path]) -> Runs:
    """Train under each Python's `gradquorum run`, in turns."""
    words = bench_real_data.command(program, share)
    with contextlib.ExitStack() as stack:
        processes = {
            name: stack.enter_context(variants.started([OURS], words, python))[OURS] for name, python in pythons.items()
        }
        return bench_real_data.train_in_turns(processes)


def figures_of(trainings: dict[str, Runs], version: str) -> list[Figure]:
    figures = []
    for program, runs in trainings.items():
        theirs, ours = runs[version]["seconds"], runs[OURS]["seconds"]
        columns = {f"{version}, s": theirs, "ours, s": ours, "speedup": theirs / ours}
        name = bench_real_data.name_of(program, runs)
        figures += [Figure(what, value, None, name, "program") for what, value in columns.items()]
    return figures


def run(options: Options) -> Report:
    if importlib.util.find_spec("torch") is None or not WORDNET.exists() or not (ROOT / ".git").exists():
        return Report(TITLE, ["skipped: it needs the git history, wordnet-base, and make bench RIVALS=1\n"])
    environment.prepare()
    version, commit = last_release()
    pythons = {version: install(commit), OURS: environment.PYTHON}
    share = bench_real_data.QUICK_SHARE if options.quick else 1.0
    trainings = {program: compare(program, share, pythons) for program in PROGRAMS}
    figures = figures_of(trainings, version)
    return Report(TITLE, [figures_tables(figures)], figures, trainings)
