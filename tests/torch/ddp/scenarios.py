"""Small DDP programs. Each gets a `Rank`, which selects the DDP class and optimizers, and returns values to compare."""

import contextlib
import copy
import dataclasses
import functools
import inspect
import random
import re
from unittest import mock

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.utils._pytree import tree_map_only
from torch.utils.checkpoint import checkpoint

import gradquorum.torch as gqt
from tests.torch import torchscript
from tests.torch.ddp.random_programs import BlockGradient
from tests.torch.weights import programs

ROWS, DIM = 400, 4
SCENARIOS = {}


class Scenario:
    """A program and what is expected of it.

    Attributes:
        reason: part of the reported reason, if the tables must fall back to plain DDP.
        is_sparse: whether rows must be exchanged, and some updates deferred.
        ways: the modes in which the program is compared with plain DDP.
    """

    def __init__(self, function, reason=None, is_sparse=True, ways=("class", "enabled")):
        self.function, self.reason, self.ways = function, reason, ways
        self.is_sparse = is_sparse and reason is None


def scenario(function=None, *, name=None, **expectations):
    if function is None:
        return functools.partial(scenario, name=name, **expectations)
    SCENARIOS[name or function.__name__] = Scenario(function, **expectations)
    return function


class Model(nn.Module):
    def __init__(self, *, head=True, **options):
        super().__init__()
        self.table = nn.Embedding(ROWS, DIM, padding_idx=0, **options)
        self.bag = nn.EmbeddingBag(ROWS, DIM, padding_idx=0, **options)
        self.head = nn.Sequential(nn.Linear(DIM, DIM), nn.Tanh(), nn.Linear(DIM, 1)) if head else nn.Identity()
        self.double()

    def forward(self, ids, compute=lambda model, ids: model.table(ids[:, 0]) * model.bag(ids)):
        return self.head(compute(self, ids)).sin().sum()


class Rank:
    """One rank in one mode: "plain", "class" or "enabled". Each rank has its own seed."""

    def __init__(self, way):
        self.way, self.rank, self.size = way, dist.get_rank(), dist.get_world_size()
        self.optim = gqt.optim if way == "class" else torch.optim
        self.kind = gqt.DistributedDataParallel if way == "class" else nn.parallel.DistributedDataParallel
        torch.manual_seed(self.rank)

    def start(self, model=None, optimizer="AdamW", **options):
        self.model = model or Model()
        self.ddp = self.kind(self.model, **options)
        settings = {"eps": 1e-4} if optimizer != "SGD" else {}
        self.optimizer = getattr(self.optim, optimizer)(self.model.parameters(), 0.05, **settings)
        return self

    def ids(self):
        return torch.randint(ROWS // 8, (3, 2)) * torch.randint(1, 9, ())

    def backward(self, *arguments):
        self.ddp(self.ids(), *arguments).backward()

    def train(self, num_steps=5, backward=None, before_step=lambda: None, set_to_none=True):
        for self.step in range(num_steps):
            self.optimizer.zero_grad(set_to_none)
            (backward or self.backward)()
            before_step()
            self.optimizer.step()


@scenario
def different_seeds_and_no_dense_gradient(run):
    def check():
        if run.way != "plain":
            assert run.model.table.weight.grad.content.dense is None
            assert sum(one.buffer().numel() for one in run.ddp.reducer._get_zeros_like_grad_buckets()) < ROWS

    run.start().train(before_step=check)
    return run.ddp.state_dict(), run.model.bag.weight.grad


@scenario
def only_tables(run):
    run.start(Model(head=False)).train()


@scenario(is_sparse=False)
def one_rank_steps_without_any_table_gradient(run):
    def drop_gradients():
        if run.rank == 1 and run.step % 3 != 1:
            model.table.weight.grad = model.bag.weight.grad = None

    model = Model()
    model.head = nn.Linear(DIM, 50).double()
    run.start(model).train(9, before_step=drop_gradients)


def with_optimizer(name, sparse, run):
    run.start(Model(head=name != "SparseAdam", sparse=sparse), name).train()
    assert run.model.table.weight.grad.is_sparse == sparse


for name, sparse in ("SGD", False), ("Adagrad", False), ("SGD", True), ("Adagrad", True), ("SparseAdam", True):
    scenario(functools.partial(with_optimizer, name, sparse), name=f"{name}_{sparse=}", is_sparse=not sparse)


@scenario(is_sparse=False)
def optimizer_that_we_do_not_speed_up(run):
    run.start(optimizer="RMSprop").train(8)
    exchange = gqt.explain().exchange
    assert run.way == "plain" or exchange.sent_bytes < exchange.dense_bytes / 4


@scenario
def bucket_views_and_clipping(run):
    norms = []
    run.start(gradient_as_bucket_view=True)
    run.train(before_step=lambda: norms.append(nn.utils.clip_grad_norm_(run.model.parameters(), 0.1)))
    return norms


@scenario
def accumulation_with_no_sync(run):
    def backward():
        with run.ddp.no_sync():
            run.backward()
        local.append(run.model.table.weight.grad.abs().sum())
        run.backward()

    local = []
    run.start().train(backward=backward)
    return local


@scenario
def accumulation_without_no_sync(run):
    run.start().train(backward=lambda: (run.backward(), run.backward()))


@scenario
def gradients_zeroed_in_place(run):
    run.start().train(set_to_none=False)


@scenario
def two_forward_passes_and_one_without_backward(run):
    run.start().train(backward=lambda: (run.ddp(run.ids()), (run.ddp(run.ids()) + run.ddp(run.ids())).backward()))


@scenario
def reentrant_checkpoint(run):
    def compute(model, ids):
        return checkpoint(lambda rows: rows * model.bag(ids), model.table(ids[:, 0]), use_reentrant=True)

    run.start().train(backward=lambda: run.backward(compute))


def unused_tables(head, set_to_none, run):
    """Use the bag on all ranks, then only on rank 0, then on no rank, and repeat."""

    def compute(model, ids):
        is_used = run.step % 3 == 0 or (run.step % 3 == 1 and run.rank == 0)
        return model.table(ids[:, 0]) + (model.bag(ids) if is_used else 0)

    seen = []
    run.start(Model(head=head), find_unused_parameters=True)
    run.train(7, lambda: run.backward(compute), lambda: seen.append(run.model.bag.weight.grad is None), set_to_none)
    return seen


scenario(functools.partial(unused_tables, True, True), name="unused_tables")
scenario(functools.partial(unused_tables, False, False), name="unused_tables_without_a_head")


@scenario
def output_that_the_loss_ignores(run):
    class TwoOutputs(Model):
        def forward(self, ids):
            return self.head(self.table(ids)).sum(), self.bag(ids)

    run.start(TwoOutputs(), find_unused_parameters=True).train(backward=lambda: run.ddp(run.ids())[0].backward())
    assert run.model.bag.weight.grad is None


@scenario(is_sparse=False)
def unused_table_without_the_option_raises(run):
    run.start().train(2)
    try:
        run.train(2, lambda: run.backward(lambda model, ids: model.table(ids)), run.optimizer.zero_grad)
    except RuntimeError as error:
        return "Expected to have finished reduction" in str(error) and "find_unused_parameters=True" in str(error)


class MultiTask(Model):
    def forward(self, ids, uses_head=True):
        rows = self.table(ids[:, 0]) * self.bag(ids)
        return (self.head(rows) if uses_head else rows).sin().sum()


@scenario
def one_rank_skips_the_head(run):
    run.start(MultiTask(), find_unused_parameters=True)
    run.train(backward=lambda: run.backward((run.step, run.rank) != (2, 1)))


@scenario
def only_the_unsynchronized_pass_uses_the_head(run):
    def backward():
        with run.ddp.no_sync():
            run.backward(True)
        run.backward(False)

    run.start(MultiTask(), find_unused_parameters=True).train(backward=backward)


def unused_layer_is_named_by_its_index(uses_head, run):
    model = MultiTask()
    model.spare = nn.Linear(1, 1)
    run.start(model).backward(uses_head)
    with pytest.raises(RuntimeError, match="Expected to have finished reduction") as caught:
        run.backward(uses_head)
    return [int(index) for index in re.search(r"grad for rank \d: ([\d ]+)", str(caught.value))[1].split()]


for uses_head in False, True:
    function = functools.partial(unused_layer_is_named_by_its_index, uses_head)
    scenario(function, name=f"unused_layer_is_named_by_its_index_{uses_head=}", is_sparse=False)


@dataclasses.dataclass
class Losses:
    first: torch.Tensor
    second: torch.Tensor


@scenario
def each_loss_has_its_own_backward_pass(run):
    class TwoLosses(Model):
        def forward(self, ids):
            return Losses(self.head(self.table(ids)).sum(), self.bag(ids).sin().sum())

    def backward():
        losses = run.ddp(run.ids())
        losses.first.backward()
        losses.second.backward()

    run.start(TwoLosses(), find_unused_parameters=True).train(backward=backward)


def kept_gradients_see_the_mean(sparse, run):
    def clamp():
        if not kept:
            kept.extend(one.grad for one in run.model.parameters())
        for grad in kept:
            (grad._values() if grad.is_sparse else grad).clamp_(-0.01, 0.01)

    def backward():
        ids = torch.arange(ROWS).view(-1, 2) if run.step == 3 else run.ids()
        run.ddp(ids).backward()

    kept = []
    run.start(Model(sparse=sparse), "SGD").train(6, backward, clamp, set_to_none=False)
    return kept


scenario(functools.partial(kept_gradients_see_the_mean, False), name="kept_gradients_see_the_mean")
scenario(functools.partial(kept_gradients_see_the_mean, True), name="kept_sparse_gradients", is_sparse=False)


@scenario
def gradient_of_none_counts_as_zero(run):
    def compute(model, ids):
        rows = model.table(ids[:, 0])
        return (BlockGradient.apply(rows) if run.step % 2 else rows) * model.bag(ids)

    run.start().train(backward=lambda: run.backward(compute))


@scenario(ways=["enabled"])
def compiled_export_after_a_forward_pass_without_backward(run):
    run.start(MultiTask()).train()
    run.ddp(ids := run.ids())
    result = torch.export.export(run.model, (ids,), strict=True).module()(ids)
    run.train()
    torch.compiler.reset()
    return result


def table_is_released_between_two_lookups(finds_unused, run):
    def compute(model, ids):
        rows = model.table(ids[:, 0]) * model.bag(ids)
        if run.step == 3:
            gqt.disable()
        return rows + model.table(ids[:, 1])

    run.start(find_unused_parameters=finds_unused).train(6, lambda: run.backward(compute))


for finds_unused in False, True:
    function = functools.partial(table_is_released_between_two_lookups, finds_unused)
    scenario(function, name=f"table_is_released_between_two_lookups_{finds_unused=}", ways=["enabled"])


@scenario
def batch_of_only_padding(run):
    run.start().train(6, lambda: run.ddp(run.ids() * (run.step % 3 > run.rank)).backward())


@scenario
def tied_output_layer(run):
    model = Model()
    model.output = nn.Linear(DIM, ROWS, bias=False)
    model.output.weight = model.table.weight
    run.start(model).train(backward=lambda: run.backward(lambda one, ids: one.output(one.bag(ids))[:, :DIM]))


@scenario
def gradient_that_is_dense_on_one_rank_in_some_steps(run):
    def compute(model, ids):
        penalty = model.table.weight.square().mean() if run.rank == 1 and run.step % 4 == 2 else 0
        return model.table(ids[:, 0]) * model.bag(ids) + penalty

    run.start().train(9, lambda: run.backward(compute), set_to_none=False)
    assert run.way == "plain" or run.model.table.weight.grad.content.dense is None


@scenario
def gradient_that_stays_dense(run):
    def compute(model, ids):
        return model.table(ids[:, 0]) * model.bag(ids) + model.table.weight.square().mean()

    run.start().train(12, lambda: run.backward(compute))
    assert run.way == "class" or type(run.model.table.weight) is nn.Parameter


@scenario(is_sparse=False)
def rank_0_makes_each_gradient_dense(run):
    run.start().train(14, before_step=lambda: run.rank or run.model.table.weight.grad.numpy())


@scenario(is_sparse=False)
def rows_that_would_cost_more_than_an_all_reduce(run):
    run.start().train(backward=lambda: run.ddp(torch.arange(ROWS).repeat(2, 1).T).backward())
    exchange = gqt.explain().exchange
    assert run.way == "plain" or exchange.sent_bytes == exchange.dense_bytes


@scenario
def bare_parameter_that_the_user_has_sparsified(run):
    model = Model()
    model.bare = nn.Parameter(torch.randn(ROWS, DIM, dtype=torch.float64))
    if run.way != "plain":
        gqt.sparsify(model.bare)
    run.start(model).train(
        backward=lambda: run.backward(lambda one, ids: one.table(ids) + one.bag(ids)[0] * one.bare[ids])
    )
    assert run.way == "plain" or model.bare.grad.content.dense is None


@scenario
def tables_of_several_sizes_and_widths(run):
    def compute(model, ids):
        rows = [table(torch.tensor([0, run.rank, table.num_embeddings - 1])) for table in model.others]
        return model.table(ids[:, 0]) * model.bag(ids) + torch.cat(rows, 1).sin().mean()

    model = Model()
    shapes = [(3, DIM), (ROWS, 2), (2 * ROWS, DIM), (5, 2)]
    model.others = nn.ModuleList(nn.Embedding(*shape, sparse=shape[0] < ROWS).double() for shape in shapes)
    run.start(model, "SGD").train(backward=lambda: run.backward(compute))


@scenario
def frozen_and_ignored_tables(run):
    model = Model()
    model.frozen, model.own = nn.Embedding(ROWS, DIM).requires_grad_(False), nn.Embedding(ROWS, DIM)
    nn.parallel.DistributedDataParallel._set_params_and_buffers_to_ignore_for_model(model, ["own.weight"])
    run.start(model).train(
        backward=lambda: run.backward(lambda one, ids: one.table(ids) + one.bag(ids)[0] * one.own(ids))
    )


def uneven_inputs(head, options, run):
    run.start(Model(head=head), find_unused_parameters=not head)
    with run.ddp.join(**options):
        run.train(3 + 2 * run.rank)
    run.optimizer = run.optim.Adam(run.model.parameters(), 0.05, eps=1e-4)
    run.train()


scenario(functools.partial(uneven_inputs, True, {}), name="join")
scenario(functools.partial(uneven_inputs, False, {"divide_by_initial_world_size": False}), name="join_by_active_ranks")


@functools.cache
def subgroup():
    """Return this rank's group: the last two ranks or the rest. With only two ranks, each has its own group."""
    size = dist.get_world_size()
    groups = [dist.new_group(ranks) for ranks in (range(size - 1), [size - 1]) if size == 2]
    groups = groups or [dist.new_group(ranks) for ranks in (range(size - 2), range(size - 2, size))]
    return next(group for group in groups if isinstance(group, dist.ProcessGroup))


@scenario
def subgroups(run):
    run.start(process_group=subgroup()).train()


reloaded = functools.partial(programs.reloaded, weights_only=False)
READS = {
    "saves": lambda run: reloaded((run.ddp.state_dict(), run.optimizer.state_dict())),
    "evaluates": torch.no_grad()(lambda run: [run.model(run.ids()) for _ in range(70)]),
    "keeps_a_state_dict": lambda run: vars(run).update(best=run.model.state_dict() if run.step < 8 else None),
    "logs_a_norm": lambda run: run.model.table.weight.detach().norm(),
    "logs_the_gradient": lambda run: run.model.table.weight.grad.numpy().sum(),
    "scripts": lambda run: torchscript.script(nn.Tanh()),
}


def one_rank_reads(read, is_late, run):
    """Read on rank 0 in some steps, including the last: before `optimizer.step` if `is_late`, otherwise after it."""

    def maybe_read():
        if run.rank == 0 and run.step in (0, 4, 5, 9, 14):
            with torch.random.fork_rng():
                read(run)

    run.start()
    for step in range(15):
        run.optimizer.zero_grad()
        run.backward()
        run.step = step
        for action in (maybe_read, run.optimizer.step) if is_late else (run.optimizer.step, maybe_read):
            action()


for name, read in READS.items():
    scenario(functools.partial(one_rank_reads, read, False), name=f"rank_0_{name}")
    if name != "scripts":
        scenario(functools.partial(one_rank_reads, read, True), name=f"rank_0_{name}_before_the_step")


@scenario
def all_ranks_write_before_the_step(run):
    def write():
        if run.step == 3:
            run.model.table.weight.data.mul_(0.9)
        if run.step == 7:
            run.model.bag.weight.grad.add_(0.01)

    run.start().train(10, before_step=write)


@scenario
def resuming(run):
    run.start().train()
    states = reloaded((run.ddp.state_dict(), run.optimizer.state_dict()))
    run.start()
    for one, state in zip((run.ddp, run.optimizer), states, strict=True):
        one.load_state_dict(state)
    run.train()


@scenario
def pickled_and_copied_wrapper(run):
    run.start().train()
    average = copy.deepcopy(run.ddp) if run.rank == 0 else None
    run.ddp, run.optimizer = reloaded((run.ddp, run.optimizer))
    run.model = run.ddp.module
    run.train()
    return average and average.state_dict()


@scenario
def second_wrapper_of_one_model_and_wrapper_of_another(run):
    run.start().train()
    first, run.ddp = run.ddp, run.kind(run.model)
    other = Rank(run.way).start()
    for _ in range(2):
        run.train(3)
        other.train(3)
        first, run.ddp = run.ddp, first
    return other.model.state_dict()


@scenario
def model_trained_before_it_is_wrapped(run):
    run.start()
    run.ddp = run.model
    run.train()
    run.start(run.model).train()


@scenario
def disable_in_the_middle(run):
    run.start().train()
    gqt.disable()
    run.train()


@scenario(is_sparse=False)
def zero_redundancy_optimizer(run):
    from torch.distributed.optim import ZeroRedundancyOptimizer  # This import is slow, and warns.

    run.start()
    run.optimizer = ZeroRedundancyOptimizer(run.model.parameters(), run.optim.AdamW, lr=0.05, eps=1e-4)
    run.train()


@scenario
def compiled(run):
    run.start()
    run.ddp = torch.compile(run.ddp, backend="aot_eager")
    run.train()
    torch.compiler.reset()


@scenario(reason="static_graph")
def static_graph(run):
    run.start(static_graph=True).train(12)
    assert run.way != "enabled" or "DistributedDataParallel" in gqt.explain().tables[0].reason


@scenario(reason="static_graph")
def static_graph_set_later(run):
    run.start().ddp._set_static_graph()
    run.train()


@scenario(reason="delay_all_reduce_named_params")
def delayed_all_reduce(run):
    model = Model()
    model.unused = nn.Parameter(torch.ones(1))
    delayed = {"delay_all_reduce_named_params": [("unused", model.unused)], "param_to_hook_all_reduce": model.unused}
    model._ddp_params_and_buffers_to_ignore = [".unused"]
    run.start(model, **delayed).train()


@scenario(reason="communication hook")
def communication_hook(run):
    def hook(state, bucket):
        sizes.append(bucket.buffer().numel())
        return allreduce_hook(None, bucket)

    sizes = []
    run.start().ddp.register_comm_hook(None, hook)
    run.train()
    return sum(sizes)


def small_table(sparse, joins, run):
    """Train one table at the size threshold: with few ids if it is sparse, and otherwise with most of its rows."""
    model = nn.Sequential(nn.Embedding(ROWS, DIM, sparse=sparse), nn.Linear(DIM, 1)).double()
    with mock.patch("gradquorum.torch.nn.sparsify.SMALL_TABLE", ROWS * DIM):
        run.start(model, "SGD" if sparse else "Adam")
        with run.ddp.join() if joins else contextlib.nullcontext():
            run.train(
                3 + run.rank * joins,
                lambda: run.ddp(torch.randint(ROWS, (2 if sparse else ROWS // 2,))).sin().mean().backward(),
                set_to_none=False,
            )


for name, joins in ("dense", False), ("joined", True):
    function = functools.partial(small_table, False, joins)
    scenario(function, name=f"small_{name}_table", is_sparse=False)


@scenario(is_sparse=False)
def small_sparse_table_avoids_gloos_sparse_all_reduce(run):
    small_table(True, False, run)
    exchange = gqt.explain().exchange
    assert run.way == "plain" or (exchange.reason, exchange.num_exchanges) == (None, 3)


def skipped_buckets_and_join(run):
    run.start(find_unused_parameters=True, skip_all_reduce_unused_params=True)
    with run.ddp.join():
        run.train(3 + run.rank)


if "skip_all_reduce_unused_params" in inspect.signature(nn.parallel.DistributedDataParallel).parameters:
    scenario(skipped_buckets_and_join, reason="skip_all_reduce_unused_params")


@scenario(reason="init_sync=False", ways=["enabled"])
def no_first_broadcast(run):
    run.start(init_sync=False).train()


@scenario(is_sparse=False, ways=["enabled"])
def rank_without_gradquorum(run):
    if run.rank == 0:
        gqt.disable()
    run.start().train()
    assert run.way == "plain" or run.rank == 0 or "rank 0 runs without gradquorum" in str(gqt.explain())


@scenario(is_sparse=False, ways=["enabled"])
def rank_without_gradquorum_and_tables_too_small_to_exchange(run):
    with mock.patch("gradquorum.torch.nn.sparsify.SMALL_TABLE", 1 << 18):
        if run.rank == 0:
            gqt.disable()
        run.start().train()


@scenario(is_sparse=False, ways=["enabled"])
def offers_for_an_earlier_wrapper_do_not_count(run):
    rank_without_gradquorum(run)
    with gqt.enable(quiet=True) if run.way == "enabled" and run.rank == 0 else contextlib.nullcontext():
        run.start().train()


@scenario(reason="has other tables", ways=["class"])
def ranks_with_other_tables(run):
    model = Model()
    if run.rank == 1:
        model.table.name, model.other = None, model.table
        model._modules = {"other" if name == "table" else name: one for name, one in model._modules.items()}
        vars(model)["table"] = model.other
    run.start(model).train()


def random_program(seed, run):
    """Run the same statements on all ranks, with different ids. Only rank 0 also reads the table occasionally."""
    lines = random.Random(seed)
    side = programs.Run(is_ours=run.way == "class", seed=seed)
    inner = side.model

    class Lines(nn.Module):
        def __init__(self):
            super().__init__()
            self.inner = inner

        def forward(self, line):
            shared, side.random = side.random, own
            try:
                return (side.evaluate(line) + 1).sin().sum()
            finally:
                side.random = shared

    own, seen = np.random.default_rng([seed, run.rank]), []
    run.model, run.ddp = inner, run.kind(Lines(), find_unused_parameters=True)
    run.optimizer = side.optimizer
    for _ in range(30):
        side.optimizer.zero_grad(lines.random() < 0.8)
        choices = [lines.choice(lines.choices([LOOKUPS, OTHER_OUTPUTS], [20, 1])[0]) for _ in range(run.size)]
        run.ddp(choices[run.rank]).backward()
        seen.append(programs.snapshot(side.evaluate(lines.choice(ON_GRADIENT))))
        side.optimizer.step()
        seen.append(programs.snapshot(side.evaluate(lines.choice(lines.choices([QUICK, OTHERS], [4, 1])[0]))))
        if lines.random() < 0.15 and run.rank == 0:
            inner.state_dict()
    return tree_map_only(np.ndarray, torch.from_numpy, seen)


def without(lines, *words):
    return [line for line in lines if not any(word in line for word in words)]


# These lists omit statements that plain DDP rejects, that replace the model, or that write on only one rank.
LOOKUPS = without(programs.LOOKUPS, "max_norm", "autograd.grad")
OTHER_OUTPUTS = programs.OTHER_OUTPUTS
ON_GRADIENT = without(programs.QUICK_ON_GRADIENT, "backward") * 3 + programs.OTHERS_ON_GRADIENT
QUICK = programs.QUICK
OTHERS = without(programs.OTHERS, "run.", "share_memory", "sparsify", "set_)")

for seed in range(40):
    scenario(functools.partial(random_program, seed), name=f"random_{seed}", is_sparse=False)
