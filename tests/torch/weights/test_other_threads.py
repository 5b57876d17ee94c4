"""Whenever another thread changes the form of a sparsified table or its gradient, a call gives the same result."""

import copy
import itertools
import pickle
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import gradquorum as gq
from tests.interpreters import TORCH, run_python

torch = pytest.importorskip("torch")
is_deferring = pytest.importorskip("tests.torch.weights.programs").is_deferring
make_plain = pytest.importorskip("gradquorum.torch.weights.sparsified").make_plain
functional = torch.nn.functional

IDS = torch.arange(5)
PACKAGE = str(Path(gq.__file__).parent)


@pytest.fixture(autouse=True)
def enabled(monkeypatch):
    """Under `enable`, an ordinary step may make a table plain, even while another thread is inside an operation."""
    monkeypatch.setattr("gradquorum.torch.automatic.switch.LARGE", 256)
    monkeypatch.setattr("gradquorum.torch.nn.sparsify.SMALL_TABLE", 256)
    torch.compiler.reset()
    with gq.torch.enable(quiet=True):
        yield
    gq.torch.explain(clear=True)


class Training:
    """A table with deferred updates and a gradient."""

    def __init__(self):
        torch.manual_seed(0)
        self.table = torch.nn.Embedding(128, 2).double()
        self.weight = self.table.weight
        self.optimizer = torch.optim.Adam([self.weight], 0.1)
        for step in range(3):
            self.optimizer.zero_grad()
            self.table(IDS + step).sin().sum().backward()
            self.optimizer.step()
        self.moment = self.optimizer.state[self.weight]["exp_avg"]
        self.lock = self.weight.deferred.lock
        assert is_deferring(self.weight)


def check_at_every_line(call, meanwhile):
    """Check that it makes no difference whether another thread runs `meanwhile` after `call`, or at any line of it."""

    def run(paused_line):
        training, lines = Training(), itertools.count()

        def trace(frame, event, argument):
            if event == "line" and not training.lock._is_owned() and next(lines) == paused_line:
                thread.submit(meanwhile, training).result()
            return trace if frame.f_code.co_filename.startswith(PACKAGE) else None

        earlier = sys.gettrace()
        sys.settrace(trace)
        try:
            result = call(training)
        finally:
            sys.settrace(earlier)
        if paused_line is None:
            meanwhile(training)
        return [result, training.weight, training.weight.grad], next(lines)

    with ThreadPoolExecutor(1) as thread:
        run(None)  # The first call fills caches.
        expected, num_lines = run(None)
        assert num_lines > 1
        for line in range(num_lines):
            torch.testing.assert_close(run(line)[0], expected)


CALLS = {
    "lookup": lambda run: run.table(IDS),
    "lookup without a graph": torch.no_grad()(lambda run: run.table(IDS)),
    "lookup with max_norm": lambda run: functional.embedding(IDS, run.weight, max_norm=0.5),
    "bags": torch.no_grad()(lambda run: functional.embedding_bag(IDS[None], run.weight)),
    "scores": torch.inference_mode()(lambda run: run.weight @ run.weight[0]),
    "assignment": torch.no_grad()(lambda run: run.weight.__setitem__(IDS, 1.0)),
    "update in place": torch.no_grad()(lambda run: run.weight.mul_(2).clone()),
    "data": lambda run: run.weight.data.clone(),
    "tolist": lambda run: run.weight.tolist(),
    "state_dict": lambda run: run.table.state_dict(),
    "deepcopy": lambda run: copy.deepcopy(run.weight).data,
    "pickle": lambda run: pickle.loads(pickle.dumps(run.weight)),
    "Parameter": lambda run: torch.nn.Parameter(run.weight),
    "scores with a graph": lambda run: run.weight @ run.weight[0],
    "moment": lambda run: run.moment.sum(0),
    "gradient": lambda run: run.weight.grad.clone(),
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_call_is_right_if_the_table_becomes_plain_meanwhile(call):
    def release(run):
        assert make_plain(run.weight)

    check_at_every_line(call, release)


def test_step_applies_a_gradient_that_becomes_dense_meanwhile():
    check_at_every_line(lambda run: run.optimizer.step(), lambda run: run.weight.grad.numpy())


def test_gradient_keeps_a_write_while_two_threads_make_it_dense():
    def write(run):
        run.weight.grad.numpy()[0] = 7

    check_at_every_line(lambda run: run.weight.grad.numpy(), write)


def test_attribute_error_of_a_hook_reaches_the_program():
    run, calls = Training(), []

    def hook(grad):
        calls.append(grad)
        return run.weight.missing

    run.weight.register_hook(hook)
    with pytest.raises(AttributeError, match="missing"):
        run.weight.backward(torch.ones(128, 2))
    assert len(calls) == 1


AUDITED = """
import sys
import torch
from gradquorum.torch import sparsify, unsparsify

table, ids, seen = torch.nn.Embedding(50, 2), torch.arange(5), []
expected = table(ids).detach()


@torch.no_grad()
def look_up(event, arguments):
    if event == "object.__setattr__" and arguments[1] == "__class__":
        seen.append(torch.equal(table(ids), expected))


sparsify(torch.nn.Embedding(50, 2), min_numel=1)  # The first call checks PyTorch, with swaps of its own.
sys.addaudithook(look_up)
unsparsify(sparsify(table, min_numel=1))
assert seen == [True] * 4, seen
"""


@pytest.mark.slow
def test_table_is_whole_wherever_an_audit_hook_lets_another_thread_run():
    """`torch.compile` installs such a hook, through `filelock`. This needs a process, as no hook can be removed."""
    run_python("-c", AUDITED, preload=TORCH)
