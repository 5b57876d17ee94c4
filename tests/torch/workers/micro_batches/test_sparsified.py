"""The micro-batches of a sparsified table give the results of a plain table, with sparse updates."""

import contextlib

import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")

pytestmark = pytest.mark.filterwarnings("ignore:Sparse invariant checks are implicitly disabled")
NUM_STEPS = 6


def make_table():
    torch.manual_seed(0)
    gqt.explain(clear=True)
    return torch.nn.Embedding(1 << 16, 4, dtype=torch.float64)


def train(table, optim, *, set_to_none=True, reads_all=(), **options):
    optimizer = optim.Adam(table.parameters(), 0.1)
    micro_batches = gqt.MicroBatchAccumulator(table.parameters(), 3, **options)
    for number in range(3 * NUM_STEPS):
        loss = table(torch.arange(4) + number).square().sum()
        (loss + table.weight.square().mean() if number in reads_all else loss).backward()
        if micro_batches.step(weight=number % 3 if "WEIGHT" in options.get("reduction_type", "") else 1):
            assert not table.weight.grad.is_sparse
            optimizer.step()
            optimizer.zero_grad(set_to_none)
    return table.weight.detach().clone(), micro_batches.total_norm


@pytest.mark.parametrize(
    "options",
    [{}, {"set_to_none": False}, {"reduction_type": "SUM", "max_norm": 0.1}, {"reduction_type": "MEAN_BY_WEIGHT"}],
)
@pytest.mark.parametrize("way", ["sparsify", "enable"])
def test_updates_stay_sparse(way, options):
    expected = train(make_table(), torch.optim, **options)
    with gqt.enable(quiet=True) if way == "enable" else contextlib.nullcontext():
        table, optim = (make_table(), torch.optim) if way == "enable" else (gqt.sparsify(make_table()), gqt.optim)
        torch.testing.assert_close(train(table, optim, **options), expected)
        assert gqt.explain().tables[0].num_quick_steps >= NUM_STEPS - 1


@pytest.mark.parametrize("options", [{"reads_all": [4, 9]}, {"reduction_type": "MEAN"}])
def test_dense_merges_give_the_results_of_a_plain_table(options):
    expected = train(make_table(), torch.optim, **options)
    torch.testing.assert_close(train(gqt.sparsify(make_table()), gqt.optim, **options), expected)


def test_forgotten_zero_grad_raises():
    table = gqt.sparsify(make_table())
    micro_batches = gqt.MicroBatchAccumulator(table.parameters(), 1)
    table(torch.tensor([1])).sum().backward()
    assert micro_batches.step()
    table(torch.tensor([2])).sum().backward()
    with pytest.raises(gq.InvalidArgumentError, match="zero_grad"):
        micro_batches.step()
