"""Run the examples, the manual and the tests of earlier releases against today's code, if they use only public names.

Each release has a file here with its commit and its known failures. Options that are not ours go to pytest.
"""

import argparse
import collections
import json
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
import zipfile
from pathlib import Path

import pytest

from tests.released.old_tests.selection import PRIVATE, SELECTED, Release
from tests.released.old_tests.sources import Sources

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
RELEASES = sorted((file.stem for file in HERE.glob("*.toml")), key=lambda name: [-int(n) for n in name.split(".")])
"""The newest release comes first. A test that several releases share runs with the newest of them."""

MANUAL_TEST = "tests/test_docs.py::test_programs_print_what_the_page_says"
NO_FRAMEWORKS = [f"--ignore=tests/{name}" for name in ("torch", "jax", "keras", "tensorflow", "frameworks", "facade")]
ESTIMATOR_TESTS = "tests/tensorflow/estimator"
ESTIMATOR_PYTHON = ROOT / ".venv-estimator/bin/python"
GROUPS = [
    ["tests/torch"],
    ["tests", *NO_FRAMEWORKS, "-m", "not ray and not frameworks"],
    ["tests", "--ignore=tests/torch", f"--ignore={ESTIMATOR_TESTS}", "-m", "frameworks"],
    [ESTIMATOR_TESTS],
    ["tests", *NO_FRAMEWORKS, "-m", "ray and not frameworks"],
    ["tests/old_programs.py"],
]
"""Each group gets its own process, because a test that forks may deadlock beside the threads of JAX or Ray."""


def export(commit, folder):
    archive = subprocess.run(["git", "archive", commit], cwd=ROOT, stdout=subprocess.PIPE)
    if archive.returncode:
        sys.exit(f"Commit {commit} is missing. Run this in a clone with the whole history.")
    subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)


def record_of(version):
    """Return the public names that were recorded for a release."""
    with zipfile.ZipFile(HERE.parent / f"{version}.zip") as archive:
        return json.loads(archive.read("names.json"))


def prepare(folder, record, listing, seen):
    """Make an exported release ready to run, and return the verdict on each of its tests."""
    release = Release(folder, record)
    verdicts = release.select(seen)
    plan = {
        "tests": [name for name, verdict in verdicts.items() if verdict == SELECTED],
        "examples": list(release.untested_examples(verdicts, seen)),
        "pages": verdicts.get(MANUAL_TEST) == PRIVATE,
        "public_words": sorted(set(re.findall(r"\w+", json.dumps(record)))),
    }
    release.drop_private_statements()
    shutil.rmtree(folder / "src")  # The tests must find only today's package.
    (folder / "plan.json").write_text(json.dumps(plan))
    (folder / "known_failures.toml").write_text(listing)
    shutil.copy(HERE / "harness.py", folder)
    shutil.copy(HERE / "known_failures.py", folder)
    shutil.copy(HERE / "old_programs.py", folder / "tests")
    shutil.copy(ROOT / "tests/targets/ray/pool.py", folder / "actor_pool.py")
    shutil.copy(ROOT / "benchmarks/harness/network.py", folder)
    return verdicts


def prepared(versions):
    """Yield the version, the temporary folder and the verdicts of each of these releases."""
    today = Sources(ROOT)
    seen = {today.fingerprint(test) for test in today.tests.values()}
    for version in RELEASES[: max(map(RELEASES.index, versions)) + 1]:
        listing = (HERE / f"{version}.toml").read_text()
        with tempfile.TemporaryDirectory(prefix=f"tests-{version}-") as folder:
            export(tomllib.loads(listing)["commit"], folder)
            verdicts = prepare(Path(folder), record_of(version), listing, seen)
            if version in versions:
                yield version, Path(folder), verdicts


def summary(version, verdicts):
    counts = collections.Counter(verdicts.values())
    head = f"{version}: {counts.pop(SELECTED, 0)} of {len(verdicts)} test functions are selected. Left out:"
    return "\n".join([head, *(f"{count:7} {reason}" for reason, count in counts.most_common())])


def pytest_command(group):
    python = ESTIMATOR_PYTHON if group[0].startswith(ESTIMATOR_TESTS) else sys.executable
    plugins = ["-p", "harness", "-p", "known_failures"]
    return [python, "-m", "pytest", *plugins, "--slow", "--require-all", "--continue-on-collection-errors", *group]


def run(folder, only, options):
    """Run a prepared release. Return whether some tests ran, and only the known ones failed."""
    groups = [only] if only else [group for group in GROUPS if (folder / group[0]).exists()]
    statuses = {subprocess.run([*pytest_command(group), *options], cwd=folder).returncode for group in groups}
    return statuses - {pytest.ExitCode.NO_TESTS_COLLECTED} == {pytest.ExitCode.OK}


def main():
    parser = argparse.ArgumentParser("python -m tests.released.old_tests", description=__doc__, allow_abbrev=False)
    parser.add_argument("--release", choices=RELEASES, action="append", help="the default is all of them")
    parser.add_argument("--only", nargs="+", metavar="PATH", help="files or tests, by their paths in the release")
    parser.add_argument("--list", action="store_true", help="print the verdict on each test, and run nothing")
    arguments, options = parser.parse_known_args()
    failed = []
    for version, folder, verdicts in prepared(arguments.release or RELEASES):
        print(summary(version, verdicts), flush=True)
        if arguments.list:
            print("\n".join(f"{verdict}: {name}" for name, verdict in verdicts.items()))
        elif not run(folder, arguments.only, options):
            failed.append(version)
    if failed:
        sys.exit(f"The tests of {' and '.join(failed)} failed. Fix the regression, or correct the list in {HERE}.")


if __name__ == "__main__":
    main()
