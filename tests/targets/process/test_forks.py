"""A server's handle works in a forked child, whose end disturbs nothing (docs/targets.md)."""

import multiprocessing
import subprocess
import sys

import pytest

from tests.targets.process import forks
from tests.targets.process.running import exit_code


@pytest.mark.parametrize("way", [forks.WAYS[0], *[pytest.param(way, marks=pytest.mark.slow) for way in forks.WAYS[1:]]])
@pytest.mark.parametrize("program", forks.PROGRAMS, ids=lambda program: program.__name__)
def test_after_fork(program, way, tmp_path_factory):
    folder = tmp_path_factory.mktemp("fork")
    process = multiprocessing.get_context("forkserver").Process(target=forks.run, args=(program, way, folder))
    process.start()  # not as a daemon, which may have no children
    try:
        assert exit_code(process) == 0
    finally:
        process.kill()


@pytest.mark.slow
def test_a_child_imports_nothing_to_attach_because_a_thread_of_its_parent_might_have_been_at_it():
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
