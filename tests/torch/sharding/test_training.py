"""Sharded tables train the model that one process trains on the mean loss of all ranks."""

import copy
import gc
import io
import itertools
import weakref

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.utils.checkpoint import checkpoint

import gradquorum.torch as gqt
from tests.torch.ddp.scenarios import subgroup
from tests.torch.sharding.support import (
    DIM,
    ROWS,
    Model,
    assert_same_model,
    backward,
    batch,
    from_rank_0,
    on_ranks,
    train,
    wrap,
    wrap_with_twin,
)

pytestmark = pytest.mark.linux

ROW_OPTIMIZERS = "SGD", "Adagrad", "RowWiseAdagrad", "SparseAdam"
CASES = [
    *itertools.product(["dense", "sparse", "keyed"], ROW_OPTIMIZERS, [{}]),
    *itertools.product(["dense", "sparse"], ["Adam", "AdamW"], [{}]),
    *itertools.product(["dense", "sparse"], ["SGD"], [{"momentum": 0.9}]),
    ("dense", "Adam", {"amsgrad": True, "weight_decay": 0.1}),
    ("dense", "Adagrad", {"initial_accumulator_value": 0.5, "lr_decay": 0.1, "maximize": True}),
]


def dense_state(optimizer):
    states = optimizer.state_dict()["state"].items()
    return {(key, name): torch.as_tensor(one).to_dense() for key, state in states for name, one in state.items()}


def marks_of(kind, name, options):
    """In CI, every optimizer updates a sparse table. The other kinds of table get the Adams, and the options."""
    return [] if kind == "sparse" or "Adam" in name or options else [pytest.mark.soak]


@pytest.mark.parametrize(
    ("kind", "name", "options"), [pytest.param(*case, marks=marks_of(*case)) for case in CASES], ids=str
)
@on_ranks
def test_optimizer_and_scheduler_work_as_in_one_process(kind, name, options):
    models = wrapper, twin = wrap_with_twin(Model(kind))
    optimizers = [getattr(gqt.optim, name)(model.parameters(), 0.05, **options) for model in models]
    for model, optimizer in zip(models, optimizers, strict=True):
        scheduler = gqt.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)
        train(model, optimizer, range(3))
        scheduler.step()
        train(model, optimizer, range(3, 8), fetches=True)
    with wrapper.gathered(optimizers[0]):
        torch.testing.assert_close(*map(dense_state, optimizers))
    for model, optimizer in zip(models, optimizers, strict=True):
        train(model, optimizer, range(2), fetches=True)
    assert_same_model(wrapper, twin)


@on_ranks
def test_adam_defers_updates_and_the_report_names_the_sharded_tables():
    with gqt.enable(quiet=True):
        wrapper = wrap()
        optimizer = gqt.optim.AdamW(wrapper.parameters())
        train(wrapper, optimizer)
    report = gqt.explain()
    assert [(table.name, table.num_quick_steps) for table in report.tables] == [
        ("shard of table.weight", 5),
        ("shard of bag.weight", 5),
    ]
    assert "sharded: bag.weight, table.weight; all other parameters are replicated" in str(report)
    assert 0 < report.exchange.sent_bytes < report.exchange.dense_bytes / 10
    assert len(optimizer.state[wrapper.module.table.weight]["exp_avg"]) <= ROWS // 3 + 1


@pytest.mark.parametrize(("kind", "name"), [("dense", "AdamW"), ("sparse", "Adagrad"), ("keyed", "SparseAdam")])
@on_ranks
def test_optimizer_from_before_the_wrapper_keeps_its_state(kind, name):
    model = gqt.sparsify(from_rank_0(Model(kind)))
    twin = copy.deepcopy(model)
    optimizer, its_optimizer = (getattr(gqt.optim, name)(one.parameters(), 0.05) for one in (model, twin))
    train(model, optimizer, range(3))
    train(wrapper := wrap(model), optimizer, range(3, 6))
    train(twin, its_optimizer, range(6))
    assert_same_model(wrapper, twin)


CLIPS = {
    "pytorchs": lambda parameters: nn.utils.clip_grad_norm_(parameters, 0.1),
    "foreach": lambda parameters: nn.utils.clip_grad_norm_(parameters, 0.1, "inf", foreach=True),
    "ours": lambda parameters: gqt.clip_grad_norm_(parameters, 0.1, 1),
    "by value": lambda parameters: nn.utils.clip_grad_value_(parameters, 0.01),
    "by hand": lambda parameters: [one.grad.data.div_(1 + one.grad.data.norm(2)).norm() for one in parameters],
}


@pytest.mark.parametrize(
    ("kind", "clip"), [*(("dense", clip) for clip in CLIPS), ("sparse", "ours"), ("keyed", "ours")]
)
@on_ranks
def test_clipping_sees_the_whole_accumulated_gradient(kind, clip):
    wrapper, twin = wrap_with_twin(Model(kind))
    backward(wrapper, 0)
    with wrapper.no_sync():
        backward(wrapper, 1)
    backward(wrapper, 2)
    for step in range(3):
        backward(twin, step)
    torch.testing.assert_close(CLIPS[clip](wrapper.parameters()), CLIPS[clip](twin.parameters()))
    for model in wrapper, twin:
        gqt.optim.SGD(model.parameters(), 1).step()
    assert_same_model(wrapper, twin)


class Unusual(Model):
    """Tied, frozen and indexed tables of two dtypes, and bags with offsets and trained factors."""

    def __init__(self):
        super().__init__(mode="max")
        self.sums = nn.EmbeddingBag(ROWS, DIM, mode="sum")
        self.sums.weight = self.table.weight
        self.frozen = nn.Embedding(ROWS, 3).requires_grad_(False)

    def forward(self, ids):
        factors = self.head(self.table.weight[ids.ravel()]).ravel() * self.frozen(ids.ravel().int()).sum(1)
        return super().forward(ids) + self.sums(ids.ravel(), torch.tensor([0, len(ids)]), factors).cos().sum()


@on_ranks
def test_all_kinds_of_lookups_work():
    models = wrap_with_twin(Unusual())
    assert gqt.explain().exchange.sharded_tables == ("bag.weight", "frozen.weight", "table.weight")
    for model in models:
        train(model.to("cpu"), gqt.optim.Adam(model.parameters(), 0.05), range(3))
    assert_same_model(*models)


@on_ranks
def test_listed_tables_are_sharded_beside_replicated_ones():
    model = Model()
    models = wrap_with_twin(model, shard_tables=[model.small, model.bag])
    assert gqt.explain().exchange.sharded_tables == ("bag.weight", "small.weight")
    for one in models:
        train(one, gqt.optim.Adam(one.parameters(), 0.05))
    assert_same_model(*models)


@pytest.mark.parametrize("kind", ["dense", "keyed"])
@on_ranks
def test_deleting_a_model_with_gradients_frees_its_shards(kind):
    wrapper = wrap(Model(kind))
    train(wrapper, gqt.optim.Adagrad(wrapper.parameters()), range(2))
    group = weakref.ref(wrapper.module.table.weight.group)
    del wrapper
    gc.collect()
    assert group() is None


@on_ranks
def test_compiled_model_trains():
    wrapper, twin = wrap_with_twin(Model())
    wrapper.compile(backend="eager")
    for model in wrapper, twin:
        train(model, gqt.optim.Adam(model.parameters(), 0.05), [1, 6])
    torch.compiler.reset()
    assert_same_model(wrapper, twin)


@on_ranks
def test_subgroups_train_as_under_plain_ddp():
    model = Model()
    plain = nn.parallel.DistributedDataParallel(copy.deepcopy(model), process_group=subgroup())
    wrapper = wrap(model, process_group=subgroup())
    for one in plain, wrapper:
        one(batch(1)).backward()
        gqt.optim.SGD(one.parameters(), 1).step()
    assert_same_model(wrapper, plain.module)


@pytest.mark.parametrize("kind", ["dense", "keyed"])
@on_ranks
def test_ranks_evaluate_different_numbers_of_batches(kind):
    wrapper, twin = wrap_with_twin(Model(kind))
    for model in wrapper, twin:
        train(model, gqt.optim.Adagrad(model.parameters(), 0.05), range(2))
        model.train(dist.get_rank() == 1)
    with torch.inference_mode(), wrapper.uneven_lookups():
        for step in range(2 * dist.get_rank()):
            torch.testing.assert_close(wrapper.module(batch(step + 5)), twin(batch(step + 5)))
    with torch.no_grad():
        torch.testing.assert_close(wrapper(batch(1)), twin(batch(1)))


@pytest.mark.parametrize("kind", ["dense", "keyed"])
@on_ranks
def test_gathered_model_and_optimizer_can_be_saved_and_loaded(kind):
    wrapper, twin = wrap_with_twin(Model(kind))
    train(twin, gqt.optim.SparseAdam(twin.parameters(), 0.05))
    train(wrapper, optimizer := gqt.optim.SparseAdam(wrapper.parameters(), 0.05), range(3))
    with wrapper.gathered(optimizer):
        torch.save([wrapper.state_dict(), optimizer.state_dict()], file := io.BytesIO())
    wrapper = wrap(Model(kind))
    optimizer = gqt.optim.SparseAdam(wrapper.parameters())
    weights, state = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
    with wrapper.gathered():
        wrapper.load_state_dict(weights)
    optimizer.load_state_dict(state)
    train(wrapper, optimizer, range(3, 5))
    with torch.inference_mode(), wrapper.gathered():
        assert gqt.freeze(wrapper.module)(batch(1)).isfinite()
    train(wrapper, optimizer, [5])
    assert_same_model(wrapper, twin)


@on_ranks
def test_gathered_keeps_the_changes_of_rank_0_unless_the_block_raises():
    wrapper = wrap()
    table = wrapper.module.table
    with wrapper.gathered():
        table.weight.data.fill_(dist.get_rank() + 7)
    with pytest.raises(KeyError), wrapper.gathered():
        table.weight.data.zero_()
        raise KeyError
    assert (table(torch.arange(ROWS)) == 7).all()


def initialize(model):
    for module in model.table, model.bag:
        if isinstance(module, nn.Embedding | nn.EmbeddingBag):
            module.reset_parameters()


@pytest.mark.parametrize("kind", ["dense", "keyed"])
@on_ranks
def test_meta_tables_do_not_depend_on_the_number_of_ranks(kind):
    states = []
    for group in None, subgroup():
        torch.manual_seed(0)
        model = Model(kind, "meta")
        optimizer = gqt.optim.Adagrad(model.parameters(), initial_accumulator_value=1)
        wrapper = wrap(model, process_group=group)
        initialize(model)
        wrapper(batch(4, rank=0)).backward()
        optimizer.step()
        with wrapper.gathered():
            states.append(model.state_dict())
    torch.testing.assert_close(*states)
    if kind == "dense":
        assert not states[0]["table.weight"][0].any()
        assert 0.9 < states[0]["table.weight"].std() < 1.1


@on_ranks
def test_init_functions_fill_the_whole_table():
    table = wrap(Model(device="meta")).module.table
    inits = {
        lambda weight: nn.init.normal_(weight, 2, std=0.5): (2, 0.5),
        lambda weight: nn.init.uniform_(weight, 1, 2): (1.5, 12**-0.5),
        nn.init.xavier_uniform_: (0, (2 / (ROWS + DIM)) ** 0.5),
        lambda weight: nn.init.constant_(weight, 3): (3, 0),
        nn.init.zeros_: (0, 0),
    }
    for init, (mean, std) in inits.items():
        init(table.weight)
        rows = table(torch.arange(ROWS))
        assert (rows.mean().item(), rows.std().item()) == pytest.approx((mean, std), abs=std / 10)


@on_ranks
def test_new_wrapper_takes_over_the_shards():
    model = Model()
    model.head.requires_grad_(False)
    wrapper, twin = wrap_with_twin(model)
    optimizer, its_optimizer = (gqt.optim.Adam(one.parameters(), 0.05) for one in (model, twin))
    for _ in range(2):
        train(wrapper, optimizer)
        train(twin, its_optimizer)
        twin.requires_grad_(True)
        wrapper = wrap(model.requires_grad_(True))
    assert_same_model(wrapper, twin)


class Checkpointed(Model):
    def forward(self, ids):
        table = self.bag if len(ids) % 2 else self.table
        with gqt.fetch(self, {table: ids}):
            return checkpoint(lambda: self.head(table(ids).sin()).sum(), use_reentrant=False)


@on_ranks
def test_activation_checkpointing_repeats_fetched_lookups_locally():
    models = wrap_with_twin(Checkpointed(), find_unused_parameters=True)
    for model in models:
        train(model, gqt.optim.SGD(model.parameters(), 0.05))
    assert_same_model(*models)


@pytest.mark.parametrize("device", ["cpu", "meta"])
@on_ranks
def test_new_adagrad_reloads_its_own_state_without_allocating_a_table(device):
    model = Model(device=device)
    if device == "cpu":
        wrap(model)
    optimizer = gqt.optim.Adagrad(model.parameters(), initial_accumulator_value=2)
    wrapper = wrap(model)
    initialize(model)
    assert "sum" not in optimizer.state_dict()["state"][0]
    optimizer.load_state_dict(optimizer.state_dict())
    with wrapper.gathered():
        twin = copy.deepcopy(model)
    train(wrapper, optimizer)
    train(twin, torch.optim.Adagrad(twin.parameters(), initial_accumulator_value=2))
    assert_same_model(wrapper, twin)


@on_ranks
def test_distributed_checkpoint_sees_that_a_gathered_optimizer_is_new(tmp_path):
    from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

    wrapper = wrap(nn.Embedding(ROWS, DIM))
    optimizer = gqt.optim.Adam(wrapper.parameters())
    gqt.save_checkpoint(tmp_path, wrapper, optimizer)
    with wrapper.gathered(optimizer):  # That package loads only the entries that this function returns.
        assert get_optimizer_state_dict(wrapper, optimizer)["state"]["weight"]["exp_avg"].shape == (ROWS, DIM)


@pytest.mark.parametrize("gathers_state", [False, True])
@on_ranks
def test_id_that_is_removed_and_assigned_inside_gathered_starts_afresh(gathers_state):
    models = wrapper, twin = wrap_with_twin(Model("keyed"))
    optimizers = [gqt.optim.Adagrad(model.parameters(), 0.05) for model in models]
    ids = torch.arange(50, 500, 50)
    for pair in zip(models, optimizers, strict=True):
        train(*pair)
    with wrapper.gathered(optimizers[:gathers_state]):
        for model in [twin] if dist.get_rank() else [twin, wrapper.module]:
            model.table.remove(ids)
            model.table.assign(ids, torch.ones(len(ids), DIM))
    for pair in zip(models, optimizers, strict=True):
        train(*pair)
    assert_same_model(wrapper, twin)
