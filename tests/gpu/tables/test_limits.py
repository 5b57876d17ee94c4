"""What stays with PyTorch gets its result and a reason. No stream, graph, process or signal sees an outdated row."""

import gc
import pickle
import signal
from multiprocessing.reduction import ForkingPickler

import pytest
import torch
import torch.distributed as dist
from torch import nn

import gradquorum.torch as gqt
from gradquorum.core.gpu import self_check, tables
from gradquorum.torch.kernels import choice, gpu_limits, sizes
from tests.gpu.support import host_waits
from tests.gpu.tables.training import (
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


def adamw(optim, model, **options):
    return optim.AdamW(model.parameters(), lr=0.01, eps=1e-4, **options)


def deferring(device, way="sparsify"):
    """Return a model after three steps, and its optimizer."""
    model = new_model(device)
    with optimizers_for(model, way) as optim:
        train(model, optimizer := adamw(optim, model), range(3))
    return model, optimizer


def assert_left_to_pytorch(device, way, reason, **options):
    results = []
    for each in "plain", way:
        model = new_model(device, **options)
        with optimizers_for(model, each) as optim:
            train(model, adamw(optim, model))
            assert type(model[0].weight) is nn.Parameter
        results.append(values(model))
    torch.testing.assert_close(*results, rtol=0, atol=0)
    if way == "enable":
        table = report()
        assert reason in table.reason and (table.num_steps, table.num_fused_steps) == (5, 0)


@pytest.mark.parametrize("way", WAYS)
def test_small_table_stays_with_pytorch_and_starts_no_check(device, way, monkeypatch):
    monkeypatch.setattr(sizes, "SMALL_GPU_TABLE", 10_000)
    monkeypatch.setattr(gpu_limits, "_warn_of_gpu_fault", None)
    assert_left_to_pytorch(device, way, "too small")


@pytest.mark.parametrize("way", WAYS)
def test_half_precision_table_stays_with_pytorch(device, way):
    assert_left_to_pytorch(device, way, "bfloat16", dtype=torch.bfloat16)


@pytest.mark.parametrize("way", WAYS)
def test_tables_stay_with_pytorch_without_the_environment_variable(device, way, monkeypatch):
    monkeypatch.delenv("GRADQUORUM_GPU")
    assert_left_to_pytorch(device, way, "GRADQUORUM_GPU=1")


def test_model_without_a_large_table_waits_for_the_gpu_only_in_its_first_step(device, monkeypatch):
    monkeypatch.setattr(sizes, "SMALL_GPU_TABLE", 10_000)
    model = new_model(device)
    nn.init.zeros_(model[3].weight)  # The other gradients are then zero.
    with gqt.enable(quiet=True):
        train(model, optimizer := torch.optim.SGD(model.parameters(), 0.0), range(1))
        with host_waits() as waits:
            optimizer.step()
    assert waits.count == 0


def test_small_layers_make_no_step_wait_for_the_gpu(device):
    layer = nn.Linear(16, 16, device=device)
    layer(torch.ones(16, device=device)).sum().backward()
    with gqt.enable(quiet=True), host_waits() as waits:
        torch.optim.SGD(layer.parameters()).step()
    assert waits.count == 0


def test_sparsified_table_that_moves_to_a_gpu_needs_no_triton(device, monkeypatch):
    model = gqt.sparsify(new_model(device))
    monkeypatch.delenv("GRADQUORUM_GPU")
    monkeypatch.setattr(choice, "_gpu_kernels", None)
    train(model, adamw(gqt.optim, model), range(3))
    torch.testing.assert_close(values(model), values(deferring(device, "plain")[0]))


@pytest.mark.parametrize("way", WAYS)
def test_compiled_model_keeps_sparse_updates(device, way):
    def program(way):
        torch.compiler.reset()
        model = new_model(device, padding_idx=1)
        with optimizers_for(model, way) as optim:
            model.compile(fullgraph=True, backend="aot_eager")
            train(model, adamw(optim, model))
        return values(model)

    assert_like_pytorch(program, way, 3)


def test_compiled_cuda_graph_gets_the_whole_table(device, monkeypatch):
    monkeypatch.setattr("torch._inductor.config.triton.cudagraphs", True)
    model = gqt.sparsify(new_model(device))
    model.compile(fullgraph=True, backend="aot_eager")
    train(model, adamw(gqt.optim, model))
    assert "a CUDA graph" in str(gqt.explain()) and not is_deferring(model)


@pytest.fixture
def one_rank(tmp_path, monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    yield lambda: dist.init_process_group("gloo", f"file://{tmp_path}/store", rank=0, world_size=1)
    gc.collect()
    dist.destroy_process_group()


@pytest.mark.parametrize("way", WAYS)
def test_tables_of_a_distributed_program_stay_with_pytorch(device, way, one_rank):
    one_rank()
    assert_left_to_pytorch(device, way, "torch.distributed")


@pytest.mark.cuda
def test_table_that_was_sped_up_before_ddp_is_released_for_its_reducer(device, one_rank):
    model = new_model(device)
    with gqt.enable(quiet=True):
        train(model, optimizer := adamw(torch.optim, model), range(3))
        one_rank()
        ddp = nn.parallel.DistributedDataParallel(model)
        assert type(model[0].weight) is nn.Parameter
        for number in range(3, 15):
            optimizer.zero_grad()
            loss_of(ddp, batch(number, model)).backward()
            optimizer.step()
    expected, optimizer = deferring(device, "plain")
    train(expected, optimizer, range(3, 15))
    torch.testing.assert_close(values(model), values(expected))


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(
    ("fault", "cause"), [(lambda *_: None, "a row update has a wrong result"), (lambda *_: 1 / 0, "ZeroDivisionError")]
)
def test_failed_self_check_warns_once_and_leaves_tables_to_pytorch(
    device, way, fault, cause, monkeypatch, caplog, request
):
    monkeypatch.setattr(tables, "update_rows", fault)
    for cached in self_check.find_fault, gpu_limits._warn_of_gpu_fault:
        cached.cache_clear()
        request.addfinalizer(cached.cache_clear)
    assert_left_to_pytorch(device, way, cause)
    [warning] = caplog.messages
    assert cause in warning


def test_sparsified_table_that_moves_to_a_gpu_where_it_is_small_stays_with_pytorch(device, monkeypatch):
    model = gqt.sparsify(new_model(device))
    monkeypatch.setattr(sizes, "SMALL_GPU_TABLE", 10_000)
    train(model, adamw(gqt.optim, model), range(3))
    assert "too small" in report().reason and type(model[0].weight.grad) is torch.Tensor
    torch.testing.assert_close(values(model), values(deferring(device, "plain")[0]))


@pytest.mark.parametrize("method", ["capture_begin", "replay"])
def test_first_cuda_graph_makes_the_table_and_its_gradient_plain(device, method):
    model, optimizer = deferring(device)
    with pytest.raises((TypeError, AttributeError)):  # Our hook runs first, so no graph is needed.
        getattr(torch.cuda.CUDAGraph, method)(None)
    assert type(model[0].weight) is nn.Parameter and type(model[0].weight.grad) is torch.Tensor
    train(gqt.sparsify(model), optimizer, range(3, 5))
    expected, optimizer = deferring(device, "plain")
    train(expected, optimizer, range(3, 5))
    assert type(model[0].weight) is nn.Parameter
    torch.testing.assert_close(values(model), values(expected))


@pytest.mark.cuda
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("captures_first", [False, True])
def test_captured_lookup_sees_every_update(device, way, captures_first):
    def program(way):
        model, ids, graph = new_model(device), torch.arange(ROWS, device=device), torch.cuda.CUDAGraph()
        gpu_limits._uses_graphs = False
        with optimizers_for(model, way) as optim:
            optimizer = adamw(optim, model)
            train(model, optimizer, range(0 if captures_first else 3))
            with torch.no_grad(), torch.cuda.graph(graph):
                rows = model[0](ids)
            train(model, optimizer, range(3, 6))
            graph.replay()
            assert way != "enable" or "CUDA graphs" in str(gqt.explain())
        return rows.cpu()

    assert_like_pytorch(program, way, 0 if captures_first else 2)


@pytest.mark.cuda
@pytest.mark.parametrize("way", WAYS)
def test_captured_step_trains(device, way):
    def program(way):
        model, stream, graph = new_model(device), torch.cuda.Stream(), torch.cuda.CUDAGraph()
        ids, gpu_limits._uses_graphs = batch(0, model), False
        with optimizers_for(model, way) as optim:
            optimizer = optim.SGD(model.parameters(), 0.1)
            stream.wait_stream(torch.cuda.current_stream())
            with torch.cuda.stream(stream):
                train(model, optimizer, range(3))
            optimizer.zero_grad()
            with torch.cuda.graph(graph):
                loss_of(model, ids).backward()
                optimizer.step()
            for number in range(3):
                ids.copy_(batch(number, model))
                graph.replay()
        return values(model)

    assert_like_pytorch(program, way, 2)


@pytest.mark.cuda
def test_read_on_a_busy_stream_does_not_delay_the_flush_for_other_streams(device):
    (model, _optimizer), expected = deferring(device), values(deferring(device, "plain")[0])[0]
    assert is_deferring(model)
    streams, copies = [torch.cuda.Stream(), torch.cuda.Stream()], []
    torch.cuda.synchronize()
    for stream, cycles in zip(streams, (200_000_000, 1), strict=True):
        with torch.cuda.stream(stream):
            torch.cuda._sleep(cycles)
            copies.append(model[0].weight.detach().clone())
    torch.cuda.synchronize()
    torch.testing.assert_close([one.cpu() for one in copies], [expected] * 2)


@pytest.mark.cuda
def test_lookup_on_a_stream_that_waits_for_the_step_sees_it(device):
    def program(way):
        model, optimizer = deferring(device, way)
        ids, stream = torch.arange(ROWS, device=device), torch.cuda.Stream()
        train(model, optimizer, [3], before_step=lambda: torch.cuda._sleep(20_000_000))
        stream.wait_stream(torch.cuda.current_stream())
        with torch.cuda.stream(stream), torch.no_grad():
            return model[0](ids).cpu()

    assert_like_pytorch(program, "sparsify", 3)


@pytest.mark.cuda
# PyTorch warns of any parameter that is used on two streams, also without gradquorum.
@pytest.mark.filterwarnings("ignore:The AccumulateGrad node's stream does not match")
def test_lookups_on_two_streams_add_up(device):
    def program(way):
        model, stream = new_model(device), torch.cuda.Stream()
        with optimizers_for(model, way) as optim:
            optimizer = adamw(optim, model)
            for number in range(4):
                optimizer.zero_grad()
                ids, other_ids = batch(number, model), batch(number + 10, model)
                first = model[0](ids).sin().sum()
                stream.wait_stream(torch.cuda.current_stream())
                with torch.cuda.stream(stream):
                    torch.cuda._sleep(20_000_000)
                    second = model[0](other_ids).cos().sum()
                torch.cuda.current_stream().wait_stream(stream)
                (first + second).backward()
                optimizer.step()
        return values(model)

    assert_like_pytorch(program, "sparsify", 3)


@pytest.mark.cuda
@pytest.mark.parametrize("part", [lambda weight: weight, lambda weight: weight.data], ids=["weight", "data"])
def test_table_that_was_sent_to_another_process_is_kept_up_to_date(device, part):
    model, optimizer = deferring(device)
    assert ForkingPickler.dumps(part(model[0].weight), pickle.HIGHEST_PROTOCOL)
    train(model, optimizer, range(3, 6))
    assert not is_deferring(model) and "other processes" in report().reason


@pytest.mark.cuda
def test_cuda_array_interface_ends_deferring(device):
    model, optimizer = deferring(device)
    assert optimizer.state[model[0].weight]["exp_avg"].__cuda_array_interface__["shape"] == model[0].weight.shape
    assert not is_deferring(model)
    train(model, optimizer, range(3, 6))
    assert not is_deferring(model)


@pytest.mark.parametrize("action", ["step", "flush"])
def test_ctrl_c_after_a_kernel_leaves_rows_and_backlog_consistent(device, action, monkeypatch):
    def interrupted(*arguments):
        catch_up(*arguments)
        has_gradient = len(arguments) > 4
        if has_gradient == (action == "step"):
            signal.raise_signal(signal.SIGINT)

    (model, optimizer), (expected, plain) = deferring(device), deferring(device, "plain")
    catch_up = tables.catch_up
    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(tables, "catch_up", interrupted)
        train(model, optimizer, [3]) if action == "step" else model.state_dict()
    train(expected, plain, range(3 + (action == "flush"), 6))
    train(model, optimizer, [4, 5])
    torch.testing.assert_close(values(model), values(expected))


def test_launch_that_raises_leaves_the_other_steps_right(device, monkeypatch):
    (model, optimizer), (expected, plain) = deferring(device), deferring(device, "plain")
    optimizer.zero_grad()
    model[0](batch(0, model)).sum().backward()
    with monkeypatch.context() as patch, pytest.raises(ZeroDivisionError):
        patch.setattr(tables, "catch_up", lambda *_: 1 / 0)
        optimizer.step()
    plain.state[expected[0].weight]["step"] += 1
    train(expected, plain, range(3, 6))
    train(model, optimizer, range(3, 6))
    torch.testing.assert_close(values(model), values(expected))
