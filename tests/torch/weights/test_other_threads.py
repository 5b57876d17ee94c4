"""Whenever another thread changes the form of a sparsified table or its gradient, a call gives the same result."""

import copy
import itertools
import pickle
import sys
import weakref
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import gradquorum as gq
from tests.interpreters import TORCH, run_python

torch = pytest.importorskip("torch")
is_deferring = pytest.importorskip("tests.torch.weights.programs").is_deferring
make_plain = pytest.importorskip("gradquorum.torch.weights.sparsified.weight").make_plain
gradients = pytest.importorskip("gradquorum.torch.weights.gradients")
num_users = pytest.importorskip("gradquorum.torch._compat").num_users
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
        self.train()
        self.moment = self.optimizer.state[self.weight]["exp_avg"]
        self.lock = self.weight.deferred.lock
        assert is_deferring(self.weight)

    def train(self):
        for step in range(3):
            self.optimizer.zero_grad()
            self.table(IDS + step).sin().sum().backward()
            self.optimizer.step()


def check_at_every_line(call, meanwhile):
    """Check that it makes no difference whether another thread runs `meanwhile` after `call`, or at any line of it."""

    def run(paused_line):
        training, lines = Training(), itertools.count()

        def trace(frame, event, argument):
            is_locked = training.lock._is_owned() or gradients._lock._is_owned()
            if event == "line" and not is_locked and next(lines) == paused_line:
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


WRITES = {
    "clipping": lambda run: torch.nn.utils.clip_grad_norm_(run.weight, 0.1),
    "accumulation": lambda run: run.table(IDS).sum().backward(),
    "zeroing": lambda run: run.optimizer.zero_grad(set_to_none=False),
    "freezing rows": lambda run: run.weight.grad.__setitem__(IDS, 0),
    "unscaling": lambda run: gradients.divide_in_place(run.weight.grad, torch.tensor(2.0)),
    "GradScaler": lambda run: torch._amp_foreach_non_finite_check_and_unscale_(
        [run.weight.grad], torch.zeros(1), torch.tensor([0.5])
    ),
}


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
def test_gradient_keeps_a_write_if_it_becomes_dense_meanwhile(write):
    check_at_every_line(write, lambda run: run.weight.grad.std())


def test_zeroing_a_dense_gradient_drops_its_outdated_rows():
    grad = Training().weight.grad
    with torch.inference_mode():
        grad.add_(grad)
    grad.std()
    grad.zero_()
    grad[:3] = 0
    assert grad.rows.untyped_storage().nbytes() == 0 and not grad.any()


def test_old_form_of_a_moment_lives_until_a_running_call_has_ended():
    """A method borrows the C++ tensor. Freeing it during the call could crash."""
    run, seen = Training(), []

    def release_once(value):
        if not seen:
            thread.submit(make_plain, run.weight).result()
            seen.append(thread.submit(num_users, run.moment).result())
        return value

    with ThreadPoolExecutor(1) as thread:
        run.moment.apply_(release_once)
    # The users are the moment, its old form, and the plain tensor that `apply_` runs on.
    assert seen == [3] and num_users(run.moment) == 1


def test_moment_gets_its_earlier_plain_form_back():
    """Another thread's call may have borrowed that C++ tensor."""
    run = Training()
    earlier = run.moment.predecessor._cdata
    for _ in range(2):
        run.optimizer.state_dict()
        assert (type(run.moment), run.moment._cdata, num_users(run.moment)) == (torch.Tensor, earlier, 1)
        run.train()
        assert is_deferring(run.weight)


def test_steps_stop_swapping_the_moments_once_another_thread_reads_them():
    def program(read):
        run, forms = Training(), set()
        for _ in range(3):
            read(run.moment.sum)
            run.train()
            assert is_deferring(run.weight)
            forms.add(run.moment._cdata)
            read(run.moment.sum)
            run.optimizer.step()
            forms.add(run.moment._cdata)
        return [run.weight, run.moment], len(forms)

    expected, _ = program(lambda call: call())
    with ThreadPoolExecutor(1) as thread:
        got, num_forms = program(lambda call: thread.submit(call).result())
    torch.testing.assert_close(got, expected)
    assert num_forms == 1


def test_moment_that_gets_other_memory_frees_the_old():
    run = Training()
    storage = weakref.ref(run.moment.memory().untyped_storage())
    run.moment.data = torch.zeros_like(run.moment)
    assert storage() is None


def test_training_does_not_break_a_deepcopy_of_a_moment():
    run = Training()
    run.optimizer.state_dict()  # This makes the moments plain.

    class Memo(dict):
        def __contains__(self, key):  # `Tensor.__deepcopy__` asks this first.
            thread.submit(run.train).result()
            return False

    with ThreadPoolExecutor(1) as thread:
        other = copy.deepcopy(run.moment, Memo())
    assert type(other) is torch.Tensor and torch.equal(other, run.moment)
    assert not is_deferring(run.weight)
    run.train()
    assert is_deferring(run.weight)


def test_attribute_error_of_a_hook_reaches_the_program():
    run, calls = Training(), []
    loss = run.table(IDS).sum()

    def hook(grad):
        calls.append(grad)
        return loss.policy

    run.weight.register_hook(hook)
    with pytest.raises(AttributeError, match="policy"):
        torch.autograd.grad(loss, run.weight, retain_graph=True)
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
print(*seen)
"""


@pytest.mark.slow
def test_lookup_is_right_in_the_audit_hooks_of_a_swap():
    """Python may switch threads in an audit hook, and `torch.compile` installs one. No hook can be removed."""
    lookups = run_python("-c", AUDITED, preload=TORCH).stdout.split()
    assert lookups == ["True"] * 4  # There are two swaps, and each changes two classes.
