"""What a sparsified table's gradient costs: its sorts, the calls that clip it, and its memory after an overflow."""

from unittest import mock

import pytest

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
nn, functional = torch.nn, torch.nn.functional
from gradquorum.torch.kernels.cpu import CPU_KERNELS  # noqa: E402
from gradquorum.torch.weights.gradients import TableGradient, has_rows  # noqa: E402

ROWS, DIM = 100, 4
IDS = torch.tensor([[3, 0, 3, 9], [9, 1, 0, 3], [5, 5, 7, 3]])


def tables(**options):
    """Return a sparsified table and its plain twin."""
    values = torch.arange(ROWS * DIM, dtype=torch.float32).view(ROWS, DIM)
    ours, plain = (nn.Embedding.from_pretrained(values.clone(), freeze=False, **options) for _ in range(2))
    return gqt.sparsify(ours, min_numel=1), plain


def ranking_loss(table, ids=IDS):
    return (table(ids[0]) * (table(ids[1]) - table(ids[2]))).sum()


def sorts():
    return mock.patch.object(CPU_KERNELS, "merge_rows", wraps=CPU_KERNELS.merge_rows)


@pytest.mark.parametrize("padding_idx", [None, 3])
@pytest.mark.parametrize("is_compiled", [False, True])
def test_three_lookups_sort_once(padding_idx, is_compiled):
    table, plain = tables(padding_idx=padding_idx)
    loss_of = torch.compile(ranking_loss, fullgraph=True, backend="aot_eager") if is_compiled else ranking_loss
    ranking_loss(plain).backward()
    for _ in range(2):
        table.zero_grad()
        with sorts() as merge:
            loss_of(table).backward()
            assert has_rows(table.weight.grad) and torch.equal(table.weight.grad, plain.weight.grad)
        assert merge.call_count == 1


def test_only_lookup_of_each_pass_is_merged_without_a_copy():
    table, _ = tables()
    ranking_loss(table).backward()
    with mock.patch.object(TableGradient, "unmerged", side_effect=AssertionError):
        for ids in IDS:
            table(ids).sum().backward()


def test_lookups_with_different_padding_add_up():
    pair = tables()
    for table in pair:
        sum(functional.embedding(IDS, table.weight, padding).sum() for padding in (3, None, 9, 9)).backward()
    assert torch.equal(pair[0].weight.grad, pair[1].weight.grad)


def test_unmerged_gradient_shares_no_memory_with_the_program():
    results = []
    for table in tables():
        ids, incoming = IDS.clone(), torch.ones(4, DIM)
        (grad,) = torch.autograd.grad([table(one) for one in ids], table.weight, [incoming] * 3)
        ids.zero_(), incoming.zero_()
        results.append(grad)
    assert torch.equal(*results)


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
