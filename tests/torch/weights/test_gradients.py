"""A sparsified table's gradient: its bits, the calls that clip it, and its memory after an overflow."""

import pytest

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
nn = torch.nn
from gradquorum.torch.weights.gradients import has_rows  # noqa: E402

ROWS, DIM = 100, 4
IDS = torch.tensor([[3, 0, 3, 9], [9, 1, 0, 3], [5, 5, 7, 3]])


def tables(**options):
    """Return a sparsified table and its plain twin."""
    values = torch.arange(ROWS * DIM, dtype=torch.float32).view(ROWS, DIM)
    ours, plain = (nn.Embedding.from_pretrained(values.clone(), freeze=False, **options) for _ in range(2))
    return gqt.sparsify(ours, min_numel=1), plain


def ranking_loss(table, ids=IDS):
    return (table(ids[0]) * (table(ids[1]) - table(ids[2]))).sum()


@pytest.mark.parametrize("padding_idx", [None, 3])
def test_three_lookups_give_pytorchs_bits(padding_idx):
    """A table is plain in its first step under `enable`, so a bitwise resume needs this."""
    ids, pair = torch.randint(10, (3, 200), generator=torch.Generator().manual_seed(0)), tables(padding_idx=padding_idx)
    for table in pair:
        (ranking_loss(table, ids) / 7).backward()
    assert has_rows(pair[0].weight.grad) and torch.equal(pair[0].weight.grad, pair[1].weight.grad)


def test_clipping_invalidates_a_graph_that_has_saved_another_gradient():
    (table, _), bias = tables(), nn.Parameter(torch.ones(3))
    (ranking_loss(table) + bias.sum()).backward()
    penalty = (bias * bias.grad).sum()
    nn.utils.clip_grad_norm_([table.weight, bias], 0.5)
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        penalty.backward()


@pytest.mark.parametrize(
    ("clip", "operator"),
    [(nn.utils.clip_grad_norm_, "_foreach_norm"), (nn.utils.clip_grad_value_, "_foreach_clamp_min_")],
)
def test_table_does_not_keep_the_other_gradients_from_being_clipped_together(clip, operator):
    results = []
    for table in tables():
        layers = [nn.Parameter(torch.ones(3)) for _ in range(4)]
        (ranking_loss(table) + sum(number * one.sum() for number, one in enumerate(layers))).backward()
        parameters = [*layers[:2], table.weight, *layers[2:]]
        with torch.profiler.profile(acc_events=True) as profile:
            results.append((clip(parameters, 0.5), [one.grad for one in parameters]))
        assert any(event.name == f"aten::{operator}" for event in profile.events())
    assert has_rows(results[0][1][2])
    torch.testing.assert_close(*results)


def test_clipping_after_an_overflow_stores_one_nan():
    table, _ = tables()
    (ranking_loss(table) * torch.nan).backward()
    assert nn.utils.clip_grad_norm_(table.parameters(), 1.0).isnan()
    grad = table.weight.grad
    assert grad.content.dense.untyped_storage().nbytes() == 4
    grad[50, 1] = 2  # It still behaves like a dense tensor.
    assert int(grad.isnan().sum()) == ROWS * DIM - 1 and grad[50, 1] == 2


def test_gradient_is_sparse_again_once_it_is_zeroed_after_an_overflow():
    table, _ = tables()
    ranking_loss(table).backward()
    table.weight.grad.mul_(torch.nan)
    table.zero_grad(set_to_none=False)
    assert has_rows(table.weight.grad) and not table.weight.grad.any()
