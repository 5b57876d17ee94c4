"""Run the tests of earlier releases against today's code. They are the largest body of old programs that we have.

Each release has a file here with its commit and its known failures. Options that are not ours go to pytest.
"""

import argparse
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

import pytest

HERE = Path(__file__).parent
ROOT = HERE.parents[2]
RELEASES = sorted(file.stem for file in HERE.glob("*.toml"))

EXPORTED = ["tests", "examples", "docs", "benchmarks", "pyproject.toml", "*.md"]
"""The tests, and what they read. `src` is not among them, so they can import only today's package."""

LEFT_OUT = [
    # These test private modules, the build and the project's tools.
    *("core", "fuzz", "install", "benchmarks", "pool/test_schedule.py", "test_site.py", "test_tiers.py"),
    # Today's copy of this folder checks the same records.
    "released",
]
NO_FRAMEWORK_FOLDERS = ["tests", "--ignore=tests/torch", "--ignore=tests/jax", "--ignore=tests/tensorflow"]
GROUPS = [
    ["tests/torch"],
    [*NO_FRAMEWORK_FOLDERS, "-m", "not ray and not frameworks"],
    ["tests", "--ignore=tests/torch", "-m", "frameworks"],
    [*NO_FRAMEWORK_FOLDERS, "-m", "ray and not frameworks"],
]
"""Each group gets its own process, because a test that forks may deadlock beside the threads of JAX or Ray."""

REPLACEMENTS = {
    # These are private names. An old import of one would keep its whole file from being collected.
    "pool.crew": "pool.backend",
    "dispatcher.crew": "dispatcher.backend",
    "InlineCrew": "InlineBackend",
    "ActorCrew": "ActorBackend",
    "torch/pool/marks.py": "torch/pool/fingerprints.py",
    "weight.waiting": "weight.deferred",
    "weights.waiting": "weights.deferred",
    '"waiting.py"': '"deferred.py"',
    "Void": "Aborted",
    "Judged": "ApplyReply",
    "pack_judged": "pack_replies",
    "marks.judged(": "marks.with_outcome(",
    "in_flight.void(": "in_flight.roll_back(",
    "void=lambda": "aborted_reply=lambda",
    "draws_missing": "initialize_missing",
    "LEND_FROM_BYTES": "MIN_ZERO_COPY_BYTES",
    "m.Lend": "m.Allocate",
    "`Lend`": "`Allocate`",
    "`Lent`": "`Allocated`",
    "admit_loan": "admit_zero_copy",
    "mark_lent": "mark_zero_copy",
    "lent_bytes": "zero_copy_bytes",
    "connection.lent": "connection.in_use",
    "_store._maker": "_store._shard_calls",
    "store._Maker": "store._ShardCalls",
    "from_words": "deserialize_policy",
    "to_words": "serialize_policy",
    "defer_adams": "defer_adam_many",
    "is_users": "is_user_source",
    "HostedRound": "HostedAccumulator",
    "RoundFile": "AccumulatorFile",
    "RoundRegistry": "AccumulatorRegistry",
    "rounds.round import Round": "rounds.state import AccumulatorState as Round",
    "rounds.lose(": "rounds.close_for_dead_client(",
    'around("lose")': 'around("close_for_dead_client")',
    "rounds._rounds": "rounds._accumulators",
    '("rounds", "close_all")': '("registry", "close_all")',
    "service.rounds": "service.registry",
    "target._round": "target._state",
    "host.round.": "host.state.",
    "hosted.round.": "hosted.state.",
    "kept.round.": "kept.state.",
    "].round": "].state",
    "address).rounds": "address).accumulators",
    "fetch_status().rounds": "fetch_status().accumulators",
    "part.late_error": "part.shape_error",
    "_JOINED_SECONDS": "_MAX_REQUEST_SECONDS",
    "_ended.is_open": "_ended.is_set",
    "_SAVE_REST_SECONDS": "_SAVE_INTERVAL_SECONDS",
    "tensorflow.eager.as_tensor": "tensorflow.eager.backend.as_tensor",
    "tensorflow import function_wait": "tensorflow.eager import function_wait",
    "tensorflow import pending_takes": "tensorflow.callbacks import pending_takes",
    "tensorflow import run_finalizers": "tensorflow.callbacks import run_finalizers",
    "gqtf.pending_takes": "gqtf.callbacks.pending_takes",
    "tensorflow.pending_takes": "tensorflow.callbacks.pending_takes",
    "tensorflow.run_finalizers": "tensorflow.callbacks.run_finalizers",
    "tensorflow.session_wait": "tensorflow.session.server_wait",
    "tensorflow.tickets": "tensorflow.session.tickets",
    # The TensorFlow adapter has a second thread that lasts as long as the process.
    '"finalizers" not in thread.name': '"finalizers" not in thread.name and "watchdog" not in thread.name',
    # This is wording in logs and in the command's output, which is not part of the compatibility promise.
    "expected a Ray that has {name}, got {ray.__version__}": "Ray {ray.__version__} does not have {name}",
    "the connection to Ray that this handle was made over has ended; make": (
        "this handle's connection to Ray has ended; create"
    ),
    "had been judged already": "was already processed",
    "expected to spare fewer than": "with b less than",
    "expected None with a function": "expected None, because update= is a function",
    "knows the names of its parameters": "has no parameter names",
    "expected what fits DenseSpec": "expected an array that matches DenseSpec",
    '"an optimizer of one parameter"': '"an optimizer with one parameter"',
    "expected the parameters that the optax transformation is to change": "required with an optax transformation",
    "(1 so far): the round 'emb'": "(1 so far): the accumulator 'emb'",
    '"round of a Server"': '"target=gradquorum.Server()"',
    "the round 'dropped' ended": "the last handle on the accumulator 'dropped' was dropped",
    '"may have arrived"': '"may already have been delivered"',
    "a round has arrived, but its server may not know": "could not acknowledge the merged gradients",
    "only a study has several:": "only a study has several seeds:",
    "give --study too": "add --study",
    "no round has ended in": "no round finished within",
    "9 files of rows but": "9 row files but",
    "is live over another connection, too": "is already active on another connection",
    "nobody asked for its steps": "its steps were never iterated",
    "several threads step it": "several threads update it",
    "take gradquorum.torch.optim": "use gradquorum.torch.optim",
    "a round was delivered, but where it lives does not know": "delivered, but its delivery could not be confirmed",
    "where it lives does not know": "could not be confirmed",
    "To begin anew": "To start over",
    "could not be switched on": "could not be enabled",
    "could not be kept on disk": "could not be backed up to disk",
    "give threads_per_worker": "pass threads_per_worker",
    "hooks outlast": "hooks survive",
    "expected a PyTorch that has torch": ".* lacks the required torch",
    "GiB; the most is 4": "GiB; the limit is 4",
    "pairs of neighbours": "pairs of neighbors",
    "a study compares regimes of threads": "a study uses only threads",
    "give --workers instead": "use --workers instead",
    "give one of the two": "--workers or --processes, not both",
    "(the extra cli)": "(the 'cli' extra)",
    "step 5 end unsaved": "step 5 were not saved",
    "Parameters: no memory for": "Parameters: not enough memory for",
    "only by the process that made it": "only by the process that created it",
    "6 trainings of": "6 training runs of",
    "2.00 times as fast as all": "a speedup of 2.00 vs. all",
    "0.50 times as fast as all": "a speedup of 0.50 vs. all",
    "2 of 3 was ": "2 of 3 had ",
    ": it paid": ": it was faster",
    "it did not pay: it was slower": "it was slower",
    "(3 is out)": "(3 is published)",
    "runs without us (": "runs without gradquorum (",
    "[1mround": "[1mname",
    "it trains another model": "it gives different results",
    'match="chief\'s process"': 'match="only the chief can call run"',
    "MB in a dense exchange": "MB with plain DDP",
    "sends whole tables, because rank": "left to plain DDP, because rank",
    "hears of state_dict": "intercepts state_dict",
    "make it with sparse=True, or": "create the embedding with sparse=True, or",
    "the state counts 1 held gradients, but 0 are held": (
        "the state expects 1 accumulated gradients, but the next step will use the 0 that exist"
    ),
}
"""Text that is replaced in the exported tests, so that they keep running instead of being listed as failures."""


def export(release, folder):
    """Write the tests of a release into a folder, with the plugin that knows their failures."""
    listing = HERE / f"{release}.toml"
    commit = tomllib.loads(listing.read_text())["commit"]
    archive = subprocess.run(["git", "archive", commit, *EXPORTED], cwd=ROOT, stdout=subprocess.PIPE)
    if archive.returncode:
        sys.exit(f"The tests of {release} are in commit {commit}. Run this in a clone with the whole history.")
    subprocess.run(["tar", "-x"], cwd=folder, input=archive.stdout, check=True)
    # A test compares the private message names in internals.md with the code.
    for file in [*(folder / "tests").rglob("*.py"), folder / "docs" / "internals.md"]:
        content = file.read_bytes()
        for old, new in REPLACEMENTS.items():
            content = content.replace(old.encode(), new.encode())
        file.write_bytes(content)
    shutil.copy(HERE / "known_failures.py", folder)
    shutil.copy(listing, folder / "known_failures.toml")


def run(release, groups, options):
    """Run groups of a release's tests. Return whether some ran, and exactly the known ones failed."""
    command = [sys.executable, "-m", "pytest", "-p", "known_failures", "--tier=ci", "--require-all"]
    command += ["--continue-on-collection-errors", *(f"--ignore=tests/{name}" for name in LEFT_OUT)]
    with tempfile.TemporaryDirectory(prefix=f"tests-{release}-") as folder:
        export(release, Path(folder))
        statuses = {subprocess.run([*command, *group, *options], cwd=folder).returncode for group in groups}
    return statuses - {pytest.ExitCode.NO_TESTS_COLLECTED} == {pytest.ExitCode.OK}


def main():
    parser = argparse.ArgumentParser("python -m tests.released.old_tests", description=__doc__, allow_abbrev=False)
    parser.add_argument("--release", choices=RELEASES, action="append", help="the default is all of them")
    parser.add_argument("--only", nargs="+", metavar="PATH", help="files or tests, by their paths in the release")
    arguments, options = parser.parse_known_args()
    groups = [arguments.only] if arguments.only else GROUPS
    failed = [release for release in arguments.release or RELEASES if not run(release, groups, options)]
    if failed:
        sys.exit(f"The tests of {' and '.join(failed)} failed. Fix the regression, or correct the list in {HERE}.")


if __name__ == "__main__":
    main()
