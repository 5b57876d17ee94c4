"""Run `pip install --verbose`, and report the build's progress at intervals.

pip shows all of a build's output or none of it. This shows the progress and the warnings, and the rest if pip fails.
"""

import os
import re
import signal
import subprocess
import sys
import time

INTERVAL_SECONDS = 10.0
"""A line for each file would not do, because one file can take most of a minute."""

STEP = re.compile(rb"^ *\[([1-9]\d*)/(\d+)\] ", re.MULTILINE)
NOTICE = re.compile(r"WARNING: |ERROR: | *-- gradquorum: ")


def describe(output: bytes) -> str:
    """Say how far the build with this output has come."""
    if steps := STEP.findall(output):
        done, total = map(int, steps[-1])
        return f"compiling the C++ core, {done} of {total} steps done"
    return "preparing the build"


def run(command: list[str]) -> int:
    """Run the command, and return its exit status."""
    started = time.monotonic()
    environment = {**os.environ, "NINJA_STATUS": "[%f/%t] "}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as pip:
        while True:
            try:
                output, _ = pip.communicate(timeout=INTERVAL_SECONDS)
                break
            except subprocess.TimeoutExpired as running:
                print(f"make: {describe(running.output or b'')} ({time.monotonic() - started:.0f} s)", flush=True)
    for line in output.decode(errors="replace").splitlines():
        if pip.returncode or NOTICE.match(line):
            print(line, file=sys.stderr)
    return pip.returncode


if __name__ == "__main__":
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # pip gets Ctrl-C too, so a traceback from here would be noise.
    sys.exit(run(sys.argv[1:]))
