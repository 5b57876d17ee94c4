"""The training examples run and reduce their error."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

import gradquorum as gq
from tests.interpreters import run_python
from tests.manual import block
from tests.resuming import steps_after_kill
from tests.support import STRICT_PYTHON, TIMEOUT

pytestmark = pytest.mark.slow

EXAMPLE = Path(__file__).parents[2] / "examples" / "matrix_factorisation.py"


def test_accumulator_example_learns_and_drops_late_gradients():
    command = [*STRICT_PYTHON, EXAMPLE.with_name("accumulator.py")]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stderr) == (0, "")
    accuracy, baseline = map(float, re.findall(r"([\d.]+)%", done.stdout))
    assert accuracy > 2.5 * baseline
    assert int(re.search(r"stale gradients by worker: \[.*, (\d+)\]", done.stdout)[1]) > 0


@pytest.mark.linux
def test_matrix_factorization_learns_identically_with_one_and_four_workers():
    one, four = (
        subprocess.run([*STRICT_PYTHON, EXAMPLE, *arguments], capture_output=True, text=True, timeout=100)
        for arguments in (["1"], [])
    )
    assert (four.returncode, four.stderr) == (0, "")
    assert one.stdout == four.stdout
    errors = [float(error) for error in re.findall(r"^epoch \d: error (\S+)$", four.stdout, re.MULTILINE)]
    assert len(errors) == 5
    assert errors[-1] < 0.2 < errors[0]  # The noise in the data is 0.1.


@pytest.mark.linux
def test_backup_workers_example_learns(tmp_path):
    code = block("backups")
    check = """
    guess = table @ params.export("item").T
    assert np.square(guess - np.indices(guess.shape).sum(0) % 2).mean() < 0.01  # it begins at 0.5
"""
    (tmp_path / "program.py").write_text(code + check)
    done = subprocess.run([*STRICT_PYTHON, "program.py"], cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert (done.returncode, done.stdout, done.stderr) == (0, "200 rounds\n", "")


@pytest.mark.linux
def test_epochs_example_trains_each_batch_once_in_each_epoch_and_resumes(tmp_path):
    (tmp_path / "short.py").write_text(block("epochs").replace("range(5)", "range(2)"))
    (tmp_path / "whole.py").write_text(block("epochs"))
    outputs = [run_python(program, cwd=tmp_path).stdout for program in ("short.py", "whole.py", "whole.py")]
    assert outputs == ["2.0 2.0\n", "5.0 5.0\n", "5.0 5.0\n"]


def test_documented_worker_trains_its_fixed_shard_in_each_epoch(make, run_thread):
    group = make.group({"uses": gq.SparseSpec("float32", (5, 1))}, expected_workers=2, max_per_worker=1)
    params = gq.Parameters(group, gq.optim.SGD(1.0))
    with params, gq.SyncReplicas(group, "all", num_workers=2, update=params) as sync:
        for epoch in range(2):
            names = {"sync": sync, "epoch": epoch, "gradient_of": lambda row: {"uses": ([row], [[-1.0]])}}
            for index, shard in enumerate([[0, 1, 2], [3, 4]]):
                run_thread(exec, block("fixed-shards"), names | {"index": index, "shard": shard})
            sync.run(timeout=TIMEOUT)
        assert params.export("uses").ravel().tolist() == [2] * 5


@pytest.mark.long
@pytest.mark.linux
def test_recipe_of_0_14_trains_each_batch_once_in_each_epoch_although_workers_crash(tmp_path):
    recipe = (Path(__file__).parents[1] / "released" / "epochs_recipe.py").read_text()
    crash = "if worker.position == 7:\n                print(end='crash ', flush=True)"
    (tmp_path / "program.py").write_text(recipe.replace("if random.random() < 0.02:", crash))
    outputs = [run_python("program.py", cwd=tmp_path).stdout for _ in range(2)]
    assert (outputs[0].count("crash") >= 3, outputs[0].endswith(" 2.0 2.0\n"), outputs[1]) == (True, True, "2.0 2.0\n")


def test_documented_schedule_ends_with_the_last_batch(make):
    names = {"gq": gq, "total_batches": 4}
    exec(block("epochs-schedule"), names)
    group = make.group({"bias": gq.DenseSpec("float64", (1,))})
    with gq.Parameters(group, names["optimizer"]) as names["params"]:
        for workers in [0, 1], [0], [1], [0]:
            for name in workers:
                group.apply({"bias": [-1.0]}, None, worker=name)
            names["params"].update(len(workers), timeout=TIMEOUT)
        assert names["params"].export("bias").item() == pytest.approx(0.1 * (1 + 0.5 + 0.25 + 0))


@pytest.mark.linux
def test_documented_fine_tuning_starts_from_the_weights_alone_and_resumes(make, tmp_path, monkeypatch):
    def train(params):
        params._group.apply({name: ([1], [[-1.0]]) for name in members}, None, worker=0)
        params.update(1, timeout=TIMEOUT)

    monkeypatch.chdir(tmp_path)
    members = {"user": gq.SparseSpec("float32", (2, 1)), "item": gq.SparseSpec("float32", (None, 1), keyed=True)}
    members["word"] = gq.SparseSpec("float32", (2, 1))
    with gq.Parameters(gq.AccumulatorGroup(members), gq.optim.Adagrad(1.0), checkpoint="pretrained") as params:
        train(params)
    members["word"] = gq.SparseSpec("float32", (3, 1))
    for step in range(2):
        names = {"gq": gq, "group": make.group(members), "optimizer": gq.optim.Adagrad(1.0)}
        exec(block("fine-tuning"), names)
        with names["params"] as params:
            rows = params.lookup({name: [1] for name in members})
            assert (params.step, params.positions[0]) == (step, step)
            assert [rows[name].item() for name in members] == [1 + step] * 3  # Adagrad's first step is 1.
            assert params.export("word")[2] == 0
            train(params)


@pytest.mark.parametrize("num_rows", [10, pytest.param(None, marks=pytest.mark.linux)], ids=["fixed-size", "keyed"])
def test_documented_serving_reads_a_checkpoint(tmp_path, monkeypatch, num_rows):
    monkeypatch.chdir(tmp_path)
    group = gq.AccumulatorGroup({"user": gq.SparseSpec("float32", (num_rows, 1), keyed=num_rows is None)})
    init = None if num_rows else gq.init.Uniform(1, 2)
    with gq.Parameters(group, gq.optim.Adagrad(), init=init, checkpoint="run") as params:
        params.assign("user", [7], [[0.5]])
    exec(block("serving"), names := {"gq": gq})
    assert names["rows"].tolist() == [[0.5], [0.0]]


TERMINATED = """
import os, signal, sys, threading
import gradquorum as gq

def work():
    with sync.worker(0) as worker:
        for step in worker:
            if step == 5:
                os.kill(os.getpid(), signal.SIGTERM)
            worker.apply({"bias": [1.0]}, wait=True)

group = gq.AccumulatorGroup({"bias": gq.DenseSpec("float32", (1,))}, expected_workers=1, max_per_worker=1)
params = gq.Parameters(group, gq.optim.SGD(1.0), checkpoint="run")
with gq.SyncReplicas(group, 1, num_workers=1, update=params) as sync:
    threading.Thread(target=work).start()
    sync.run(timeout=60)
"""


@pytest.mark.posix
def test_documented_handler_saves_when_the_chief_gets_sigterm(tmp_path):
    assert block("sigterm").strip() in gq.Parameters.__doc__
    program = TERMINATED.replace("\ngroup =", f"\n{block('sigterm')}\ngroup =")
    assert subprocess.run([sys.executable, "-c", program], cwd=tmp_path, timeout=100).returncode == 143
    tables = gq.load_tables(tmp_path / "run")
    assert tables.step >= 5 and tables.export("bias") == -tables.step


@pytest.mark.long
@pytest.mark.linux
def test_backup_workers_example_resumes_after_a_kill(tmp_path):
    (tmp_path / "program.py").write_text(block("backups"))
    assert steps_after_kill("program.py", tmp_path, 120) == list(range(100, 200))
