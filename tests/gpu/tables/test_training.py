"""What programs on a GPU do gives PyTorch's result, and keeps the updates sparse."""

import copy
import functools
import io

import pytest
import torch
from torch import nn

import gradquorum.torch as gqt
from tests.examples import FOLDER
from tests.gpu.support import assert_same_bits, host_waits, on_host, zipf_ids
from tests.gpu.tables.training import (
    DIM,
    ROWS,
    WAYS,
    assert_like_pytorch,
    batch,
    is_deferring,
    loss_of,
    new_model,
    optimizers_for,
    report,
    train,
    values,
)
from tests.interpreters import run_python

ADAM = {"lr": 0.01, "eps": 1e-4}
OPTIONS = {"Adam": ADAM, "AdamW": ADAM, "SparseAdam": ADAM, "Adagrad": ADAM, "SGD": {"lr": 0.1}}


def trained(device, way, name="AdamW", steps=range(5), dtype=torch.float32, **options):
    model = new_model(device, dtype=dtype)
    with optimizers_for(model, way) as optim:
        train(model, getattr(optim, name)(model.parameters(), **OPTIONS[name], **options), steps)
    return values(model)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("Adam", {"dtype": torch.float64}),
        ("Adam", {"maximize": True}),
        ("AdamW", {"foreach": True}),
        ("AdamW", {"fused": True}),
        ("SGD", {}),
        ("SGD", {"fused": True}),
        ("Adagrad", {"lr_decay": 0.1}),
    ],
    ids=str,
)
def test_optimizer_updates_only_the_touched_rows(device, way, name, options):
    assert_like_pytorch(lambda way: trained(device, way, name, **options), way, 4)


def test_adam_with_an_l2_penalty_updates_all_rows_without_a_dense_gradient(device):
    model = gqt.sparsify(new_model(device))
    train(model, gqt.optim.Adam(model.parameters(), **ADAM, weight_decay=0.1))
    assert report().num_fused_steps == 5 and model[0].weight.grad.content.dense is None
    torch.testing.assert_close(values(model), trained(device, "plain", "Adam", weight_decay=0.1))


@pytest.mark.parametrize("padding_idx", [None, 0])
@pytest.mark.parametrize("name", ["SparseAdam", "Adagrad"])
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.filterwarnings("ignore:Sparse invariant checks")
def test_sparse_gradient_gets_a_fused_update(device, way, name, padding_idx):
    def program(way):
        model = new_model(device, sparse=True, padding_idx=padding_idx)
        with optimizers_for(model, way) as optim:
            train(model, getattr(optim, name)(model[0].parameters(), **OPTIONS[name]))
        return values(model)

    assert_like_pytorch(program, way, 5)


@pytest.mark.parametrize("name", ["RowWiseAdagrad", "SparseAdam", "Adam"])
def test_our_optimizer_trains_a_sparse_table_and_dense_layers_as_on_the_cpu(device, name, monkeypatch):
    def program(device):
        model = new_model(device, sparse=True)
        optimizer = getattr(gqt.optim, name)(model.parameters(), **ADAM, weight_decay=0.1)
        left_to_pytorch, stepper = [], optimizer._stepper_class
        step = stepper._step_unfused
        with monkeypatch.context() as patch:
            patch.setattr(stepper, "_step_unfused", lambda *args: left_to_pytorch.extend(args[1]) or step(*args))
            train(model, optimizer)
        return values(model), {one.shape for group in left_to_pytorch for one in group["params"]}

    got, shapes = program(device)
    assert shapes == {(4, DIM), (4,), (1, 4), (1,)}
    with on_host():
        torch.testing.assert_close(got, program("cpu")[0])


@pytest.mark.parametrize("way", WAYS)
def test_stacks_get_sparse_updates(device, way):
    def program(way):
        torch.manual_seed(0)
        sizes, options = [200, 100], {"padding_idx": [None, 1], "device": device}
        model = nn.ModuleList(
            [gqt.StackedEmbedding(sizes, DIM, **options), gqt.StackedEmbeddingBag(sizes, DIM, **options)]
        )
        with optimizers_for(model, way) as optim:
            optimizer = optim.Adam(model.parameters(), **ADAM)
            for number in range(4):
                ids = zipf_ids(12, 100, torch.Generator().manual_seed(number)).view(6, 2).to(device)
                optimizer.zero_grad()
                (model[0](ids) * model[1]([ids, ids.flip(0)])).sin().sum().backward()
                optimizer.step()
        return values(model)

    assert_like_pytorch(program, way, 6)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(("name", "fused"), [("AdamW", None), ("AdamW", True), ("SGD", True)])
@pytest.mark.parametrize("clips", [False, True])
def test_mixed_precision_skips_an_overflow(device, way, name, fused, clips):
    def program(way):
        model, scaler = new_model(device), torch.amp.GradScaler(device.type, init_scale=256.0)
        with optimizers_for(model, way) as optim:
            optimizer = getattr(optim, name)(model.parameters(), **OPTIONS[name], fused=fused)
            for number in range(5):
                optimizer.zero_grad()
                ids = batch(number, model)
                with torch.autocast(device.type, torch.bfloat16):
                    rows = model[0](ids)
                    loss = model[1:](rows).float().square().mean()
                if number == 2:  # Only the table's gradient overflows.
                    rows.register_hook(lambda grad: grad * torch.inf)
                scaler.scale(loss).backward()
                if clips:
                    scaler.unscale_(optimizer)
                    nn.utils.clip_grad_norm_(model.parameters(), 0.05)
                scaler.step(optimizer)
                scaler.update()
            assert scaler.get_scale() == 128
            return values(model), model[0].weight.grad.norm()

    assert_like_pytorch(program, way, 3, tolerance=2e-3)


@pytest.mark.parametrize("way", WAYS)
def test_gradients_accumulate_under_a_schedule(device, way):
    def program(way):
        model = new_model(device)
        with optimizers_for(model, way) as optim:
            optimizer = optim.AdamW(model.parameters(), **ADAM)
            schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.02, 6)
            for number in range(10):
                loss_of(model, batch(number, model)).backward()
                if number % 2:
                    optimizer.step()
                    schedule.step()
                    optimizer.zero_grad(set_to_none=number > 4)
        return values(model)

    assert_like_pytorch(program, way, 4)


@pytest.mark.parametrize("way", WAYS)
def test_evaluation_builds_no_dense_gradient_afterward(device, way):
    def program(way):
        model = new_model(device)
        with optimizers_for(model, way) as optim:
            optimizer = optim.AdamW(model.parameters(), **ADAM)
            train(model, optimizer, range(3))
            with torch.inference_mode():
                scores = [model(batch(0, model)) for _ in range(70)]
            assert way == "plain" or not is_deferring(model)
            train(model, optimizer, range(3, 4))
            assert way == "plain" or model[0].weight.grad.content.dense is None
            train(model, optimizer, range(4, 6))
        assert_same_bits(scores[0], scores[-1])
        return values(model), scores[0]

    assert_like_pytorch(program, way, 4)


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("fused", [None, True])
def test_saved_run_resumes_with_the_same_bits_and_also_without_gradquorum(device, way, fused):
    def resumed(way):
        model = new_model(device)
        with optimizers_for(model, way) as optim:
            optimizer = optim.AdamW(model.parameters(), fused=fused)
            saved = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
            model.load_state_dict(saved[0])
            optimizer.load_state_dict(saved[1])
            train(model, optimizer, range(3, 6))
        return values(model)

    model, file = new_model(device), io.BytesIO()
    with optimizers_for(model, way) as optim:
        optimizer = optim.AdamW(model.parameters(), **ADAM, fused=fused)
        train(model, optimizer, range(3))
        torch.save((model.state_dict(), optimizer.state_dict()), file)
        train(model, optimizer, range(3, 6))
    assert report().num_quick_steps == 4
    torch.testing.assert_close(resumed(way), values(model), rtol=0, atol=0)
    torch.testing.assert_close(resumed("plain"), values(model))


def test_checkpoint_folder_resumes(device, tmp_path):
    def prepared():
        model = gqt.sparsify(new_model(device))
        return model, gqt.optim.AdamW(model.parameters(), **ADAM, fused=True)

    train(*(first := prepared()), range(3))
    gqt.save_checkpoint(tmp_path, *first)
    gqt.load_checkpoint(tmp_path, *(second := prepared()))
    train(*second, range(3, 6))
    assert is_deferring(second[0])
    torch.testing.assert_close(values(second[0]), trained(device, "plain", steps=range(6)))


@pytest.mark.cuda
@pytest.mark.parametrize("way", WAYS)
def test_model_moves_after_its_optimizer_is_made_and_back_with_deferred_updates(device, way):
    def program(way):
        model, seen = new_model("cpu"), []
        if way == "sparsify":
            gqt.sparsify(model, min_numel=1)
        with optimizers_for(model, way) as optim:
            optimizer = optim.AdamW(model.parameters(), **ADAM)
            for steps in range(3), range(3, 6):
                train(model.to(device), optimizer, steps)
                seen.append(model.cpu()(torch.arange(ROWS)).detach())
            other = optim.AdamW(model.parameters())
            other.load_state_dict(optimizer.state_dict())
            train(model, other, range(6, 9))
        return values(model), seen

    assert_like_pytorch(program, way, 4)


@pytest.mark.cuda
@pytest.mark.parametrize("way", WAYS)
def test_table_on_the_host_trains_beside_layers_on_the_gpu(device, way):
    def program(way):
        model = new_model(device, rows=40_000)
        model[0].cpu()
        with optimizers_for(model, way) as optim:
            optimizer = optim.AdamW(model.parameters(), **ADAM)
            for number in range(5):
                optimizer.zero_grad()
                model[1:](model[0](batch(number, model)).to(device)).square().mean().backward()
                optimizer.step()
        return values(model)

    assert_like_pytorch(program, way, 4)


@pytest.mark.cuda
def test_example_with_a_table_on_the_host_runs():
    assert "19 sparse updates" in run_python(FOLDER / "host_table.py", "--rows=20000", "--steps=20").stdout


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_loader_leaves_the_updates_deferred(device):
    model = gqt.sparsify(new_model(device))
    optimizer = gqt.optim.AdamW(model.parameters(), **ADAM)
    train(model, optimizer, range(3))
    assert list(torch.utils.data.DataLoader([1, 2], None, num_workers=1, multiprocessing_context="fork")) == [1, 2]
    assert is_deferring(model)
    train(model, optimizer, range(3, 5))
    assert report().num_quick_steps == 4
    torch.testing.assert_close(values(model), trained(device, "plain"))


def test_sparse_gradients_of_two_tables_share_no_memory(device):
    bags = gqt.sparsify(nn.ModuleList(nn.EmbeddingBag(ROWS, DIM, mode="sum", sparse=True) for _ in range(2)).to(device))
    ids = torch.tensor([[7], [1]], device=device)
    (bags[0](ids) + bags[1](ids)).backward(torch.ones(2, DIM, device=device))
    bags[0].weight.grad._values().zero_()
    assert bags[1].weight.grad._values().eq(1).all()


def test_deferring_may_begin_in_inference_mode(device):
    model = gqt.sparsify(new_model(device))
    train(model, optimizer := gqt.optim.AdamW(model.parameters(), **ADAM), range(1))
    optimizer.zero_grad()
    loss_of(model, batch(1, model)).backward()
    torch.inference_mode()(optimizer.step)()
    train(model, optimizer, range(2, 5))
    torch.testing.assert_close(values(model), trained(device, "plain"))


def test_two_runs_have_the_same_bits(device):
    def run():
        model = gqt.sparsify(new_model(device, rows=4 * ROWS))
        optimizer = gqt.optim.AdamW(model[0].parameters())
        generator = torch.Generator().manual_seed(0)
        for number in range(3):
            optimizer.zero_grad()
            model[0](batch(number, model, 1000)).backward(torch.randn(1000, DIM, generator=generator).to(device))
            optimizer.step()
        assert is_deferring(model)
        return model[0].weight

    assert_same_bits(run(), run())


@pytest.mark.long
@pytest.mark.parametrize("num_steps", [200, pytest.param(2000, marks=pytest.mark.cuda)])
def test_table_is_as_close_to_float64_as_pytorchs_float32(device, num_steps):
    def moves(way, dtype):
        table = nn.Sequential(new_model(device, dtype=dtype)[0])
        first = values(table)[0]
        generator = torch.Generator().manual_seed(0)
        with optimizers_for(table, way) as optim:
            optimizer = optim.AdamW(table.parameters())
            schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.01, num_steps + 1)
            for number in range(num_steps):
                gradient = torch.randn(4, DIM, generator=generator) * 0.1 ** torch.arange(DIM)
                optimizer.zero_grad()
                table(batch(number, table, 4)).backward(gradient.to(device, dtype))
                optimizer.step()
                schedule.step()
        return (values(table)[0] - first).double()

    exact = moves("plain", torch.float64)
    ours, theirs = ((moves(way, torch.float32) - exact).norm() for way in ("sparsify", "plain"))
    assert ours <= theirs and report().num_quick_steps == num_steps - 1


LOOKUPS = {
    "embedding": lambda weight, ids: nn.functional.embedding(ids, weight, padding_idx=0),
    "index": lambda weight, ids: weight[ids],
    "bags": lambda weight, ids: nn.functional.embedding_bag(ids.view(4, -1), weight),
    "offsets": lambda weight, ids: nn.functional.embedding_bag(ids, weight, ids[:1] * 0, padding_idx=0),
}


def test_bags_of_one_size_are_pooled_without_a_second_sort(device):
    weight = gqt.sparsify(new_model(device))[0].weight
    assert nn.functional.embedding_bag(torch.tensor([[7, 1]], device=device), weight).grad_fn.name() == "MeanBackward1"


def test_bags_with_more_ids_than_rows_are_left_to_pytorch(device):
    weight = gqt.sparsify(new_model(device))[0].weight
    ids = torch.zeros(ROWS, 2, dtype=torch.int64, device=device)
    assert nn.functional.embedding_bag(ids, weight).grad_fn.name().startswith("EmbeddingBagBackward")


@pytest.mark.parametrize(("name", "set_to_none"), [*((name, True) for name in LOOKUPS), ("index", False)])
def test_host_waits_once_in_the_backward_pass_and_nowhere_else(device, name, set_to_none):
    model = gqt.sparsify(new_model(device))
    optimizer = gqt.optim.AdamW(model[0].parameters())
    train(model, optimizer, range(3))
    optimizer.zero_grad(set_to_none)
    ids, counts = batch(0, model), []
    look_up = functools.partial(LOOKUPS[name], model[0].weight, ids)
    loss = look_up().sum()
    for call in look_up, torch.no_grad()(look_up), loss.backward, optimizer.step:
        with host_waits() as waits:
            call()
        counts.append(waits.count)
    reads_of_count = device.type == "cpu"  # The step count is on the host, which the interpreter cannot tell.
    assert counts == [0, 0, 1, reads_of_count] and is_deferring(model)


@pytest.mark.cuda
@pytest.mark.parametrize("way", WAYS)
def test_adam_needs_three_tables_of_memory_after_the_first_step(device, way):
    before = torch.cuda.memory_allocated()
    model = nn.Sequential(nn.Embedding(1_000_000, 64, device=device))
    with optimizers_for(model, way) as optim:
        optimizer = optim.AdamW(model.parameters())
        for number in range(8):
            model(batch(number, model)).sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            if number == 0:
                torch.cuda.reset_peak_memory_stats()
            if number == 4:
                model.state_dict()
        assert torch.cuda.max_memory_allocated() - before < 3.2 * 4 * 64e6


def test_copy_of_a_sparsified_model_trains_alike(device):
    model = gqt.sparsify(new_model(device))
    train(model, gqt.optim.AdamW(model.parameters(), **ADAM), range(3))
    models = model, copy.deepcopy(model)
    for one in models:
        optimizer = gqt.optim.AdamW(one.parameters(), **ADAM)
        train(one, optimizer, range(3))
        assert is_deferring(one)
    torch.testing.assert_close(*map(values, models), rtol=0, atol=0)
