"""Programs end with status 0, and print only what they intend.

PyTorch imports `dill` if it is installed. That keeps modules alive at exit, so Python sets their globals to None before
the last finalizers run. The programs therefore keep their objects at module level, and start in a new interpreter.
"""

import re
import shutil

import pytest

from examples.wordnet_data import WORDNET
from tests.interpreters import ROOT, python_path, run_python
from tests.manual import block, blocks_of, sides_of

pytest.importorskip("torch")
pytest.importorskip("dill")

START = """
import torch
from torch import nn
import gradquorum as gq

torch.set_num_threads(1)
ids = torch.tensor([[1, 2], [3, 4]])
"""
TRAIN = """
for _ in range(5):
    optimizer.zero_grad()
    loss = model(ids).sum()
    loss.backward()
    optimizer.step()
"""
KEEP = "kept = model.state_dict(), [dict(one) for one in optimizer.state.values()]"
JOIN = "torch.distributed.init_process_group('gloo', store=torch.distributed.HashStore(), rank=0, world_size=1)"
POOL = """
optimizer = gq.torch.optim.{}(model.parameters())
with gq.torch.WorkerPool(model, 1, batches_per_step=1, optimizer=optimizer, {}) as pool:
    steps = pool.backward(lambda model, batch: model(batch).sum(), [ids] * 5)
    for step in steps:
        optimizer.step()
"""
TABLE = "model = nn.Embedding(100_000, 4)"
ADAM, ADAGRAD = (f"optimizer = gq.torch.optim.{name}(model.parameters())" for name in ("Adam", "Adagrad"))
RAY_STARTING = re.compile(r"(?m)^.* (authentication_token_\w+\.(py|cc):\d+|-- Started a local Ray instance).*\n")
LINUX = pytest.mark.linux

PROGRAMS = [
    pytest.param([TABLE, sides_of(block("optimizers-import"))[1], TRAIN], id="sparsified, as in the manual"),
    pytest.param(
        ["model = gq.torch.sparsify(gq.torch.StackedEmbedding([9, 99_999], 4))", ADAM, TRAIN, KEEP, TRAIN], id="stacked"
    ),
    pytest.param(["model = gq.torch.KeyedEmbedding(4)", ADAGRAD, TRAIN, KEEP], id="keyed", marks=LINUX),
    pytest.param(
        [
            JOIN,
            "replicated = model = gq.torch.DistributedDataParallel(nn.Embedding(100_000, 4))",
            *(ADAM, TRAIN, "first = optimizer"),
            "model = gq.torch.DistributedDataParallel(nn.Embedding(100_000, 4), shard_tables=True)",
            *(ADAM, TRAIN, "torch.distributed.destroy_process_group()"),
        ],
        id="replicated and sharded",
        marks=LINUX,
    ),
    pytest.param(
        [
            TABLE,
            "group, params = gq.torch.make_parameters(model, gq.optim.Adagrad(0.1))",
            "replica = gq.torch.make_replica(model, params)",
            "replica(ids).sum().backward()",
            "gq.torch.apply_grad(group, replica)",
            "params.update(1)",
        ],
        id="in Parameters",
    ),
    pytest.param(
        [TABLE, "gq.torch.sparsify(model)", POOL.format("Adam", "")],
        id="in a pool",
        marks=[LINUX, pytest.mark.representative],
    ),
    pytest.param(
        [
            "model = nn.Embedding(100, 4, sparse=True)",
            "with gq.ray.local_cluster(num_cpus=1):" + POOL.format("Adagrad", "target='ray'").replace("\n", "\n    "),
        ],
        id="on Ray",
        marks=[LINUX, pytest.mark.ray],
    ),
]


@pytest.fixture(params=["with dill", pytest.param("without dill", marks=pytest.mark.soak)])
def run(request, tmp_path):
    """Return a function that runs Python, and returns its output."""
    if request.param == "without dill":
        (tmp_path / "sitecustomize.py").write_text("import sys; sys.modules['dill'] = None")
    variables = {"PYTHONPATH": python_path(tmp_path), "GLOO_SOCKET_IFNAME": "lo", "TF_CPP_MIN_LOG_LEVEL": 3}

    def run(*arguments):
        done = run_python(*arguments, variables=variables, cwd=tmp_path)
        return done.stdout + RAY_STARTING.sub("", done.stderr)

    return run


@pytest.mark.one_case
@pytest.mark.parametrize("lines", PROGRAMS)
def test_training_prints_nothing(run, tmp_path, lines):
    (tmp_path / "train.py").write_text("\n".join([START, *lines]))
    assert run("train.py") == ""


def test_accumulator_of_the_readme_prints_only_its_result(run, tmp_path):
    [program] = [one for one in blocks_of(ROOT / "README.md") if one.output]
    (tmp_path / "mean.py").write_text(program.code)
    assert run("mean.py") == program.output


@pytest.mark.skipif(not WORDNET.exists(), reason="needs the package wordnet-base")
@pytest.mark.one_case  # CI keeps this case without dill.
@pytest.mark.parametrize("run", ["with dill", "without dill"], indirect=True)
def test_command_of_the_readme_prints_only_the_result_and_the_report(run):
    result, *report = run("-m", "gradquorum", "run", ROOT / "examples/plain_wordnet.py", "--steps=20").splitlines()
    assert result.startswith("trained in")
    assert report and all(line.startswith(("gradquorum", " ")) for line in report), report


@pytest.mark.linux
@pytest.mark.skipif(not WORDNET.exists(), reason="needs the package wordnet-base")
@pytest.mark.soak_only  # CI runs the shorter program "in a pool".
def test_tutorial_prints_only_its_epochs(run, tmp_path):
    program = (ROOT / "examples/wordnet.py").read_text(encoding="utf-8")
    shutil.copy(ROOT / "examples/wordnet_data.py", tmp_path)
    (tmp_path / "wordnet.py").write_text(program.replace("EPOCHS, HELD_OUT = 16, 3,", "EPOCHS, HELD_OUT = 16, 1,"))
    assert re.fullmatch(r"epoch 1: held-out AUC [\d.]+\n", run("wordnet.py", "model.pt", "--workers=1"))
