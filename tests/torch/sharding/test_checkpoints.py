"""Checkpoints of sharded tables load anywhere, and a save or a load fails on all ranks or on none."""

import contextlib
import errno
import os
import re
import signal
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

import gradquorum as gq
import gradquorum.torch as gqt
from gradquorum.tables import checkpoint
from tests.torch.ddp.forked_ranks import RaisedError
from tests.torch.sharding.support import DIM, ROWS, Model, batch, call_on_ranks, on_ranks, rejects, train, wrap
from tests.torch.sharding.test_training import CASES, dense_state

pytestmark = pytest.mark.linux

GOLDEN = Path(__file__).with_name("golden_checkpoint")
KINDS = pytest.mark.parametrize(("kind", "name"), [("dense", "AdamW"), ("keyed", "Adagrad")])


def only_on(rank, context):
    return context if dist.get_rank() == rank else contextlib.nullcontext()


def trained(kind="dense", name="AdamW", options=None, *, steps=3, seed=0, is_sharded=True):
    """Return a model and its optimizer. They have the same values whether they are sharded or not.

    With a `kind` such as "one keyed", the second table is replicated.
    """
    torch.manual_seed(seed)
    model = Model(kind.removeprefix("one "), "meta" if kind == "meta" and is_sharded else "cpu")
    model.table.requires_grad_(kind != "frozen")
    if kind == "tied":
        model.bag.weight = model.table.weight
    if is_sharded:
        model = wrap(model, shard_tables=[model.table] if kind.startswith("one ") else True)
        if kind == "meta":
            model.module.table.reset_parameters()
            model.module.bag.reset_parameters()
    optimizer = getattr(gqt.optim, name)(model.parameters(), 0.05, **options or {})
    train(model, optimizer, range(steps))
    return model, optimizer


def state_of(model, optimizer):
    with model.gathered(optimizer) if hasattr(model, "gathered") else contextlib.nullcontext():
        state = getattr(model, "module", model).state_dict() | dense_state(optimizer)
        return {str(key): one.clone().numpy() for key, one in state.items()}


def assert_state(training, expected):
    torch.testing.assert_close(state_of(*training), expected, rtol=0, atol=0)


def assert_train_alike(*trainings):
    for training in trainings:
        train(*training, range(3, 6))
    torch.testing.assert_close(*(state_of(*training) for training in trainings))


def save(folder, case):
    gqt.save_checkpoint(folder, *(training := trained(*case)), extra=dist.get_rank())
    return state_of(*training)


def resume(folder, case, expected):
    plain = trained(*case, steps=2, seed=1, is_sharded=False)
    gqt.load_checkpoint(folder / "ranks", *plain)
    assert_state(plain, expected)
    if dist.get_rank() == 0:
        # The files of large tensors end in the middle of a row.
        with mock.patch.multiple(checkpoint, SPLIT_BYTES=10_000, _SPLIT_PART_BYTES=20_001):
            gqt.save_checkpoint(folder / "plain", *plain, extra=0)
    for source, steps in ("ranks", 0), ("ranks", 3), ("plain", 0), ("plain", 3):
        wrapper, optimizer = training = trained(*case, steps=steps, seed=2)
        assert gqt.load_checkpoint(folder / source, wrapper if steps else wrapper.module, optimizer) == 0
        gqt.load_checkpoint(folder / source, *plain)
        if steps:
            assert_state(training, expected)
        assert_train_alike(training, plain)


OTHER_TABLES = "frozen", "tied", "meta", "one sparse"
CI_CASES = [
    *((kind, "AdamW") for kind in OTHER_TABLES),
    *(case for case in CASES if case[2]),
    ("sparse", "RowWiseAdagrad", {}),
    ("one keyed", "SparseAdam"),
]
SOAK_CASES = [case for case in CASES if case not in CI_CASES] + [(kind, "Adagrad") for kind in OTHER_TABLES]


@pytest.mark.one_case
@pytest.mark.parametrize("case", CI_CASES + [pytest.param(one, marks=pytest.mark.soak) for one in SOAK_CASES], ids=str)
def test_checkpoint_of_three_ranks_resumes_on_two_and_in_one_process_and_back(case, tmp_path):
    expected = call_on_ranks(3, save, folder=tmp_path / "ranks", case=case)[0]
    call_on_ranks(2, resume, folder=tmp_path, case=case, expected=expected)
    ids = expected.get("table.ids", list(range(ROWS)))
    with gq.load_tables(tmp_path / "ranks") as tables:
        assert (tables.lookup({"table.weight": ids})["table.weight"] == expected["table.weight"]).all()


@KINDS
@on_ranks
def test_saving_and_loading_only_the_model_keep_the_optimizers_state(kind, name, tmp_path):
    wrapper, _ = training = trained(kind, name)
    gqt.save_checkpoint(tmp_path / "both", *training)
    gqt.save_checkpoint(tmp_path / "model", wrapper)
    gqt.save_checkpoint(tmp_path / "submodule", wrapper.module.table)
    gqt.load_checkpoint(tmp_path / "both", wrapper)
    gqt.load_checkpoint(tmp_path / "model", wrapper)
    gqt.load_checkpoint(tmp_path / "submodule", table := Model(kind).table)
    plain = trained(kind, name, is_sharded=False)
    torch.testing.assert_close(table.state_dict(), plain[0].table.state_dict())
    assert_train_alike(training, plain)


@on_ranks
def test_checkpoint_of_a_replicated_wrapper_with_sparse_momentum_loads_into_shards(tmp_path):
    case = "sparse", "SGD", {"momentum": 0.9}
    model, optimizer = trained(*case, is_sharded=False)
    replicated = wrap(model, shard_tables=False)
    if dist.get_rank() == 0:
        gqt.save_checkpoint(tmp_path, replicated, optimizer)
        assert "table:module.table.weight" in checkpoint.read_manifest(tmp_path).split
    gqt.load_checkpoint(tmp_path, *(training := trained(*case, seed=1)))
    assert_train_alike(training, (replicated, optimizer))


def tiny(is_sharded):
    table = nn.Embedding.from_pretrained(torch.arange(7.0)[:, None], freeze=False)
    model = wrap(table, shard_tables=[table]) if is_sharded else table
    return model, gqt.optim.Adam(model.parameters(), amsgrad=True)


def tiny_after_a_step(is_sharded):
    model, optimizer = tiny(is_sharded)
    model(torch.arange(7)).square().sum().backward()
    optimizer.step()
    return model, optimizer


@on_ranks
def test_golden_checkpoints_load():
    for is_sharded in True, False:
        gqt.load_checkpoint(GOLDEN, *(training := tiny(is_sharded)))
        torch.testing.assert_close(state_of(*training), state_of(*tiny_after_a_step(False)))
    first, second = (nn.Sequential(gqt.KeyedEmbedding(1), nn.PReLU()) for _ in range(2))
    trainings = [(model, gqt.optim.Adagrad(model.parameters())) for model in (wrap(first), second)]
    for training in trainings:
        gqt.load_checkpoint(GOLDEN.parent.with_name("golden_checkpoint"), *training)
    assert_state(trainings[0], state_of(*trainings[1]))


@on_ranks
def test_load_drops_fetched_rows_and_adam_defers_again(tmp_path):
    wrapper, _ = training = trained()
    plain = trained(is_sharded=False)
    table, ids = wrapper.module.table, torch.tensor([50])
    gqt.save_checkpoint(tmp_path / "ranks", *training)
    gqt.sparsify(plain[0])
    gqt.load_checkpoint(tmp_path / "ranks", *plain)
    train(*plain)
    assert plain[0].table.weight.deferred.table is not None
    if dist.get_rank() == 0:
        gqt.save_checkpoint(tmp_path / "plain", *plain)
    for source in "ranks", "plain":
        with gqt.fetch(wrapper, {table: ids}):
            gqt.load_checkpoint(tmp_path / source, *training)
            with rejects("expected ids that were fetched, got 50"):
                table(ids)
        train(*training)
        assert table.weight.shard.local.deferred.table is not None


# Faults


@pytest.mark.parametrize(("rank", "writer"), [(0, "_write"), (2, "_write"), (0, "write_manifest")])
@on_ranks
def test_full_disk_on_one_rank_raises_on_all_and_keeps_the_checkpoint(rank, writer, tmp_path):
    expected = save(tmp_path, ())
    files, training = set(tmp_path.iterdir()), trained(seed=1)
    full = mock.patch.object(checkpoint, writer, side_effect=OSError(errno.ENOSPC, "No space left"))
    with only_on(rank, full), pytest.raises(OSError, match="No space left; nothing was saved") as caught:
        gqt.save_checkpoint(tmp_path, *training)
    assert caught.value.errno == errno.ENOSPC
    gqt.load_checkpoint(tmp_path, *training)
    assert_state(training, expected)
    assert set(tmp_path.iterdir()) == files


def die_while_saving(folder, rank):
    dying = mock.patch.object(checkpoint, "_count_nonfinite", lambda _: os.kill(os.getpid(), signal.SIGKILL))
    with only_on(rank, dying):
        gqt.save_checkpoint(folder, *trained(seed=1))


def load_and_save(folder, expected):
    gqt.load_checkpoint(folder, *(training := trained(seed=1)))
    assert_state(training, expected)
    gqt.save_checkpoint(folder, *training)


@pytest.mark.parametrize("rank", [0, 2])
def test_killed_rank_leaves_the_previous_checkpoint(rank, tmp_path):
    expected = call_on_ranks(3, save, folder=tmp_path, case=())[0]
    with pytest.raises((EOFError, RaisedError), match=r"^$|gloo"):
        call_on_ranks(3, die_while_saving, folder=tmp_path, rank=rank)
    call_on_ranks(2, load_and_save, folder=tmp_path, expected=expected)
    assert set(os.listdir(tmp_path)) == {checkpoint.MANIFEST, *checkpoint.read_manifest(tmp_path).files}


@on_ranks
def test_ranks_that_disagree_all_raise(tmp_path):
    wrapper, optimizer = training = trained()
    is_odd = dist.get_rank() == 1
    first, second = tmp_path / "first", tmp_path / "second"
    gqt.save_checkpoint(first, *training)
    with pytest.raises(FileNotFoundError, match="second: no checkpoint"):
        gqt.load_checkpoint(second if is_odd else first, *training)
    gqt.save_checkpoint(second, *training)
    for function in gqt.save_checkpoint, gqt.load_checkpoint:
        with rejects("file system that they share"):
            function(second if is_odd else first, *training)
        with rejects("same model and optimizers"):
            function(first, wrapper, None if is_odd else optimizer)
        with rejects("folder: expected"):
            function(3 if is_odd else first, *training)
        with rejects(f"has reached {function.__name__}"):
            function(first, *training) if is_odd else wrapper.module(batch(1))
    with rejects("extra: expected"):
        gqt.save_checkpoint(first, *training, extra=object() if is_odd else None)
    with pytest.raises(NotADirectoryError):
        gqt.save_checkpoint(first / checkpoint.MANIFEST / "below", *training)
    assert_train_alike(training, trained(is_sharded=False))


@KINDS
@on_ranks
def test_load_that_one_rank_rejects_changes_nothing(kind, name, tmp_path):
    gqt.save_checkpoint(tmp_path, *trained(kind, name, seed=1, steps=5))
    wrapper, optimizer = training = trained(kind, name)
    for register in wrapper.module.register_load_state_dict_post_hook, optimizer.register_load_state_dict_post_hook:
        with contextlib.ExitStack() as stack, pytest.raises((ZeroDivisionError, RuntimeError), match="division"):
            if dist.get_rank() == 1:
                stack.enter_context(register(lambda *_: 1 / 0))
            gqt.load_checkpoint(tmp_path, *training)
    if dist.get_rank() == 0:  # Only the last rank reads this file.
        (tmp_path / checkpoint.read_manifest(tmp_path).tables["bag.weight"].parts[-1].file).write_bytes(b"damaged")
    with rejects("damaged"):
        gqt.load_checkpoint(tmp_path, *training)
    for bag in nn.Embedding(ROWS + 1, DIM), nn.Embedding(ROWS, 1), nn.Identity():
        other = Model(kind)
        other.bag = bag
        if dist.get_rank() == 0:
            gqt.save_checkpoint(tmp_path, other)
        with rejects("bag.weight: "):
            gqt.load_checkpoint(tmp_path, wrapper)
    assert_train_alike(training, trained(kind, name, is_sharded=False))


@KINDS
@on_ranks
def test_shard_is_never_saved_as_the_table(kind, name, tmp_path):
    wrapper, optimizer = training = trained(kind, name)
    with contextlib.suppress(InterruptedError), wrapper.gathered(optimizer):
        if dist.get_rank() == 0:
            gqt.save_checkpoint(tmp_path, *training)
        raise InterruptedError
    for function in gqt.save_checkpoint, gqt.load_checkpoint:
        with wrapper.gathered(), rejects(r"gathered\(optimizer\)"):
            function(tmp_path, *training)
        for submodule in wrapper.module.table, wrapper.module.head:
            with rejects("pass the whole model"):
                function(tmp_path, submodule, optimizer)
        with rejects("one wrapper"):
            function(tmp_path, nn.ModuleList([wrapper, wrap()]))
    with rejects("one optimizer"):
        gqt.save_checkpoint(tmp_path, wrapper, [optimizer, gqt.optim.SGD(wrapper.parameters())])
    gqt.load_checkpoint(tmp_path, *(plain := trained(kind, name, seed=1, is_sharded=False)))
    assert_train_alike(training, plain)


# Memory


def peak_bytes():
    return 1024 * int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1])


def train_meta_table(folder, num_rows):
    """Resume if possible, train and save. Return the peak memory before and after."""
    trained()  # This imports everything.
    Path("/proc/self/clear_refs").write_text("5")  # This resets the peak.
    before = peak_bytes()
    wrapper = wrap(table := nn.Embedding(num_rows, 64, device="meta"))
    optimizer = gqt.optim.Adam(wrapper.parameters())
    ids = torch.arange(0, num_rows, 997)
    if checkpoint.has_checkpoint(folder):
        saved_rows = gqt.load_checkpoint(folder, wrapper, optimizer)
        torch.testing.assert_close(table(ids), saved_rows)
    else:
        table.reset_parameters()
    for _ in range(3):
        optimizer.zero_grad()
        wrapper(ids).square().sum().backward()
        optimizer.step()
    gqt.save_checkpoint(folder, wrapper, optimizer, extra=table(ids).detach())
    return before, peak_bytes()


@pytest.mark.long
@pytest.mark.parametrize(
    ("num_rows", "is_absolute"), [(300_000, False), pytest.param(2_000_000, True, marks=pytest.mark.soak)]
)
def test_meta_table_is_trained_saved_and_resumed_in_less_memory_than_it_takes(num_rows, is_absolute, tmp_path):
    for num_ranks in 3, 2:
        for before, peak in call_on_ranks(num_ranks, train_meta_table, folder=tmp_path, num_rows=num_rows):
            assert (peak if is_absolute else peak - before) < 3 * num_rows * 64 * 4
    assert checkpoint.read_manifest(tmp_path).tables["weight"].num_updates == 6
    for file in tmp_path.iterdir():
        file.unlink()
