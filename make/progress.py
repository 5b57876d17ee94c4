"""Run `pip install`, and print a line for each file that it compiles.

pip shows all of a build's output or none of it. This shows the progress and the warnings, and the rest if pip fails.
"""

import os
import re
import signal
import subprocess
import sys

STEP = re.compile(r"\s*\[(\d+)/(\d+)\] (?:Building|Linking) .*?([^ /]+?)(?:\.o)?$")
NOTICE = re.compile(r"WARNING: |ERROR: |\s*-- gradquorum: ")


def main(command: list[str]) -> int:
    """Run the command, and return its exit status."""
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # pip gets Ctrl-C too, so a traceback from here would be noise.
    environment = {**os.environ, "NINJA_STATUS": "[%f/%t] "}
    lines = []
    with subprocess.Popen(
        command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, errors="replace"
    ) as pip:
        for line in pip.stdout:
            lines.append(line)
            if step := STEP.match(line):
                done, total, file = step.groups()
                print(f"make: compiling [{done}/{total}] {file}", flush=True)
            elif NOTICE.match(line):
                print(line.strip(), file=sys.stderr)
    if pip.returncode:
        sys.stderr.writelines(lines)
    return pip.returncode


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
