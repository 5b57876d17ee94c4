"""Under `gradquorum run`, two ranks started by a third-party launcher exchange rows and defer updates."""

import importlib.util

import pytest

from tests.interpreters import TORCH
from tests.launcher.support import PYTHON, RUN
from tests.namespaces import ONLY_LOOPBACK, require

torch = pytest.importorskip("torch")

from tests.torch.ddp import launching  # noqa: E402
from tests.torch.ddp.launching import PROGRAMS  # noqa: E402

pytestmark = [
    pytest.mark.linux,
    pytest.mark.parametrize("compares", [False, pytest.param(True, marks=pytest.mark.soak)], ids=["alone", "compared"]),
]

TORCHRUN = ["-m", "torch.distributed.run", "--nproc-per-node=2", "--master-addr=127.0.0.1", "--master-port=29500"]


def require_installed(*names):
    """Skip the test unless the packages are installed. Unlike `importorskip`, this avoids their slow imports."""
    for name in names:
        if importlib.util.find_spec(name) is None:
            pytest.skip(f"needs {name}")


def launch(folder, *words, compares, preload):
    """Run a program under `gradquorum run`. Check that its ranks agree and, if `compares`, match plain DDP."""
    require(*ONLY_LOOPBACK, "true")
    done = launching.run(folder, *ONLY_LOOPBACK, *RUN, *words, preload=() if compares else preload)
    model = launching.common_model(folder)
    if compares:
        launching.run(folder / "plain", *ONLY_LOOPBACK, *PYTHON, *words)
        torch.testing.assert_close(model, launching.common_model(folder / "plain"))
    return done


def test_torchrun_gets_sparse_updates(tmp_path, compares):
    done = launch(tmp_path, *TORCHRUN, PROGRAMS / "plain_loop.py", compares=compares, preload=())
    launching.assert_sparse(launching.only_report(tmp_path, done))


@pytest.mark.long
def test_lightning_ddp_strategy_gets_sparse_updates(tmp_path, compares):
    require_installed("lightning")
    done = launch(tmp_path, PROGRAMS / "with_lightning.py", compares=compares, preload=TORCH)
    launching.assert_sparse(launching.only_report(tmp_path, done))


@pytest.mark.long
def test_transformers_trainer_with_accelerate_gets_sparse_updates(tmp_path, compares):
    require_installed("transformers", "accelerate")
    done = launch(tmp_path, *TORCHRUN, PROGRAMS / "with_transformers.py", compares=compares, preload=TORCH)
    launching.assert_sparse(launching.only_report(tmp_path, done))


@pytest.mark.ray
@pytest.mark.soak_only  # This takes over a minute, and CI runs the three launchers above.
def test_ray_torch_trainer_gets_sparse_updates(tmp_path, compares):
    require_installed("ray", "pyarrow")
    done = launch(tmp_path, PROGRAMS / "with_ray_train.py", compares=compares, preload=TORCH)
    [line] = [line for line in done.stderr.splitlines() if "gradquorum:" in line]
    assert "exited without a report; print gradquorum.torch.explain() there" in line  # Ray kills its workers.
    for rank in range(2):
        launching.assert_sparse((tmp_path / f"{rank}.explained").read_text())
