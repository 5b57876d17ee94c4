"""`MicroBatchAccumulator` after the optimizer's step, with gradients set to None, zeroed in place, or not zeroed."""

import weakref

import numpy as np
import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
pytestmark = [
    pytest.mark.filterwarnings("ignore:Sparse invariant checks are implicitly disabled"),  # from the optimizers
]


@pytest.mark.parametrize("sparse", [True, False])
def test_forgotten_zero_grad_is_rejected_and_nothing_changes(sparse):
    embedding = torch.nn.Embedding(5, 1, sparse=sparse)
    micro_batches = gqt.MicroBatchAccumulator(embedding.parameters(), 1)
    embedding(torch.tensor([1])).sum().backward()
    assert micro_batches.step()
    embedding(torch.tensor([1])).sum().backward()  # This adds to the merged gradient.
    with pytest.raises(
        gq.InvalidArgumentError, match=r"merged gradient of the previous step; call optimizer\.zero_grad\(\)"
    ):
        micro_batches.step()
    assert embedding.weight.grad.to_dense()[1] == 2
    assert micro_batches.num_accumulated() == 0


@pytest.mark.parametrize("sparse", [True, False])
@pytest.mark.parametrize("reduction", ["MEAN_BY_COUNT", "SUM"])
def test_gradients_zeroed_in_place_accumulate_correctly(sparse, reduction):
    used, unused = (torch.nn.Embedding(5, 1, sparse=sparse) for _ in range(2))
    optimizer = torch.optim.SGD([used.weight, unused.weight], lr=0.0)
    micro_batches = gqt.MicroBatchAccumulator([used.weight, unused.weight], 2, reduction_type=reduction)
    for k in range(1, 4):
        for ids in ([k, 0], [k, k]):
            (used(torch.tensor(ids)).sum() + (unused(torch.tensor([k])).sum() if k == 1 else 0)).backward()
            done = micro_batches.step()
        assert done
        scale = 1 if reduction == "SUM" else 2
        np.testing.assert_array_equal(used.weight.grad.to_dense().ravel()[[0, k]], [1 / scale, 3 / scale])
        assert used.weight.grad.to_dense().sum() == 4 / scale
        optimizer.step()
        optimizer.zero_grad(set_to_none=False)
        assert used.weight.grad is not None
        assert not micro_batches.flush()


def test_hooks_do_not_pile_up_and_merged_gradients_are_freed():
    weight = torch.nn.Parameter(torch.zeros(2))
    micro_batches = gqt.MicroBatchAccumulator([weight], 1)
    for _ in range(2):
        weight.grad = torch.ones(2)
        assert micro_batches.step()
        assert len(weight._backward_hooks) == 1
        grad = weakref.ref(weight.grad)
        weight.grad = None
        assert grad() is None
    weight.grad = torch.tensor([float("nan")] * 2)
    assert not micro_batches.step()
    assert not weight._backward_hooks


def test_deleted_accumulator_leaves_no_hook_on_its_parameters():
    embedding = torch.nn.Embedding(5, 1, sparse=True)
    for _ in range(3):
        micro_batches = gqt.MicroBatchAccumulator(embedding.parameters(), 1)
        embedding(torch.tensor([1])).sum().backward()
        assert micro_batches.step()
        embedding.weight.grad = None
        del micro_batches
    assert not embedding.weight._backward_hooks
