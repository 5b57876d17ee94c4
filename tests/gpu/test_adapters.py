"""PyTorch's and JAX's adapters, `SyncReplicas` and pools, with gradients on a GPU."""

import copy

import numpy as np
import pytest
import torch
from torch import nn

import gradquorum as gq
import gradquorum.torch as gqt
from gradquorum.core.gpu import self_check
from tests.gpu.support import assert_same_bits, host_waits, on_host

BATCHES = [[7, 1, 7], [1, 2, 9], [3, 3, 3], [0, 7, 2]]


class Model(nn.Module):
    def __init__(self, table_on, head_on):
        super().__init__()
        torch.manual_seed(0)
        self.table, self.head = nn.Embedding(10, 3, sparse=True).to(table_on), nn.Linear(3, 2).to(head_on)

    def forward(self, ids):
        rows = self.table(torch.tensor(ids, device=self.table.weight.device))
        return self.head(rows.to(self.head.weight.device)).square().mean()


def trained_by_hand(model):
    """Return a copy after two steps, each on the mean loss of two batches."""
    model = copy.deepcopy(model)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(2):
        optimizer.zero_grad()
        (sum(map(model, BATCHES[2 * step : 2 * step + 2])) / 2).backward()
        optimizer.step()
    return model


def assert_close(model, expected):
    torch.testing.assert_close(model.state_dict(), expected.state_dict())


@pytest.fixture(params=["all on the GPU", "table on the host"])
def model(request, device):
    return Model(device if request.param == "all on the GPU" else "cpu", device)


@pytest.fixture
def group(request, model, device):
    devices = {name: parameter.device for name, parameter in model.named_parameters()}
    if "table on the host" in request.node.name:
        devices["table.weight"] = None  # In the interpreter, the CPU stands for the GPU.
    return gq.AccumulatorGroup(gqt.module_specs(model), device=devices, expected_workers=2, max_per_worker=1)


def test_apply_grad_and_assign_grads_train_a_model(model, group):
    expected, optimizer = trained_by_hand(model), torch.optim.SGD(model.parameters(), lr=0.1)
    for number, batch in enumerate(BATCHES):
        optimizer.zero_grad()
        model(batch).backward()
        gqt.apply_grad(group, model, local_step=None, worker=number % 2)
        if number % 2:
            gqt.assign_grads(dict(model.named_parameters()), taken := group.take(2))
            assert model.head.weight.grad.data_ptr() == taken["head.weight"].data_ptr()
            assert (
                model.table.weight.grad._values().data_ptr() == torch.as_tensor(taken["table.weight"].values).data_ptr()
            )
            optimizer.step()
    assert_close(model, expected)


def test_sync_replicas_trains_with_a_pytorch_optimizer(model, group, run_thread):
    expected, optimizer = trained_by_hand(model), torch.optim.SGD(model.named_parameters(), lr=0.1)

    def work(index):
        with sync.worker(index) as worker:
            for step in worker:
                names, parameters = zip(*model.named_parameters(), strict=True)
                grads = torch.autograd.grad(model(BATCHES[(2 * step + index) % 4]), parameters)
                gqt.apply_grad(worker, dict(zip(names, grads, strict=True)))

    with gq.SyncReplicas(group, 2, num_workers=2, update=optimizer) as sync:
        for index in range(2):
            run_thread(work, index)
        assert sync.run(2, timeout=120) == 2
    assert_close(model, expected)


def test_a_whole_model_is_applied_with_one_wait(device):
    model = Model(device, device)
    group = gq.AccumulatorGroup(gqt.module_specs(model), device=device)
    model(BATCHES[0]).backward()
    with host_waits() as waits:
        gqt.apply_grad(group, model)
    assert waits.count == 1
    with host_waits() as waits:
        taken = gqt.take_grad(group, 1)
    assert (waits.count, {grad.device for grad in taken.values()}) == (1, {device})


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("kind", [gq.SparseConditionalAccumulator, gq.ConditionalAccumulator])
def test_every_layout_suits_both_accumulators(device, kind, dtype):
    ids, rows = torch.tensor([7, 1, 7], device=device), torch.arange(9, dtype=dtype, device=device).view(3, 3)
    coo = torch.sparse_coo_tensor(ids[None], rows, (40, 3), check_invariants=False)
    dense, acc = coo.to_dense(), kind(dtype, (40, 3), device=device)
    for grad in coo, dense, dense.t().contiguous().t(), dense.to_sparse():
        gqt.apply_grad(acc, grad, local_step=None)
        taken = gqt.take_grad(acc, 1)
        assert taken.device == device
        assert_same_bits(taken.to_dense(), dense)
    gqt.apply_grad(acc, coo, local_step=None)
    assert gqt.take_grad(acc, 1, device="cpu").is_cpu


@pytest.mark.parametrize("ids", [[7, 1], [1, 10], [-1, 1]])
def test_assign_grads_rejects_ids_that_no_take_returns(device, ids):
    gradient = gq.IndexedSlices(torch.ones(2, 3, device=device), torch.tensor(ids, device=device))
    with pytest.raises(gq.InvalidArgumentError, match="unique ids in ascending order"):
        gqt.assign_grads(Model(device, device).table.weight, gradient)


def test_a_keyed_table_gets_its_gradient_from_a_gpu(device):
    with on_host():
        table = gqt.KeyedEmbedding(3)
        table(torch.tensor([-5, 2**40, -5])).sum().backward()
    group = gq.AccumulatorGroup(gqt.module_specs(table), device=device)
    gqt.apply_grad(group, table)
    gqt.assign_grads(dict(table.named_parameters()), group.take(1))
    assert (table.weight.grad.ids.tolist(), table.weight.grad.rows[:, 0].tolist()) == ([-5, 2**40], [2, 1])


# Micro-batches


def trained_in_micro_batches(model, micro_batches):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for batch in BATCHES:
        model(batch).backward()
        if micro_batches.step():
            optimizer.step()
            optimizer.zero_grad()
    return model


def test_micro_batches_train_a_model(model):
    expected = trained_by_hand(model)
    assert_close(trained_in_micro_batches(model, gqt.MicroBatchAccumulator(model.parameters(), 2)), expected)


@pytest.mark.parametrize("reduction", ["MEAN_BY_COUNT", "MEAN"])
def test_a_micro_batch_waits_once(device, reduction):
    model = Model(device, device)
    micro_batches = gqt.MicroBatchAccumulator(model.parameters(), 9, reduction_type=reduction)
    model(BATCHES[0]).backward()
    with host_waits() as waits:
        micro_batches.step()
    assert waits.count == 1


@pytest.mark.parametrize("reduction", ["MEAN", "SUM", "MEAN_BY_WEIGHT"])
def test_mixed_layouts_and_a_skipped_micro_batch_give_the_result_of_the_host(device, reduction):
    def merged(device):
        weight = nn.Parameter(torch.ones(40, 3, device=device))
        micro_batches = gqt.MicroBatchAccumulator([weight], 3, reduction_type=reduction, max_norm=1)
        for number, batch in enumerate(BATCHES):
            rows = nn.functional.embedding(torch.tensor(batch, device=device), weight, sparse=number != 1)
            (rows.sum() * (torch.inf if number == 2 else number + 1)).backward()
            is_done = micro_batches.step(weight=number + 1 if reduction == "MEAN_BY_WEIGHT" else 1)
        assert is_done and micro_batches.num_skipped == 1
        return weight.grad.cpu()

    with on_host():
        expected = merged("cpu")
    torch.testing.assert_close(merged(device), expected)


def test_micro_batches_follow_a_model_that_moves(device):
    with on_host():
        model = Model("cpu", "cpu")
        micro_batches = gqt.MicroBatchAccumulator(model.parameters(), 9)
    model.to(device)(BATCHES[0]).backward()
    with host_waits() as waits:
        micro_batches.step()
    assert micro_batches._core.devices == [device]
    assert waits.count == 1


def test_micro_batches_use_the_host_unless_opted_in(device, monkeypatch):
    monkeypatch.delenv("GRADQUORUM_GPU")
    assert not gqt.MicroBatchAccumulator(Model(device, device).parameters(), 2)._core.devices


def test_micro_batches_use_the_host_if_the_kernels_do_not_work(device, monkeypatch):
    monkeypatch.setattr(self_check, "find_fault", lambda device: "there is no C compiler")
    model = Model(device, device)
    expected = trained_by_hand(model)
    assert_close(trained_in_micro_batches(model, gqt.MicroBatchAccumulator(model.parameters(), 2)), expected)


# Pools


@pytest.mark.cuda
def test_a_pool_seeds_the_gpu_for_each_batch_and_restores_it(device):
    def losses(seed):
        torch.cuda.manual_seed(seed)
        model, before = nn.Linear(1, 1), torch.cuda.get_rng_state()
        with gqt.WorkerPool(model, 0, batches_per_step=1, seed=1) as pool:
            steps = pool.backward(lambda model, _: 0 * model.bias.sum() + torch.rand((), device="cuda").cpu(), [0, 1])
            result = [step.loss for step in steps]
        assert torch.equal(torch.cuda.get_rng_state(), before)
        return result

    first = losses(1)
    assert first == losses(2) and first[0] != first[1]


# JAX


@pytest.fixture
def jax(monkeypatch):
    monkeypatch.setenv("XLA_PYTHON_CLIENT_PREALLOCATE", "false")
    return pytest.importorskip("jax")


def test_jax_applies_and_takes(device, jax):
    import gradquorum.jax as gqj

    acc = gq.SparseConditionalAccumulator("float32", (40, 3), reduction_type="SUM", device=device)
    ids, rows = jax.numpy.array([7, 1, 7]), jax.numpy.ones((3, 3))
    assert gqj.apply_grad(acc, gqj.as_bcoo(ids, rows, 40))
    assert jax.jit(lambda ids, rows: gqj.apply_grad(acc, (ids, rows)))(ids, rows)
    with host_waits() as waits:
        assert acc.apply_grad(ids, rows, copy=False).released
    assert waits.count == 1
    rows.delete()
    ids, rows = gqj.take_grad(acc, 3, size=3)
    assert (ids.tolist(), rows[:, 0].tolist()) == ([1, 7, 40], [3, 6, 0])


@pytest.mark.cuda
def test_a_jax_array_on_the_gpu_is_not_copied_to_the_host(device, jax):
    from gradquorum.core.gpu.tensors import gpu_tensor

    if jax.default_backend() == "cpu":
        pytest.skip("this JAX has no GPU")
    array = jax.numpy.ones((3, 3), jax.numpy.bfloat16)
    assert gpu_tensor(array, device).data_ptr() == array.unsafe_buffer_pointer()


def test_sync_replicas_trains_with_optax(device, jax):
    optax = pytest.importorskip("optax")
    acc = gq.SparseConditionalAccumulator("float32", (40, 3), expected_workers=1, max_per_worker=1, device=device)
    with gq.SyncReplicas(acc, 1, num_workers=1, update=optax.sgd(1), params=np.zeros((40, 3), "f")) as sync:
        acc.apply_grad([2], torch.ones(1, 3, device=device), worker=0)
        sync.run(1)
        assert sync.params[:3, 0].tolist() == [0, 0, -1]
