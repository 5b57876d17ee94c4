"""Server handles work in a forked child, and the child's exit does not affect the parent (docs/targets.md)."""

import multiprocessing
import subprocess
import sys

import pytest

from tests.targets.server import forks
from tests.targets.server.running import exit_code


@pytest.mark.parametrize("way", [forks.WAYS[0], *[pytest.param(way, marks=pytest.mark.slow) for way in forks.WAYS[1:]]])
@pytest.mark.parametrize("program", forks.PROGRAMS, ids=lambda program: program.__name__)
def test_handles_work_after_a_fork(program, way, tmp_path_factory):
    folder = tmp_path_factory.mktemp("fork")
    process = multiprocessing.get_context("forkserver").Process(target=forks.run, args=(program, way, folder))
    process.start()  # The process is not a daemon, because daemons cannot have children.
    try:
        assert exit_code(process) == 0
    finally:
        process.kill()


@pytest.mark.slow
def test_forked_child_imports_no_gradquorum_module_to_attach():
    """A thread of the parent might have been importing the same module during the fork."""
    program = """if True:
        import os, sys, gradquorum as gq
        with gq.Server() as server:
            acc, before = server.accumulator("float32"), set(sys.modules)
            if os.fork() == 0:
                acc.apply_grad([0], [[1.0]])
                print([name for name in set(sys.modules) - before if name.startswith("gradquorum")], flush=True)
                os._exit(0)
            os.wait()
    """
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60)
    assert done.stdout == "[]\n", done.stderr
