"""How often a step with a table launches a kernel, and waits for the device."""

from unittest import mock

import pytest
import torch
from torch import nn

import gradquorum.torch as gqt
from gradquorum.torch.kernels.gpu import GPU_KERNELS
from gradquorum.torch.weights.gradients import TableGradient
from tests.gpu.support import host_waits
from tests.gpu.tables.training import batch, new_model, report, train, values


def test_three_lookups_sort_and_wait_as_often_as_one(device):
    model, plain = gqt.sparsify(new_model(device, padding_idx=0)), new_model(device, padding_idx=0)
    counts = []
    for num_lookups in 1, 1, 3:  # The first pass warms up.
        losses = [sum(one(batch(number, one)).sum() for number in range(num_lookups)) for one in (model, plain)]
        model.zero_grad(), plain.zero_grad()
        with mock.patch.object(GPU_KERNELS, "merge_rows", wraps=GPU_KERNELS.merge_rows) as merge, host_waits() as waits:
            losses[0].backward()
        counts.append((merge.call_count, waits.count))
        losses[1].backward()
        torch.testing.assert_close(model[0].weight.grad, plain[0].weight.grad)
    assert counts[1] == counts[2]


@pytest.mark.parametrize("padding_idx", [None, 0])
def test_three_compiled_lookups_sort_once(device, padding_idx):
    def loss_of(table, ids):
        return (table(ids[0]) * (table(ids[1]) - table(ids[2]))).sum()

    table = gqt.sparsify(new_model(device, padding_idx=padding_idx))[0]
    plain = new_model(device, padding_idx=padding_idx)[0]
    ids = torch.tensor([[3, 0, 3, 9], [9, 1, 0, 3], [5, 5, 7, 3]], device=device)
    loss = torch.compile(loss_of, fullgraph=True, backend="aot_eager")(table, ids)
    with mock.patch.object(GPU_KERNELS, "merge_rows", wraps=GPU_KERNELS.merge_rows) as merge:
        loss.backward()
    loss_of(plain, ids).backward()
    assert merge.call_count == 1
    torch.testing.assert_close(table.weight.grad, plain.weight.grad)


def gradients_of_lookups(device, paddings):
    """Return the gradients of a sparsified and a plain table, whose inputs are then overwritten."""
    gradients = []
    for model in gqt.sparsify(new_model(device)), new_model(device):
        weight = model[0].weight
        ids = [torch.tensor([3, 0, 9, number], device=device) for number in range(len(paddings))]
        incoming = weight.new_ones(4, weight.shape[1])
        rows = [nn.functional.embedding(one, weight, padding) for one, padding in zip(ids, paddings, strict=True)]
        gradients += torch.autograd.grad(rows, weight, [incoming] * len(rows))
        for one in *ids, incoming:
            one.zero_()
    return gradients


@pytest.mark.parametrize("paddings", [[None] * 3, [3, None, 9, 9]])
def test_lookups_add_up_and_share_no_memory_with_the_program(device, paddings):
    assert torch.equal(*gradients_of_lookups(device, paddings))


def test_only_lookup_is_merged_without_a_copy(device):
    with mock.patch.object(TableGradient, "unmerged", side_effect=AssertionError):
        assert torch.equal(*gradients_of_lookups(device, [None]))


def test_many_lookups_do_not_pile_up_unmerged(device):
    with mock.patch.object(GPU_KERNELS, "merge_rows", wraps=GPU_KERNELS.merge_rows) as merge:
        assert torch.equal(*gradients_of_lookups(device, [None] * 12))
    assert max(len(call.args[0]) for call in merge.call_args_list) == 8 * 4


def test_unmerged_gradient_survives_an_assignment_of_itself(device):
    grad, expected = gradients_of_lookups(device, [None] * 2)
    grad.data = grad
    assert torch.equal(grad, expected)


@pytest.mark.cuda
def test_clipping_after_an_overflow_allocates_no_table(device):
    model = gqt.sparsify(new_model(device, rows=1 << 16))
    (model(batch(0, model)).sum() * torch.nan).backward()
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    assert torch.cuda.max_memory_allocated() - before < model[0].weight.nbytes / 10
    assert model[0].weight.grad.isnan().all()


@pytest.mark.parametrize("is_sparsified", [False, True])
@pytest.mark.filterwarnings("ignore:Sparse invariant checks")
def test_our_sgd_leaves_a_sparse_gradient_to_pytorch(device, is_sparsified):
    model, plain = new_model(device, sparse=True), new_model(device, sparse=True)
    if is_sparsified:
        gqt.sparsify(model)
    with mock.patch.object(GPU_KERNELS, "update_rows", side_effect=AssertionError):
        train(model, gqt.optim.SGD(model.parameters(), 0.1))
    train(plain, torch.optim.SGD(plain.parameters(), 0.1))
    torch.testing.assert_close(values(model), values(plain))
    assert not is_sparsified or "PyTorch's own sparse update" in report().reason
