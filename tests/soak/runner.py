"""Run the parts of `make soak` that have not passed yet, and print a table of all parts.

A part is a target of the Makefile, such as `soak-estimator`, or a share of its tests, such as `soak-ray:1/2`.
"""

import argparse
import json
import signal
import subprocess
import sys
import time
from pathlib import Path

FOLDER = Path("build/soak")
MAX_MINUTES = 45
NOT_RUN = {"commit": "-", "minutes": 0, "result": "not run"}


def current_commit():
    command = ["git", "describe", "--always", "--dirty", "--abbrev=8", "--exclude=*"]
    return subprocess.check_output(command, text=True).strip()


def log_of(part):
    return FOLDER / f"{part.replace(':', '-').replace('/', '-of-')}.log"


def result_file(part):
    """Each part has its own file, so that runs side by side keep each other's results."""
    return log_of(part).with_suffix(".json")


def load(part):
    return json.loads(result_file(part).read_text()) if result_file(part).exists() else NOT_RUN


def save(part, entry):
    draft = result_file(part).with_suffix(".tmp")
    draft.write_text(json.dumps(entry, indent=2))
    draft.replace(result_file(part))


def make(part):
    """Return whether a part passes."""
    target, _, share = part.partition(":")
    # The caller's PYTEST_ARGS is overridden, so that a selection of tests never counts as the whole part.
    command = ["make", "--no-print-directory", target, f"SHARE={share}", "PYTEST_ARGS=--durations=15"]
    with log_of(part).open("w") as log:
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        return process.wait() == 0
    finally:
        process.terminate()
        process.wait()


def run(part):
    print(f"{time.strftime('%H:%M')} {part}: running, see {log_of(part)}", flush=True)
    entry = {"commit": current_commit(), "minutes": 0, "result": "interrupted"}
    save(part, entry)  # This entry remains if the process is killed.
    started = time.monotonic()
    try:
        entry["result"] = "passed" if make(part) else "failed"
    finally:
        entry["minutes"] = (time.monotonic() - started) / 60
        save(part, entry)
    print(f"{time.strftime('%H:%M')} {part}: {entry['result']}", flush=True)


def print_table(results):
    print(f"\n{'part':24} {'commit':14} {'minutes':>7}  result")
    for part, entry in results.items():
        line = f"{part:24} {entry['commit']:14} {entry['minutes']:7.1f}  {entry['result']}"
        if entry["result"] == "failed":
            line += f", see {log_of(part)}"
        if entry["minutes"] > MAX_MINUTES:
            line += f" (over {MAX_MINUTES} minutes: split it)"
        print(line)
    print(f"{'total':39} {sum(entry['minutes'] for entry in results.values()):7.1f}")
    commits = [entry["commit"] for entry in results.values() if entry["result"] == "passed"]
    print(f"\n{len(commits)} of {len(results)} parts have passed, {commits.count(current_commit())} on this commit.")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("parts", nargs="+")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--only", nargs="+", metavar="PART", help="run these parts or targets, even if they have passed")
    mode.add_argument("--fresh", action="store_true", help="forget all results first")
    mode.add_argument("--status", action="store_true", help="only print the table")
    options = parser.parse_args()

    FOLDER.mkdir(parents=True, exist_ok=True)
    parts = options.parts
    if options.fresh:
        for part in parts:
            result_file(part).unlink(missing_ok=True)
    chosen = [part for part in parts if load(part)["result"] != "passed"]
    if options.only:
        names = {part: {part, part.partition(":")[0]} for part in parts}
        if unknown := set(options.only).difference(*names.values()):
            parser.error(f"no part is named {', '.join(sorted(unknown))}; the parts are {' '.join(parts)}")
        chosen = [part for part in parts if names[part].intersection(options.only)]

    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        if not options.status:
            for part in chosen:
                run(part)
    except KeyboardInterrupt:
        sys.exit("The soak was interrupted. `make soak` resumes it.")
    finally:
        print_table({part: load(part) for part in parts})
    sys.exit(any(load(part)["result"] != "passed" for part in chosen))


if __name__ == "__main__":
    main()
