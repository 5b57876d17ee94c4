"""Misuse of sharded tables raises a clear error, and nothing takes a shard for the table."""

import copy
import datetime
import pickle
import tempfile
import threading
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

import gradquorum as gq
import gradquorum.torch as gqt
from gradquorum.torch.sharding import channel
from tests.torch.ddp.forked_ranks import RaisedError
from tests.torch.sharding.support import (
    DIM,
    ROWS,
    Model,
    assert_same_model,
    backward,
    batch,
    call_on_ranks,
    on_ranks,
    rejects,
    train,
    wrap,
    wrap_with_twin,
)

pytestmark = pytest.mark.linux


@pytest.mark.parametrize("kind", ["dense", "keyed"])
@on_ranks
def test_whole_table_uses_raise_at_once_and_change_nothing(kind):
    models = wrapper, twin = wrap_with_twin(Model(kind))
    optimizers = optimizer, _ = [gqt.optim.Adagrad(model.parameters()) for model in models]
    for pair in zip(models, optimizers, strict=True):
        train(*pair, range(2))
    table = wrapper.module.table
    weight = table.weight
    uses = [wrapper.state_dict, optimizer.state_dict, wrapper.float, weight.norm, weight.detach, weight.numpy]
    uses += [
        lambda: weight.data.sum(),
        lambda: weight[3],
        lambda: torch.ones(DIM) @ weight.T,
        lambda: gqt.freeze(table),
    ]
    uses += [lambda: pickle.dumps(wrapper), lambda: copy.deepcopy(wrapper), lambda: pickle.dumps(optimizer)]
    uses += [weight.grad.std, lambda: weight.grad.add_(1), lambda: weight.grad.norm(dim=1), weight.grad.t]
    uses += [lambda: pickle.dumps(weight.grad), lambda: weight.grad.clamp_(1, 2)]
    if kind == "keyed":
        uses += [lambda: len(table), lambda: 3 in table, table.export_rows, lambda: table.remove([3])]
    for use in uses if dist.get_rank() == 1 else []:
        with rejects("sharded over the ranks"):
            use()
    if kind == "keyed":
        with pytest.raises((gq.InvalidArgumentError, RuntimeError), match="gathered"):
            table.load_state_dict(twin.table.state_dict())
    with wrapper.gathered():
        with rejects(r"gathered\(optimizer\)"):
            optimizer.state_dict()
        with rejects("train outside"):
            optimizer.step()
    for pair in zip(models, optimizers, strict=True):
        train(*pair, range(2))
    assert_same_model(wrapper, twin)


@on_ranks
def test_bad_id_raises_on_its_rank_before_anything_is_sent():
    wrapper, twin = wrap_with_twin(Model())
    table = wrapper.module.table
    if dist.get_rank() == 1:
        with rejects("table.weight: expected ids from 0 to 1000, got 1001"):
            table(torch.tensor([ROWS]))
        with rejects("got -1"), gqt.fetch(wrapper, {table: [-1]}):
            pass
    torch.testing.assert_close(table(batch(1)), twin.table(batch(1)))


@on_ranks
def test_rows_that_were_not_fetched_or_are_outdated_raise():
    wrapper = wrap()
    model = wrapper.module
    backward(wrapper, 1)
    with gqt.fetch(wrapper, [(model.table, [3]), (model.table, [5])]):
        assert model.table(torch.tensor([5, 3, 5])).shape == (3, DIM)
        with rejects("table.weight: expected ids that were fetched, got 4"):
            model.table(torch.tensor([3, 4]))
        with rejects("bag.weight: expected ids that were fetched"):
            model.bag(torch.tensor([[3]]))
        gqt.optim.SGD(wrapper.parameters()).step()
        with rejects("fetch again after an optimizer step"):
            model.table(torch.tensor([3]))


@on_ranks
def test_different_lookups_raise_on_all_ranks():
    model = wrap().module
    with rejects(r"(?=.*a lookup in bag\.weight)(?=.*a lookup in table\.weight)"):
        (model.bag if dist.get_rank() == 2 else model.table)(batch(1))


def look_up_once_more_on_rank_1():
    wrapper = wrap()
    loss = wrapper(batch(1))
    if dist.get_rank() == 1:
        wrapper.module.table(batch(1))
    loss.backward()


def fetch_after_rank_1_has_skipped_the_head():
    wrapper = wrap(nn.Sequential(nn.Embedding(ROWS, DIM), nn.Linear(DIM, 1)))
    wrapper.module[1].requires_grad_(dist.get_rank() == 0)
    for _ in range(2):
        with gqt.fetch(wrapper, {wrapper.module[0]: batch(1)}):
            wrapper(batch(1)).sum().backward()


def shard_only_on_rank_0():
    wrap(shard_tables=dist.get_rank() == 0)


@pytest.mark.parametrize(
    ("program", "message"),
    [
        (look_up_once_more_on_rank_1, "lookup in table.weight, but rank 0 has reached the end of a backward pass"),
        (fetch_after_rank_1_has_skipped_the_head, "Pass find_unused_parameters=True"),
        (shard_only_on_rank_0, r"(?=.*'table.weight' \(dense)(?=.*'table.weight' \(sharded)"),
    ],
)
def test_mismatch_is_named_although_another_rank_waits_in_pytorch(program, message):
    with pytest.raises(RaisedError, match=message):
        call_on_ranks(2, program)


@on_ranks
def test_tables_of_different_sizes_raise_on_all_ranks():
    with rejects(r"(?=.*\[1001, 4\])(?=.*\[1002, 4\])"):
        wrap(nn.Embedding(ROWS + (dist.get_rank() == 2), DIM))


@on_ranks
def test_waiting_lookup_logs_the_likely_cause_and_goes_on():
    wrapper, twin = wrap_with_twin(Model())
    if dist.get_rank():
        dist.barrier()
        rows = wrapper.module.table(batch(1))
    else:
        has_logged = threading.Event()

        def release_the_others(message, *arguments):
            if not has_logged.is_set():
                assert "to reach a lookup in table.weight" in message % arguments
                has_logged.set()
                dist.barrier()

        with (
            mock.patch.object(channel, "_PATIENCE", datetime.timedelta(milliseconds=10)),
            mock.patch.object(channel._logger, "warning", release_the_others),
        ):
            rows = wrapper.module.table(batch(1))
    torch.testing.assert_close(rows, twin.table(batch(1)))


@pytest.mark.parametrize("kind", ["dense", "keyed"])
@on_ranks
def test_counts_and_ids_from_other_ranks_are_checked(kind):
    table = wrap(Model(kind)).module.table
    group, ids = table.weight.group, torch.arange(30)
    if dist.get_rank() == 1:
        group.channel.announce("a lookup in table.weight", -5)
    else:
        with rejects("table.weight: rank 1 sent an invalid row count, -5"):
            table(ids)
    table = wrap(Model(kind)).module.table
    if dist.get_rank() == 1:
        table.weight.shard.local_ids = lambda ids: ids + ROWS
    with rejects("table.weight: rank 1 sent ids that rank . does not own"):
        table(ids)


@on_ranks
def test_unsupported_options_are_rejected_before_sharding():
    model = Model()
    model.bag.max_norm = 1.0
    cases = {
        "static_graph is set": {"static_graph": True},
        "'bag.weight' cannot be sharded, because it has max_norm": {"shard_tables": [model.bag]},
        "expected embeddings .* got Linear": {"shard_tables": [model.head]},
        "expected True, False or a list": {"shard_tables": model.table},
    }
    for message, options in cases.items():
        with rejects(message):
            wrap(model, **options)
        assert type(model.table.weight) is nn.Parameter


@on_ranks
def test_only_sharded_tables_may_be_on_meta():
    with rejects(r"but 'head\.weight' is"):
        wrap(Model().to("meta"))


@on_ranks
def test_wrapper_with_buffers_rejects_uneven_calls():
    wrapper = wrap(nn.Sequential(nn.EmbeddingBag(ROWS, DIM), nn.BatchNorm1d(DIM)))
    with torch.no_grad(), wrapper.uneven_lookups(), rejects("call ddp.module"):
        wrapper(batch(2))


@on_ranks
def test_unsupported_training_is_rejected_and_changes_nothing():
    wrapper, twin = wrap_with_twin(Model())
    optimizer = gqt.optim.SGD(wrapper.parameters())
    with rejects("join: sharded tables need all ranks"):
        wrapper.join()
    with rejects("communication hook"):
        wrapper.register_comm_hook(None, lambda state, bucket: None)
    with rejects("another wrapper has sharded"):
        wrap(wrapper.module, shard_tables=False)
    wrapper.module(batch(1)).backward()
    with rejects("not the inner model"):
        optimizer.step()
    scaler = torch.GradScaler("cpu")
    scaler.scale(wrapper(batch(1))).backward()
    with rejects("GradScaler does not support"):
        scaler.step(optimizer)
    with rejects("torch.optim.AdamW does not support the sharded table 'table.weight'"):
        torch.optim.AdamW(wrapper.parameters()).step()
    assert_same_model(wrapper, twin)


@on_ranks
def test_state_dict_that_training_has_made_inconsistent_raises():
    wrapper, twin = wrap_with_twin(Model())
    optimizer = gqt.optim.Adagrad(wrapper.parameters())
    with wrapper.gathered(optimizer):
        kept = wrapper.module.state_dict(), optimizer.state_dict()
        copied = copy.deepcopy(kept)
    with wrapper.gathered():
        only_the_table = wrapper.module.table.state_dict()
    torch.testing.assert_close(kept[0], copied[0])
    train(wrapper, optimizer, [1])
    for state in *kept, only_the_table:
        with rejects("outdated"):
            pickle.dumps(state)
    with pytest.raises(RuntimeError, match=r"copy\.deepcopy"), wrapper.gathered():
        wrapper.module.load_state_dict(kept[0])
    wrapper.module.load_state_dict(copied[0])
    assert_same_model(wrapper, twin)


@on_ranks
def test_loss_that_needs_a_whole_table_is_told_to_replicate_it():
    with rejects(r"shard_tables=\[\.\.\.\].*arange.*weight_decay"):
        wrap().module.table.weight.norm()


@on_ranks
def test_sharding_nothing_warns():
    models = {"neither float32": Model().bfloat16(), "nn.Embedding": nn.ParameterList([torch.ones(ROWS, DIM)])}
    for reason, model in models.items():
        with mock.patch.object(channel._logger, "warning") as warning:
            wrap(model)
        assert reason in warning.call_args.args[1]


@on_ranks
def test_saved_tensors_that_training_has_made_inconsistent_raise():
    wrapper = wrap()
    with wrapper.gathered():
        kept = list(wrapper.state_dict().values())
    train(wrapper, gqt.optim.SGD(wrapper.parameters()))
    for name, tensor in zip(["table.weight", "bag.weight"], kept, strict=False):
        with rejects(f"outdated copy of {name}"):
            tensor.sum()


@on_ranks
def test_failed_save_leaves_the_earlier_file():
    wrapper = wrap()
    with wrapper.gathered():
        kept = wrapper.state_dict()
    with tempfile.NamedTemporaryFile() as file:
        torch.save(kept, file.name)
        train(wrapper, gqt.optim.SGD(wrapper.parameters()))
        with rejects("outdated copy of table.weight"):
            torch.save(kept, file.name)
        assert torch.load(file.name).keys() == kept.keys()
