"""`clip_grad_norm_` clips sparse gradients as PyTorch's version clips their dense equivalents."""

import math

import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")


def with_gradients(sparse):
    torch.manual_seed(0)
    tables = [torch.nn.Embedding(9, 3, sparse=sparse, dtype=torch.float64) for _ in range(5)]
    layer, ids = torch.nn.Linear(3, 1, dtype=torch.float64), torch.tensor([4, 1, 4, 4, 7])
    rows = tables[0](ids) + tables[1](ids[:1]) * tables[2](ids[:1]) + tables[3](ids[:0]).sum()  # tables[4] is unused.
    layer(rows).square().sum().backward()
    return [*layer.parameters(), *(table.weight for table in tables)]


@pytest.mark.parametrize("max_norm", [0.01, 1e9])
@pytest.mark.parametrize(("norm_type", "foreach"), [(2, None), (1, True), (0.5, False), ("inf", None)])
def test_sparse_gradients_are_clipped_like_dense_ones(max_norm, norm_type, foreach):
    ours, theirs = with_gradients(True), with_gradients(False)
    norm = gq.torch.clip_grad_norm_(iter(ours), max_norm, norm_type, foreach=foreach)
    torch.testing.assert_close(norm, torch.nn.utils.clip_grad_norm_(theirs, max_norm, norm_type, foreach=foreach))
    assert all(one.grad.is_coalesced() for one in ours[2:-1]) and ours[-1].grad is None
    for one, other in zip(ours[:-1], theirs, strict=False):
        torch.testing.assert_close(one.grad.to_dense(), other.grad, rtol=1e-12, atol=0)


def test_gradients_that_share_their_values_are_scaled_once():
    values, weights = torch.tensor([[3.0]]), [torch.nn.Parameter(torch.zeros(2, 1)) for _ in range(4)]
    for weight in weights:
        weight.grad = torch.sparse_coo_tensor([[1]], values, (2, 1), is_coalesced=True, check_invariants=True)
    assert gq.torch.clip_grad_norm_(weights, 3) == 6
    assert [weight.grad.values().item() for weight in weights] == pytest.approx([1.5] * 4)


def test_clipping_accepts_a_single_tensor_and_a_parameter_without_a_gradient():
    table = with_gradients(True)[2]
    gq.torch.clip_grad_norm_(table, 0.5)
    assert table.grad.values().norm().item() == pytest.approx(0.5, rel=1e-5)
    assert gq.torch.clip_grad_norm_([torch.nn.Parameter(torch.ones(1))], 1) == 0


def test_errors_leave_the_gradients_unchanged():
    parameters = with_gradients(True)
    parameters[2].grad._values()[0, 0] = math.inf
    before = [one.grad.clone() for one in parameters[:-1]]
    with pytest.raises(RuntimeError, match="non-finite"):
        gq.torch.clip_grad_norm_(parameters, 0.01, error_if_nonfinite=True)
    with pytest.raises(gq.InvalidArgumentError, match="norm_type: expected a number above 0"):
        gq.torch.clip_grad_norm_(parameters, 0.01, -math.inf)
    torch.testing.assert_close([one.grad for one in parameters[:-1]], before, rtol=0, atol=0)
