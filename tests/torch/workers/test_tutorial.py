"""The tutorial's programs learn WordNet in every mode, and docs/tutorial.md shows their real code and output."""

import contextlib
import io
import re
import runpy
import shutil
import sys
import textwrap
from pathlib import Path

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.launcher.notes import HUGE_PAGES_SUFFIX
from gradquorum.targets.ray.local_cluster import confined
from tests.examples import import_example
from tests.interpreters import TORCH, run_python
from tests.manual import sides_of

torch = pytest.importorskip("torch")
pytest.importorskip("tqdm")
wordnet = import_example("wordnet")
hashing = pytest.importorskip("benchmarks.hashing.__main__")
exporting = pytest.importorskip("tests.torch.exporting")
pytestmark = [
    pytest.mark.skipif(not wordnet.WORDNET.exists(), reason="needs the package wordnet-base"),
    pytest.mark.usefixtures("preloaded_torch"),
]

EXAMPLE = Path(wordnet.__file__)
PLAIN_EXAMPLE = EXAMPLE.with_name("plain_wordnet.py")
PAGE = (EXAMPLE.parents[1] / "docs" / "tutorial.md").read_text(encoding="utf-8")
SHOWN = dict(re.findall(r"^\$ python examples/wordnet.py ?(.*?)\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL))
"""The output that the tutorial shows, keyed by the command's arguments."""
FIGURE = re.compile(r"-?\b\d\.\d+")


def figures_of(text):
    return [float(figure) for figure in FIGURE.findall(text)]


def assert_shown(arguments, output, tolerance=0.0015):
    """Compare the output with the tutorial's. The last digit may differ on another kind of processor."""
    assert FIGURE.sub("#", output) == FIGURE.sub("#", SHOWN[arguments])
    assert figures_of(output) == pytest.approx(figures_of(SHOWN[arguments]), abs=tolerance)


def assert_same_model(*checkpoints):
    torch.testing.assert_close(*(torch.load(path)["model"] for path in checkpoints), rtol=0, atol=0)


def run(folder, arguments, program=EXAMPLE):
    return run_python(program, *arguments.split(), preload=TORCH, cwd=folder, timeout=800).stdout


@pytest.fixture(scope="session")  # The test on Ray runs long after the others.
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tutorial")
    (folder / "build").mkdir()
    return folder


@pytest.fixture(scope="session")
def begin():
    """Return a function that creates a model and returns the data as `main` does. The data is read only once."""
    torch.manual_seed(0)
    data, state = wordnet.split(wordnet.read_kinds(wordnet.WORDNET)), torch.get_rng_state()

    def begin():
        torch.set_rng_state(state)
        return wordnet.Model(), data

    return begin


@pytest.fixture(scope="session")
def trained(begin, folder):
    """Train with one worker into build/first.pt, and return the output."""
    with contextlib.redirect_stdout(io.StringIO()) as output:
        wordnet.train(*begin(), folder / "build/first.pt", num_workers=1)
    return output.getvalue()


def test_tutorial_code_matches_the_example_programs():
    loop, *blocks = re.findall(r"^```python\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
    assert textwrap.indent(loop, "    ") in PLAIN_EXAMPLE.read_text(encoding="utf-8")
    assert len(blocks) >= 7
    assert [block for block in blocks if f"\n\n{block}\n\n" not in EXAMPLE.read_text(encoding="utf-8")] == []


def assert_plain_shown(start, output):
    """Compare the output with the tutorial's, which omits the time. The percentage may vary with the processor."""
    shown = re.search(rf"^\$ {start} examples/plain_wordnet.py\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)[1]
    share = re.compile(r"[\d.]+(?=%)")
    assert share.sub("#", re.sub(r"in [\d.]+ s;", "in ... s;", output)) == share.sub("#", shown)
    assert float(share.search(output)[0]) == pytest.approx(float(share.search(shown)[0]), abs=0.025)


@pytest.mark.long
@pytest.mark.parametrize(
    ("start", "options"),
    [("gradquorum run", ["-m", "gradquorum", "run"]), pytest.param("python", [], marks=pytest.mark.soak)],
)
def test_plain_program_prints_the_documented_output(start, options):
    done = run_python(*options, PLAIN_EXAMPLE, timeout=500)
    # The note about huge pages depends on the system.
    assert_plain_shown(start, done.stdout + done.stderr.replace(HUGE_PAGES_SUFFIX, ""))


@pytest.mark.long
def test_documented_edits_give_sparse_updates_and_the_same_result(monkeypatch, capsys):
    code = PLAIN_EXAMPLE.read_text(encoding="utf-8")
    imports, in_main = re.findall(r"^```diff\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
    for diff, indent in (imports, ""), (in_main, "    "):
        before, after = (textwrap.indent(side, indent) for side in sides_of(diff))
        assert code.count(before) == 1
        code = code.replace(before, after)
    monkeypatch.setattr(sys, "argv", ["plain_wordnet.py"])
    gq.torch.explain(clear=True)
    exec(code, {"__name__": "__main__", "__doc__": None})
    assert_plain_shown("python", capsys.readouterr().out)
    assert [table.num_quick_steps >= 799 for table in gq.torch.explain(clear=True).tables] == [True, True]


@pytest.mark.linux
def test_training_held_out_and_negative_pairs_are_disjoint(begin):
    training, held_out, false = (set(map(tuple, pairs.tolist())) for pairs in begin()[1])
    assert len(held_out) == 37_000 and f"{len(training) + len(held_out):,} such facts" in PAGE
    assert not held_out & training and not false & (training | held_out)
    assert tuple(wordnet.ids_of(["dog.02084071", "animal.00015388"]).tolist()) in held_out


def test_auc_counts_a_tie_as_one_half():
    held_out, false = torch.tensor([[3, 0], [2, 0]]), torch.tensor([[4, 0], [2, 0], [1, 0], [0, 0]])
    assert wordnet.auc(lambda nouns, kinds: nouns + kinds, wordnet.Data(None, held_out, false)) == (3 + 2.5) / 8


@pytest.mark.long
@pytest.mark.linux
def test_plain_loop_reaches_the_documented_auc(begin, capsys):
    wordnet.train_plainly(*begin())
    assert_shown("", capsys.readouterr().out)


@pytest.mark.linux
def test_training_reaches_the_documented_auc(trained):
    assert figures_of(trained)[-1] >= 0.91
    assert_shown("build/first.pt", trained)


@pytest.mark.linux
@pytest.mark.soak_only  # In CI, the interrupted run has two workers, and must give the same model too.
@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "arguments",
    ["build/workers.pt --workers 2", pytest.param("build/ray.pt --workers 2 --ray local", marks=pytest.mark.ray)],
)
def test_run_with_workers_prints_the_documented_output_and_gives_the_same_model(arguments, trained, folder):
    assert_shown(arguments, run(folder, arguments))
    assert_same_model(folder / arguments.split()[0], folder / "build/first.pt")


@pytest.mark.long
@pytest.mark.linux
def test_run_interrupted_while_saving_resumes_to_the_same_model(begin, trained, folder, monkeypatch):
    def save_a_part_of_the_third(state, path, save=torch.save):
        save(state, path)
        if state["scheduler"]["last_epoch"] == 3:
            path.write_bytes(path.read_bytes()[:100])
            raise KeyboardInterrupt

    monkeypatch.setattr(torch, "save", save_a_part_of_the_third)
    with pytest.raises(KeyboardInterrupt):
        wordnet.train(*begin(), folder / "build/stopped.pt", num_workers=2)
    assert_shown("build/stopped.pt", run(folder, "build/stopped.pt --workers 2"))
    assert_same_model(folder / "build/stopped.pt", folder / "build/first.pt")


@pytest.mark.linux
def test_another_process_answers_queries_from_the_checkpoint(trained, folder):
    (arguments,) = (arguments for arguments in SHOWN if "--ask" in arguments)
    assert_shown(arguments, run(folder, arguments), tolerance=0.15)


@pytest.mark.long
@pytest.mark.linux
@exporting.QUIET
def test_frozen_model_has_the_same_auc_in_onnx_runtime_without_gradquorum(begin, trained, folder):
    model, data = begin()
    model.eval().load_state_dict(torch.load(folder / "build/first.pt")["model"])
    exporting.onnx(gq.torch.freeze(model), (torch.arange(2), torch.arange(2)), folder / "model.onnx")
    np.savez(folder / "pairs.npz", data.held_out.T.numpy(), data.false.T.numpy())
    code = """
        import numpy as np, onnxruntime
        session = onnxruntime.InferenceSession("model.onnx", providers=["CPUExecutionProvider"])
        true, false = (session.run(None, {"x0": x0, "x1": x1})[0] for x0, x1 in np.load("pairs.npz").values())
        false.sort()
        print((false.searchsorted(true) + false.searchsorted(true, "right")).mean() / 2 / len(false))
    """
    assert float(exporting.run_without_gradquorum(code, folder)) == pytest.approx(wordnet.auc(model, data), abs=1e-6)


@pytest.mark.long
@pytest.mark.linux
@pytest.mark.ray
def test_training_resumed_on_ray_matches_one_machine(ray_cluster, begin, trained, folder):
    """Train only a short fourth epoch, because a full training run takes minutes on Ray."""
    code = EXAMPLE.read_text(encoding="utf-8").replace("range(scheduler.last_epoch + 1, EPOCHS + 1)", "[4]")
    shutil.copy(EXAMPLE.with_name("wordnet_data.py"), folder)
    (short := folder / "short.py").write_text(code.replace(".split(BATCH_SIZE)", ".split(BATCH_SIZE)[:20]"))
    for name in "here.pt", "ray.pt":
        shutil.copy(folder / "build/first.pt", folder / name)
    runpy.run_path(str(short))["train"](*begin(), folder / "here.pt")
    with confined():
        output = run(folder, f"ray.pt --workers 2 --ray {ray_cluster.get_runtime_context().gcs_address}", short)
    assert "epoch 4" in output
    assert_same_model(folder / "ray.pt", folder / "here.pt")


@pytest.mark.linux
@pytest.mark.parametrize("trains", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_hashed_tables_have_the_documented_sizes_collisions_and_auc(begin, trains):
    _, data = begin()
    columns = [ids.unique() for ids in data.training.T]
    assert [len(ids) for ids in columns] == [82_113, 16_873]
    sizes = [hashing.HashedEmbedding(len(ids)).num_embeddings for ids in columns]
    assert sizes == [110_980, 22_804]
    for ids, size in zip(columns, sizes, strict=True):
        num_alone = int(((ids % size).bincount() == 1).sum())
        assert num_alone / len(ids) == pytest.approx(0.5, abs=0.05)
    if trains:
        assert 0.918 < hashing.trained_auc(data, hashed=True) < 0.929 < figures_of(SHOWN["build/first.pt"])[-1]


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        ("build/none.pt --ask dog animal", "train first"),
        ("build/none.pt --ask dog", "at least one kind"),
        ("--workers 2", "need a checkpoint"),
    ],
)
def test_program_error_says_what_is_missing(arguments, advice, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", ["wordnet.py", *arguments.split()])
    with pytest.raises(SystemExit):
        wordnet.main()
    assert advice in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("name", ["", "none", "index.noun", "data.verb"])
@pytest.mark.parametrize("program", ["wordnet", "plain_wordnet", "ddp_wordnet", "sharded_wordnet"])
def test_programs_say_which_of_wordnets_files_they_need(program, name, monkeypatch):
    monkeypatch.setattr(sys, "argv", [program, "--data", str(wordnet.WORDNET.parent / name)])
    with pytest.raises(SystemExit, match=r"expected WordNet's file data\.noun"):
        runpy.run_path(str(EXAMPLE.with_stem(program)), run_name="__main__")
