"""If processes are killed at random, no gradient is silently lost or counted twice."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.interpreters import python_path, ray_authentication

ROOT = Path(__file__).parents[3]


pytestmark = [pytest.mark.ray, pytest.mark.soak_only, pytest.mark.timeout(500)]
on_both_paths = pytest.mark.parametrize("path", [[], ["--through-ray"]], ids=["direct", "through Ray"])


@on_both_paths
def test_every_accepted_gradient_is_taken_exactly_once_despite_random_kills(path):
    run("chaos", path, num_kills=8)


@on_both_paths
def test_training_is_bitwise_identical_despite_random_kills(path):
    run("chaos_training", path, num_kills=12)


def run(program, path, num_kills):
    pytest.importorskip("ray")
    seed = int.from_bytes(os.urandom(4), "big")
    command = [sys.executable, "-m", f"tests.targets.ray.{program}", "--kills", str(num_kills), "--seed", str(seed)]
    # An earlier `ray.init` here enables authentication with a token that the child cannot find, so pass a new token.
    authentication = ray_authentication()
    environment = {**os.environ, **authentication, "PYTHONPATH": python_path(ROOT)}
    done = subprocess.run(command + path, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=450)
    assert done.returncode == 0, f"seed {seed}\n{done.stdout[-5000:]}\n{done.stderr[-5000:]}"
