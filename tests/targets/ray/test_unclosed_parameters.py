"""`Parameters` that are never closed are saved before Ray disconnects."""

import pytest

import gradquorum as gq
from tests.interpreters import run_python
from tests.support import TIMEOUT

pytestmark = [pytest.mark.ray, pytest.mark.slow]

PROGRAM = """
import gc, sys
import gradquorum as gq

def train(name):
    group = gq.AccumulatorGroup({"emb": gq.SparseSpec("float32", (4, 1))}, target=gq.ray.Target(start_timeout=200))
    params = gq.Parameters(group, gq.optim.SGD(1), checkpoint=f"{sys.argv[1]}/{name}", checkpoint_every=5)
    for _ in range(9):
        group.apply({"emb": ([0], [[1.0]])}, local_step=params.step)
        params.update(1)
    return params

with gq.ray.local_cluster(num_cpus=1):
    kept = train("kept")
    train("dropped")
    gc.collect()
kept.close()

cluster = gq.ray.local_cluster(num_cpus=1)
cluster.__enter__()
last = train("exit")
"""


@pytest.mark.long
def test_unclosed_parameters_are_saved_before_a_shutdown_and_at_exit(tmp_path):
    pytest.importorskip("ray")
    assert "could not be saved" not in run_python("-c", PROGRAM, tmp_path, timeout=8 * TIMEOUT).stderr
    for name in "kept", "dropped", "exit":
        tables = gq.load_tables(tmp_path / name)
        assert (name, tables.step, tables.export("emb")[0, 0]) == (name, 9, -9)
