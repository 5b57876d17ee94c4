"""The workers of a PyTorch pool run the chief's program. See tests/pool/test_program.py for tests without PyTorch."""

import bdb
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

import gradquorum as gq
from tests.interpreters import run_python
from tests.pool import test_program
from tests.support import TIMEOUT

torch = pytest.importorskip("torch")
nn = torch.nn
files = test_program.files
pytestmark = [
    pytest.mark.usefixtures("by_value"),
    pytest.mark.linux,
]


@pytest.mark.one_case
@pytest.mark.parametrize("is_on_ray", [False, pytest.param(True, marks=pytest.mark.ray)])
def test_workers_follow_module_level_devices_models_and_schedulers(files, request, is_on_ray):
    setup = files.load(
        "setup",
        """
        import torch
        scale = {"value": 1}
        teacher = torch.nn.Linear(1, 1)
        model = torch.nn.Embedding(3, 1, sparse=True)
        optimizer = torch.optim.SGD(model.parameters(), 0.5)
        scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        def loss_of(_, ids):
            with torch.no_grad():
                factor = teacher(torch.ones(1)) * scale["value"] * scheduler.get_last_lr()[0]
            return (model(ids) * factor).sum()
        """,
    )
    setup.scale = {"value": 5, "device": torch.device("cpu")}
    ids = torch.tensor([1])
    options = {}
    if is_on_ray:
        request.getfixturevalue("ray_cluster")
        options = {"target": "ray", "optimizer": setup.optimizer}
    with gq.torch.WorkerPool(setup.model, 1, **options) as pool:
        for _ in range(3):
            for step in pool.backward(setup.loss_of, [ids], timeout=TIMEOUT):
                with torch.no_grad():
                    assert step.loss == pytest.approx(setup.loss_of(None, ids).item())
                setup.optimizer.step()
            setup.scheduler.step()
        exec("def validate(model=model): pass", vars(setup))
        list(pool.backward(setup.loss_of, [ids], timeout=TIMEOUT))
        assert pool.stats().reason is None
        list(pool.backward(lambda model, ids: (model(ids).sum(), setup.validate()), [ids], timeout=TIMEOUT))
        assert "setup.validate: this function refers to the pool's model" in pool.stats().reason


@pytest.mark.long
@pytest.mark.parametrize("backend", ["eager", pytest.param("inductor", marks=pytest.mark.soak)])
def test_script_with_pytorchs_decorators_runs_compiled(backend):
    run_python("-P", Path(__file__).with_name("compiling_script.py"), backend, timeout=10 * TIMEOUT)


def test_breakpoint_is_hit_without_workers():
    def loss_of(model, batch):
        return model.weight.sum() * batch

    class Debugger(bdb.Bdb):
        def user_line(self, frame):
            if self.break_here(frame):
                seen.append(frame.f_locals["batch"])
            self.set_continue()

    seen = []
    debugger = Debugger()
    debugger.set_break(__file__, loss_of.__code__.co_firstlineno + 1)
    tracer = sys.gettrace()
    try:
        with gq.torch.WorkerPool(nn.Linear(1, 1), 0) as pool:
            debugger.runcall(lambda: list(pool.backward(loss_of, [3, 4])))
    finally:
        debugger.clear_all_breaks()
        sys.settrace(tracer)
    assert seen == [3, 4]


@pytest.mark.long
def test_later_epochs_need_no_more_open_files_than_the_first():
    def loss_of(tables, epoch):
        import resource

        loss = sum(table(torch.tensor([7])).sum() for table in tables)
        if epoch == 0:
            limit = len(os.listdir("/proc/self/fd")) + 20
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit))
        return loss, os.getpid()

    with gq.torch.WorkerPool(nn.ModuleList(gq.torch.KeyedEmbedding(2) for _ in range(40)), 1) as pool:
        workers = {step.outputs[0] for epoch in range(4) for step in pool.backward(loss_of, [epoch])}
    assert len(workers) == 1


PROJECT = {
    "settings": "scales = {}\nwidth = 4",
    "network": """
        import torch, settings
        class Net(torch.nn.Module):
            def __init__(self):
                super().__init__()
                self.emb = torch.nn.Embedding(200, settings.width, sparse=True)
                self.head = torch.nn.Sequential(torch.nn.Dropout(0.2), torch.nn.Linear(settings.width, 1))
            def forward(self, ids):
                return self.head(self.emb(ids))
        """,
    "losses": """
        import os, settings
        def loss_of(model, ids):
            return (model(ids) - settings.scales.get(int(ids[0]), 0)).square().mean(), os.getpid()
        """,
    "train": """
        import hashlib, numpy as np, torch, gradquorum as gq
        import losses, network, settings
        torch.set_num_threads(1)
        for num_workers in 0, 2:
            torch.manual_seed(0)
            model = network.Net()
            optimizer = torch.optim.SGD(model.parameters(), 0.1)
            with gq.torch.WorkerPool(model, num_workers, batches_per_step=2) as pool:
                for epoch in range(3):
                    settings.scales = {n: np.float64(n % 5 + epoch) for n in range(200)}
                    for step in pool.backward(losses.loss_of, torch.randint(200, (12, 8))):
                        optimizer.step()
                        if num_workers and step.number % 6 == 2:
                            print(*set(step.outputs), flush=True)
                            input()
            bits = hashlib.sha256(b"".join(one.detach().numpy().tobytes() for one in model.parameters()))
            print(bits.hexdigest(), sum(one.restarts for one in pool.stats().values()), flush=True)
        """,
}


@pytest.mark.parametrize("seconds", [0.5, pytest.param(60, marks=pytest.mark.soak)])
def test_result_is_deterministic_despite_edits_killed_workers_and_a_paused_chief(files, request, seconds):
    for name, text in PROJECT.items():
        files.write(name, text)
    edits = {
        "losses": PROJECT["losses"].replace("square", "abs"),
        "network": "class Net(",
        "settings": "raise SystemExit",
    }
    command = [sys.executable, files.folder / "train.py"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as chief:
        watchdog = threading.Timer(seconds + 2 * TIMEOUT, chief.kill)
        watchdog.start()
        request.addfinalizer(watchdog.cancel)
        expected, _ = chief.stdout.readline().split()
        for name, text in edits.items():
            workers = chief.stdout.readline().split()
            files.write(name, text)
            for worker in workers:
                os.kill(int(worker), signal.SIGKILL)
            print(file=chief.stdin, flush=True)
            if name == "network":
                chief.send_signal(signal.SIGSTOP)
                time.sleep(seconds)
                chief.send_signal(signal.SIGCONT)
        bits, restarts = chief.stdout.readline().split()
    assert (chief.returncode, bits) == (0, expected)
    assert int(restarts) >= len(edits)
