"""Run a documented program twice. The first run is killed, and the second must resume from the checkpoint."""

import re
import signal

from tests.interpreters import run_python

_DRIVER = """
import os, runpy, signal, sys
import gradquorum as gq

def update(self, *arguments, real=gq.Parameters.update, **options):
    if self.step == int(os.environ["KILL_AT"]):
        os.killpg(0, signal.SIGKILL)
    record = real(self, *arguments, **options)
    print("made step", record.step, flush=True)
    return record

gq.Parameters.update = update
if os.environ["CLUSTER"]:
    os.environ["RAY_ADDRESS"] = os.environ["CLUSTER"]
del sys.argv[0]
sys.path.insert(0, os.path.dirname(os.path.abspath(sys.argv[0])))  # as for a script
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def steps_after_kill(program, folder, kill_at, *arguments, cluster="", preload=()):
    """Return the steps that the resumed run performs."""
    for kill, code in (kill_at, -signal.SIGKILL), (-1, 0):
        variables = {"KILL_AT": kill, "CLUSTER": cluster, "OMP_NUM_THREADS": 1}
        done = run_python(
            "-c", _DRIVER, program, *arguments, preload=preload, variables=variables, cwd=folder, status=code
        )
    return [int(step) for step in re.findall(r"^made step (\d+)", done.stdout, re.MULTILINE)]
