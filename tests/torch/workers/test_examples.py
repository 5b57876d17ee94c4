"""The examples and the manual's snippets work as described, and the adapters are imported lazily."""

import itertools
import re
import signal
import textwrap
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import gradquorum as gq
from gradquorum.core.rounds.batch_set import BatchSet
from gradquorum.tables.checkpoint import read_manifest
from tests.examples import import_example
from tests.interpreters import TORCH, run_python
from tests.manual import block
from tests.resuming import steps_after_kill
from tests.support import TIMEOUT

ROOT = Path(__file__).parents[3]


def output_of(*arguments, preload=TORCH, status=0, **variables):
    return run_python("-W", "error", *arguments, preload=preload, variables=variables, status=status).stdout


KILLED_IN_THE_THIRD_SAVE = """
import os, runpy, signal, sys, torch

def save(state, path, real=torch.save):
    real(state, path)
    if state["scheduler"]["last_epoch"] == 3:
        os.truncate(path, 100)
        signal.raise_signal(signal.SIGKILL)

torch.save = save
del sys.argv[0]
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def test_table_on_the_host_learns_with_sparse_updates():
    pytest.importorskip("torch")
    output = output_of(ROOT / "examples" / "host_table.py", "--rows=20000", "--steps=60", OMP_NUM_THREADS="1")
    first, last = map(float, re.findall(r"loss (\S+)", output))
    assert last < first / 10 and "59 sparse updates" in output


def test_torch_sparsify_uses_sparse_updates_and_matches_pytorch():
    pytest.importorskip("torch")
    output = output_of(ROOT / "examples" / "torch_sparsify.py", 10, OMP_NUM_THREADS="1")
    assert output.count("9 sparse updates") == 2
    assert float(re.search(r"differ by at most (\S+)", output)[1]) < 1e-5


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.linux
def test_torch_recommender_learns(tmp_path):
    pytest.importorskip("torch")
    lines = output_of(ROOT / "examples" / "torch_recommender.py", tmp_path / "whole").splitlines()
    assert len(lines) == 6
    assert float(lines[-1].rpartition("validation ")[2]) < 0.2  # The loss is 2 before training.


@pytest.mark.soak_only
@pytest.mark.timeout(300)
@pytest.mark.linux
def test_torch_recommender_ends_with_bitwise_identical_results_after_a_kill(tmp_path):
    torch = pytest.importorskip("torch")
    example = ROOT / "examples" / "torch_recommender.py"
    whole = output_of(example, tmp_path / "whole").splitlines()
    output_of("-c", KILLED_IN_THE_THIRD_SAVE, example, tmp_path / "resumed", status=-signal.SIGKILL)
    assert output_of(example, tmp_path / "resumed").splitlines() == whole[2:]
    expected, got = (torch.load(tmp_path / name)["model"] for name in ("whole", "resumed"))
    torch.testing.assert_close(got, expected, rtol=0, atol=0)


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.linux
def test_documented_matrix_factorization_learns(tmp_path):
    pytest.importorskip("torch")
    code = block("backups-torch")
    code += "    guess = (model.user.weight @ model.item.weight.T).detach().numpy()\n"
    code += "    print(((guess - np.indices(guess.shape).sum(0) % 2) ** 2).mean())\n"
    program = tmp_path / "program.py"
    program.write_text("import numpy as np\n" + code)
    rounds, error = output_of(program).splitlines()
    assert rounds == "200 rounds"
    assert float(error) < 0.5  # The error starts above 5.


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.linux
def test_documented_save_and_resume_continues_from_the_saved_step(tmp_path):
    pytest.importorskip("torch")
    code, save, load = block("backups-torch"), block("backups-save"), block("backups-load")
    training = '            print(sync.run(200, timeout=60), "rounds")\n'
    start = "        with gq.SyncReplicas("
    assert code.count(training) == code.count(start) == 1
    show = "print(group.global_step, ((model.user.weight @ model.item.weight.T).std()).item())\n"
    code = code.replace(training, textwrap.indent(save.replace("2000", "int(sys.argv[1])") + show, 12 * " "))
    load = 'if os.path.exists("checkpoint"):\n' + textwrap.indent(load + show, 4 * " ")
    code = code.replace(start, textwrap.indent(load, 8 * " ") + start)
    program = tmp_path / "program.py"
    program.write_text(f"import os, sys\nos.chdir({str(tmp_path)!r})\n{code}")
    (last,) = output_of(program, "100").splitlines()
    first, end = output_of(program, "200").splitlines()
    assert first == last
    assert (last.split()[0], end.split()[0]) == ("100", "200")


def test_documented_thread_model_shares_weights_but_not_gradients():
    torch = pytest.importorskip("torch")
    code = block("backups-threads")
    names = {"Model": lambda: torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 1))}
    model = names["model"] = names["Model"]()
    exec(code, names)
    loss = names["own"](torch.ones(1, 2)).sum()
    with torch.no_grad():
        model[1].weight.fill_(3)  # The chief updates the weight before the worker's backward pass.
    loss.backward()
    assert names["own"][1].weight.tolist() == [[3, 3]]
    assert names["own"][1].weight.grad is not None
    assert model[1].weight.grad is None


def trained_in_float16(torch, code, has_replica):
    """Run a worker's code for three steps. Return the trained parameters, and the worker's scaler."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Embedding(5, 4, sparse=True), torch.nn.Linear(4, 1))
    if has_replica:
        group, update = gq.torch.make_parameters(model, gq.optim.SGD(0.1), num_workers=1, on_nonfinite="skip")
        own = gq.torch.make_replica(model, update)
    else:
        specs = gq.torch.module_specs(model)
        group = gq.AccumulatorGroup(specs, expected_workers=1, max_per_worker=1, on_nonfinite="skip")
        update, own = gq.torch.optim.SGD(model.named_parameters(), lr=0.1), model
    names = {"torch": torch, "gq": gq, "model": own, "data": [torch.tensor([1, 2, 2])]}
    names["loss_of"] = lambda model, ids: (model(ids).float() - 3).square().mean()

    def work(sync):
        with sync.worker(0) as names["worker"]:
            exec(code, names)

    with ThreadPoolExecutor(1) as threads, gq.SyncReplicas(group, 1, num_workers=1, update=update) as sync:
        call = threads.submit(work, sync)
        assert len(list(itertools.islice(sync.rounds(batches=100, timeout=TIMEOUT), 3))) == 3
        if has_replica:
            gq.torch.load_parameters(model, update)
    call.result()
    return model.state_dict(), names["scaler"]


@pytest.mark.parametrize("has_replica", [False, True], ids=["shared model", "replica"])
def test_documented_loss_scaling_drops_overflows_and_leaves_the_updates_unscaled(has_replica):
    torch = pytest.importorskip("torch")
    code = block("workers-loss-scale")
    unscaled = code.replace('GradScaler("cpu")', 'GradScaler("cpu", enabled=False)')
    expected, _ = trained_in_float16(torch, unscaled, has_replica)
    got, scaler = trained_in_float16(torch, code, has_replica)
    assert 1 < scaler.get_scale() < 2**16  # The first gradients have overflowed.
    torch.testing.assert_close(got, expected)


def test_documented_update_clips_gradients_and_steps_the_scheduler():
    torch = pytest.importorskip("torch")
    code = block("backups-update")
    params = torch.nn.ParameterDict({"bias": torch.ones(1), "emb": torch.ones(3, 1)})
    optimizer = gq.torch.optim.SGD(params.parameters(), lr=0.5)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
    names = {"gq": gq, "model": params, "optimizer": optimizer, "scheduler": scheduler}
    exec(code, names)
    group = gq.AccumulatorGroup({"emb": gq.SparseSpec("float32", (3, 1)), "bias": gq.DenseSpec("float32", (1,))})
    group.apply({"emb": ([1], [[4.0]]), "bias": [3.0]})  # The total norm is 5.
    names["update"](group.take(1))
    assert torch.cat([params["emb"].ravel(), params["bias"]]).tolist() == pytest.approx([1, 0.6, 1, 0.7])
    assert scheduler.get_last_lr() == [0.25]
    assert [one.grad for one in params.values()] == [None, None]


@pytest.fixture
def nouns(tmp_path):
    """Return a file in WordNet's format with a binary tree of nouns. Its 18,434 pairs make 19 batches."""
    pointers = ["000", *(f"001 @ {(i - 1) // 2:08} n 0000" for i in range(1, 2047))]
    (path := tmp_path / "data.noun").write_text(
        "".join(f"{i:08} 03 n 01 a 0 {p} | b\n" for i, p in enumerate(pointers))
    )
    return path


def test_torch_replicas_shuffles_all_pairs_anew_in_each_epoch():
    torch = pytest.importorskip("torch")
    pairs, batches_of = torch.arange(5000).view(-1, 2), import_example("torch_replicas").batches_of
    first, second, again = (torch.cat(batches_of(pairs, 0, epoch))[:, :2].tolist() for epoch in (0, 1, 0))
    assert first == again != second
    assert sorted(first) == sorted(second) == pairs.tolist()


@pytest.mark.one_case
@pytest.mark.timeout(300)
@pytest.mark.linux
@pytest.mark.parametrize("quorum", ["all", "auto"])
def test_torch_replicas_trains_every_pair_in_every_epoch_although_a_worker_is_killed(nouns, quorum):
    pytest.importorskip("torch")
    example = ROOT / "examples" / "torch_replicas.py"
    output = output_of(example, f"--data={nouns}", f"--quorum={quorum}", OMP_NUM_THREADS="1")
    assert re.findall(r"epoch (\d): 18,434 of 18,434 pairs", output) == ["0", "1", "2", "3"]
    assert "exit codes of the workers: [-9, 0, 0, 0]" in output
    assert float(re.search(r"loss (\S+)", output)[1]) < 0.35  # The loss is 0.69 before training.


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.linux
def test_torch_replicas_resumes_after_a_kill_and_learns(nouns, tmp_path):
    pytest.importorskip("torch")
    example = ROOT / "examples" / "torch_replicas.py"
    options = f"--data={nouns}", "--epochs=15", "--checkpoint=checkpoint"
    steps = steps_after_kill(example, tmp_path, 60, *options, preload=TORCH)
    assert steps == list(range(50, steps[-1] + 1))
    assert read_manifest(tmp_path / "checkpoint").batches == BatchSet(15 * 19)
    output = output_of(example, *options[:2], f"--checkpoint={tmp_path / 'checkpoint'}", OMP_NUM_THREADS="1")
    assert float(re.match(r"loss (\S+)", output)[1]) < 0.25  # No epoch is left to train.


@pytest.mark.timeout(300)
@pytest.mark.linux
def test_jax_word_vectors_learns_and_compiles_once_in_each_worker(tmp_path):
    pytest.importorskip("jax")
    code = (ROOT / "examples" / "jax_word_vectors.py").read_text(encoding="utf-8")
    trace = r'print(end="traced\n")'  # A single write keeps the lines of two workers apart.
    (tmp_path / "program.py").write_text(code.replace("    scores =", f"    {trace}\n    scores ="))
    *traces, output = output_of(tmp_path / "program.py", preload=()).splitlines(keepends=True)
    assert traces in (["traced\n"], ["traced\n"] * 2)
    found = re.fullmatch(r"100 steps; the nearest word is of the same topic for (\d+)% of the words\n", output)
    assert found
    assert int(found[1]) > 80  # Chance level is 20 %.


LOADED = "import sys; print(sorted({{'torch', 'jax', 'tensorflow'}} & {{name.split('.')[0] for name in sys.modules}}))"


@pytest.mark.parametrize("name", ["torch", "jax"])
def test_adapter_is_imported_on_first_access(name):
    pytest.importorskip(name)
    code = f"import gradquorum as gq; gq.{name}.apply_grad; {LOADED.format()}"
    assert output_of("-c", code, preload=()) == f"['{name}']\n"
