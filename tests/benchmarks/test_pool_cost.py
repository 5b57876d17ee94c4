"""The benchmark of a pool's overhead counts the CPU time of each process once."""

import subprocess
import sys
from subprocess import PIPE

import pytest

from benchmarks.pool_cost import benchmark as bench_pool_cost
from benchmarks.pool_cost import processes
from benchmarks.step.benchmark import output_of


def test_cost_is_total_cpu_time_relative_to_one_thread():
    turn = {"alone": {"clock": 0.009, "cpu": 0.004}, "pool": {"clock": 0.009, "cpu": 0.01}}
    assert [figure.cell() for figure in bench_pool_cost.cost_figures({"towers": [turn]}, "Ray")] == ["2.50"]


def test_cpu_time_includes_child_processes():
    code = "import time; input()\nwhile time.process_time() < 0.2: pass\nprint(flush=True); input()"
    with subprocess.Popen([sys.executable, "-S", "-c", code], stdin=PIPE, stdout=PIPE, text=True) as child:
        before = processes.cpu_seconds(processes.family())
        print(file=child.stdin, flush=True)
        child.stdout.readline()
        spent = processes.spent_since(before)
        child.communicate("\n", timeout=30)
    assert spent >= 0.2 - before[child.pid]


@pytest.mark.frameworks
@pytest.mark.soak_only
def test_command_times_a_pool_and_a_single_process():
    (turn,) = output_of("benchmarks.pool_cost", "--json", "--turns=1", "--rows=3000", "towers")["towers"]
    assert min(turn[system][key] for system in ("alone", "pool") for key in ("clock", "cpu")) > 0
