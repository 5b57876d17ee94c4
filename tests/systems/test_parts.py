"""The portable parts run on every system, and the others raise `UnsupportedSystemError`."""

import importlib
import os
import pickle
import pkgutil
import subprocess
import sys

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.cli import main
from gradquorum.core.system import support
from tests.support import STRICT_PYTHON, TIMEOUT
from tests.systems import pretending

ADAPTERS = "gradquorum.torch", "gradquorum.jax", "gradquorum.tensorflow", "gradquorum.keras"
FOLDER = "förlag 学习"


def modules_below(package):
    """Yield the names of a package's modules, except for the adapters and `__main__`."""
    for module in pkgutil.iter_modules(importlib.import_module(package).__path__, f"{package}."):
        if module.name not in ADAPTERS and not module.name.endswith("__main__"):
            yield module.name
            if module.ispkg:
                yield from modules_below(module.name)


@pytest.fixture(params=["darwin", "win32"] if support.is_linux() else [support.sys.platform])
def other_system(request, monkeypatch, tmp_path):
    """Yield this system's name, or on Linux simulate each other system. The working directory must stay empty."""
    monkeypatch.setattr(support, "sys", pretending.named(request.param))
    monkeypatch.chdir(tmp_path)
    yield request.param
    assert not os.listdir()


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize("package", ["gradquorum", pytest.param("gradquorum.torch", marks=pytest.mark.frameworks)])
def test_every_module_and_public_name_imports_without_unix_apis(package):
    need_libraries = "gradquorum.targets.ray.", "gradquorum.core.gpu."
    names = [name for name in modules_below(package) if not name.startswith(need_libraries)]
    code = (
        "import importlib, tests.systems.pretending as pretending\n"
        "import asyncio, click, prometheus_client, rich.console\n"
        f"import {'torch._dynamo' if package in ADAPTERS else 'numpy'}\n"
        "pretending.remove_unix()\n"
        f"for name in {names}: importlib.import_module(name)\n"
        f"from {package} import *\n"
    )
    done = subprocess.run([*STRICT_PYTHON, "-c", code], capture_output=True, text=True, timeout=5 * TIMEOUT)
    assert len(names) > 50
    assert (done.returncode, done.stderr) == (0, "")


def keyed_group():
    return gq.AccumulatorGroup({"users": gq.SparseSpec("float32", (None, 2), keyed=True)})


REFUSED = {
    "Server": lambda: gq.Server("run/socket", checkpoint="saved"),
    "target": lambda: gq.SparseConditionalAccumulator("float32", target="run/socket"),
    "attach": lambda: gq.attach("name", "run/socket"),
    "connect": lambda: gq.connect("run/socket"),
    "metrics": lambda: gq.metrics.ServerCollector("run/socket"),
    "shared_table": lambda: gq.shared_table((5, 2), "float32"),
    "keyed": lambda: gq.Parameters(keyed_group(), gq.optim.SGD(0.1), checkpoint="saved"),
}


def check_refused(system, call):
    linux = "WSL" if system == "win32" else "a Linux container"
    words = f"need Linux, and this is {system}; .+, or run under {linux}$"
    with pytest.raises(gq.UnsupportedSystemError, match=words) as info:
        call()
    assert info.value.__context__ is None
    assert str(pickle.loads(pickle.dumps(info.value))) == str(info.value)


@pytest.mark.parametrize("part", REFUSED)
def test_linux_only_feature_raises_and_changes_nothing(part, other_system):
    check_refused(other_system, REFUSED[part])
    assert gq.SparseConditionalAccumulator("float32").num_accumulated() == 0  # The default target is unchanged.


def test_ray_is_rejected_on_windows_before_it_is_imported(other_system, monkeypatch):
    monkeypatch.setitem(sys.modules, "ray", None)
    if other_system == "win32":
        check_refused(other_system, lambda: gq.SparseConditionalAccumulator("float32", target="ray"))
        check_refused(other_system, gq.ray.local_cluster().__enter__)
    else:
        with pytest.raises(gq.GradQuorumError, match="pip install ray"):
            gq.SparseConditionalAccumulator("float32", target="ray")


@pytest.mark.frameworks
def test_linux_only_pytorch_features_raise_and_leave_the_model_unchanged(other_system):
    torch = pytest.importorskip("torch")
    model = torch.nn.Embedding(5, 2)
    address = model.weight.data_ptr()
    check_refused(other_system, lambda: gq.torch.WorkerPool(model, 2))
    check_refused(other_system, lambda: gq.torch.KeyedEmbedding(2))
    check_refused(other_system, lambda: gq.torch.KeyedEmbeddingBag(2))
    assert model.weight.data_ptr() == address


@pytest.mark.parametrize(
    "words",
    ["serve --address run/socket", "top --address run/socket", "demo --processes 2", "bench --processes 2"],
)
def test_linux_only_command_fails_in_one_line(words, other_system, capsys):
    assert main(words.split()) == 1
    output, errors = capsys.readouterr()
    assert (output, errors.count("\n")) == ("", 1)
    assert f"need Linux, and this is {other_system}" in errors


@pytest.mark.parametrize(("system", "words"), [("win32", "MinGW"), ("darwin", "xcode-select"), ("linux", "g++")])
def test_doctor_says_how_to_get_the_native_engine(system, words, monkeypatch):
    from gradquorum.cli import doctor

    monkeypatch.setattr(support, "sys", pretending.named(system))
    monkeypatch.setattr(doctor, "available_engines", lambda: ("reference",))
    assert words in doctor._check_engine()


def test_doctor_does_not_report_linux_only_features_as_failures(other_system, monkeypatch, capsys):
    monkeypatch.setattr("gradquorum.cli.doctor._EXTRAS", {})
    assert main(["doctor"]) == 0
    assert "processes   no      servers, pools and keyed tables" in capsys.readouterr().out


def test_threads_train_save_and_resume(tmp_path):
    def start():
        members = {"wörter": gq.SparseSpec("float32", (5, 1))}
        group = gq.AccumulatorGroup(members, order="worker", max_per_worker=1)
        return group, gq.Parameters(group, gq.optim.SGD(1.0), checkpoint=tmp_path / FOLDER)

    group, parameters = start()
    with group, parameters, gq.WorkerPool(group, 0) as pool:
        for step in pool.apply(lambda row: {"wörter": ([row], [[1.0]])}, [3, 1, 3]):
            parameters.update(step.num_batches)
    group, parameters = start()
    with group, parameters:
        np.testing.assert_array_equal(parameters.lookup({"wörter": [0, 1, 3]})["wörter"], [[0], [-1], [-2]])
    assert gq.load_tables(tmp_path / FOLDER).step == 3


@pytest.mark.frameworks
def test_a_model_is_saved_loaded_and_frozen(tmp_path):
    torch = pytest.importorskip("torch")
    model, other = (gq.torch.sparsify(torch.nn.Embedding(1 << 16, 4)) for _ in range(2))
    optimizer = gq.torch.optim.AdamW(model.parameters())
    for ids in torch.arange(6).split(2):
        optimizer.zero_grad()
        model(ids).sum().backward()
        optimizer.step()
        gq.torch.save_checkpoint(tmp_path / FOLDER, model, optimizer)
    gq.torch.load_checkpoint(tmp_path / FOLDER, other)
    assert torch.equal(gq.torch.freeze(other)(torch.arange(8)), model(torch.arange(8)))


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.frameworks
@pytest.mark.parametrize("encoding", ["utf-8", "cp1252"])
@pytest.mark.one_case
def test_run_command_speeds_up_a_program_with_non_ascii_names(encoding, tmp_path):
    script = tmp_path / FOLDER / "train.py"
    script.parent.mkdir()
    script.write_text(
        "import torch\n"
        "def train():\n"
        "    model = torch.nn.ModuleDict({'wörter学': torch.nn.Embedding(100_000, 8)})\n"
        "    optimizer = torch.optim.Adam(model.parameters())\n"
        "    for ids in torch.utils.data.DataLoader(range(20), 4, num_workers=1, multiprocessing_context='spawn'):\n"
        "        optimizer.zero_grad()\n"
        "        model['wörter学'](ids).sum().backward()\n"
        "        optimizer.step()\n"
        "if __name__ == '__main__':\n"
        "    train()\n"
        "    raise SystemExit(3)\n",
        encoding="utf-8",
    )
    command = [sys.executable, "-m", "gradquorum", "run", script]
    environment = os.environ | {"PYTHONIOENCODING": encoding}
    done = subprocess.run(command, capture_output=True, encoding=encoding, env=environment, timeout=5 * TIMEOUT)
    assert done.returncode == 3, done.stderr
    assert "wörter" in done.stderr
    assert "4 sparse updates" in done.stderr
