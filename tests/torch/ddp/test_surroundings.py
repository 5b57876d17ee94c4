"""The ranks keep averaging, whatever else holds or reads a table. These programs run with the default thresholds."""

import contextlib
import functools
import gc
import sys
import threading
from unittest import mock

import pytest

from tests.interpreters import TORCH, run_python

torch = pytest.importorskip("torch")
hooks = pytest.importorskip("torch.distributed.algorithms.ddp_comm_hooks.default_hooks")
gqt = pytest.importorskip("gradquorum.torch")
forked_ranks = pytest.importorskip("tests.torch.ddp.forked_ranks")
ranks = pytest.importorskip("tests.torch.ddp.ranks")
scenarios = pytest.importorskip("tests.torch.ddp.scenarios")

pytestmark = [pytest.mark.slow, pytest.mark.linux]

PROGRAMS = {}


def program(function):
    PROGRAMS[function.__name__] = function
    return function


class OneTable(torch.nn.Module):
    def __init__(self, is_tied=True):
        super().__init__()
        self.table = torch.nn.Embedding(33_000, 8)
        self.is_tied = is_tied

    def forward(self, ids, shared=0):
        loss = (self.table(ids) + shared).sin().sum()
        if self.is_tied:
            loss = loss + torch.nn.functional.linear(torch.ones(8), self.table.weight).mean()
        return loss


@contextlib.contextmanager
def held_by_autocast(model):
    with torch.autocast("cpu"):
        torch.nn.functional.linear(torch.ones(8), model.table.weight)
        yield


@torch.no_grad()
def validate(run):
    for _ in range(70):
        run.model(torch.tensor([1]))


@program
def backward_inside_autocast(run):
    run.start(OneTable(), "SGD").train(14, torch.autocast("cpu")(run.backward))


@program
def hook_is_registered_while_the_table_is_held(run):
    run.start(OneTable(), "SGD")
    with held_by_autocast(run.model):
        run.ddp.register_comm_hook(None, hooks.allreduce_hook)
    run.train(14)


def wrap_while_the_table_is_held(disables, run):
    run.start(OneTable(is_tied=False), "SGD").train(2)
    del run.ddp
    gc.collect()
    with held_by_autocast(run.model):
        if disables:
            gqt.disable()
        run.start(run.model, "SGD", static_graph=not disables)
    run.train(2)
    validate(run)
    run.train(2)


PROGRAMS["static_graph_while_the_table_is_held"] = functools.partial(wrap_while_the_table_is_held, False)
PROGRAMS["disable_while_the_table_is_held"] = functools.partial(wrap_while_the_table_is_held, True)


@program
def rank_0_calls_the_wrapper_after_two_steps(run):
    run.start(OneTable(), "SGD").train(2)
    if run.rank == 0:
        run.ddp(run.ids())
    torch.distributed.barrier()
    run.train(2)


@program
def hook_is_registered_after_an_uneven_join(run):
    with run.start(OneTable(), "SGD").ddp.join():
        run.train(3 * run.rank)
    run.ddp.register_comm_hook(None, hooks.allreduce_hook)
    run.train(3)


@program
def hook_is_registered_within_a_step(run):
    loss = run.start(OneTable(), "SGD").ddp(run.ids())
    run.ddp.register_comm_hook(None, hooks.allreduce_hook)
    loss.backward()
    run.optimizer.step()
    run.model.spare = torch.nn.Parameter(torch.zeros(8))
    with run.start(run.model, "SGD", find_unused_parameters=True).ddp.no_sync():
        run.backward(run.model.spare)
    run.ddp.register_comm_hook(None, hooks.allreduce_hook)
    run.backward()
    run.optimizer.step()


@program
def hook_is_registered_while_the_table_is_frozen(run):
    run.start(OneTable(), "SGD").model.requires_grad_(False)
    run.ddp.register_comm_hook(None, hooks.allreduce_hook)
    run.model.requires_grad_(True)
    run.train(2)


@program
def micro_batches_share_a_lookup(run):
    def backward():
        shared = run.model.table(run.ids())
        for _ in range(2):
            run.ddp(run.ids(), shared).backward(retain_graph=True)

    run.start(OneTable(), "SGD").train(14, backward)


@program
def thread_saves_a_kept_state_dict_during_the_exchange(run):
    from gradquorum.torch.ddp.tables import Table

    def save_and_assign(table, mean, assign=Table.assign):
        if run.rank == 0 and run.step == 8:
            thread = threading.Thread(target=scenarios.reloaded, args=[kept])
            thread.start()
            thread.join()
        assign(table, mean)

    kept = run.start(OneTable(is_tied=False), "Adam").model.state_dict()
    with mock.patch.object(Table, "assign", save_and_assign):
        run.train(12)


@program
def thread_reads_a_kept_state_dict_at_any_time(run):
    def read():
        while run.rank == 0 and not done.wait(0.013):
            kept["table.weight"].sum()

    kept = run.start(OneTable(is_tied=False), "Adam").model.state_dict()
    done, thread = threading.Event(), threading.Thread(target=read)
    sys.setswitchinterval(1e-5)
    thread.start()
    run.train(150)
    done.set()
    thread.join()


@program
def rank_0_profiles_some_steps(run):
    run.start(OneTable(is_tied=False), "Adam")
    for _ in range(3):
        run.train(3)
        run.model.state_dict()
        with torch.profiler.profile(record_shapes=True) if run.rank == 0 else contextlib.nullcontext():
            run.train(3)


NEVER_EXCHANGE = {
    "hook_is_registered_within_a_step",
    "hook_is_registered_while_the_table_is_held",
    "hook_is_registered_while_the_table_is_frozen",
}
"""The programs that fall back to plain DDP before their first synchronized backward pass."""
SEND_ROWS = {
    "static_graph_while_the_table_is_held",
    "thread_saves_a_kept_state_dict_during_the_exchange",
    "thread_reads_a_kept_state_dict_at_any_time",
    "rank_0_profiles_some_steps",
}
"""The programs whose table is not tied to a dense layer, so that our exchange sends only its rows."""


def check(name):
    expected, identical = ranks.record("plain", PROGRAMS[name])
    for way in "enabled", "class":
        seen, same = ranks.record(way, PROGRAMS[name])
        torch.testing.assert_close(seen, expected, rtol=0, atol=1e-4)
        assert same == identical, f"{way}: the ranks differ"
        exchange = gqt.explain().exchange
        # A rank that joins at once has no backward pass of its own.
        assert any(ranks.gathered(exchange.num_exchanges)) == (name not in NEVER_EXCHANGE), (way, exchange)
        if name in SEND_ROWS:
            assert 0 < exchange.sent_bytes < exchange.dense_bytes / 10, (way, exchange)


@pytest.mark.parametrize("name", PROGRAMS)
def test_ranks_match_plain_ddp_and_stay_identical(name):
    run_python("-m", "tests.torch.ddp.test_surroundings", name, preload=TORCH)


if __name__ == "__main__":
    torch.set_num_threads(1)
    with contextlib.closing(forked_ranks.ForkedRanks(2)) as group:
        group.call(check, sys.argv[1])
