"""`sum_rows`, which the accumulator's merge and the optimizers share."""

import numpy as np
import pytest
import torch

from gradquorum.core.engine import get_engine
from gradquorum.core.gpu import merge
from gradquorum.core.gpu.merge import sum_rows
from tests.gpu.support import assert_same_bits, host_waits, zipf_ids


def on_cpu(ids, rows):
    flat = rows.reshape(len(rows), -1).numpy()
    distinct, first, places = np.unique(ids.numpy(), return_index=True, return_inverse=True)
    sums, is_later = flat[first], np.arange(len(ids)) != first[places]
    np.add.at(sums, places[is_later], flat[is_later])
    return torch.from_numpy(distinct), torch.from_numpy(sums).reshape(-1, *rows.shape[1:])


def check(device, ids, rows, *arguments):
    got = sum_rows(ids.to(device), rows.to(device), *arguments)
    for one, expected in zip(got, on_cpu(ids, rows), strict=True):
        assert_same_bits(one, expected)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("row_shape", [(), (3,), (2, 32), (300,)])
def test_sums_have_the_bits_of_the_cpu(device, dtype, row_shape):
    generator = torch.Generator().manual_seed(0)
    ids = torch.randint(40, (150,), generator=generator)
    check(device, ids, torch.randn(150, *row_shape, dtype=dtype, generator=generator), 40)


def test_rows_of_width_0_give_the_distinct_ids(device):
    ids, sums = sum_rows(torch.tensor([3, 1, 3], device=device), torch.ones(3, 0, device=device), 40)
    assert (ids.tolist(), sums.shape) == ([1, 3], (2, 0))


def test_sums_equal_those_of_the_engine(device):
    generator = torch.Generator().manual_seed(0)
    ids, rows = torch.randint(30, (200,), generator=generator), torch.randn(200, 3, generator=generator)
    _, expected = get_engine().merge_rows(ids.numpy(), rows.numpy(), 1)
    assert_same_bits(sum_rows(ids.to(device), rows.to(device))[1], torch.from_numpy(expected))


def test_an_id_is_summed_in_order_up_to_32_times(device):
    generator = torch.Generator().manual_seed(0)
    ids = torch.arange(33).repeat_interleave(torch.arange(33))
    check(device, ids[torch.randperm(len(ids), generator=generator)], torch.randn(len(ids), 3, generator=generator), 40)


def test_a_frequent_id_is_summed_as_a_tree(device):
    """In order, each 1 would be lost beside 2**24."""
    rows = torch.ones(1001, 3, device=device)
    rows[0] = 2**24
    _, sums = sum_rows(torch.full((1001,), 7, device=device), rows, 40)
    assert (sums > 2**24 + 900).all()


@pytest.mark.parametrize("max_spans", [1024, 2])
def test_zipf_ids_over_many_tiles_give_exact_totals(device, monkeypatch, max_spans):
    monkeypatch.setattr(merge, "_MAX_SPANS", max_spans)
    generator = torch.Generator().manual_seed(0)
    check(device, zipf_ids(5000, 3000, generator), torch.randint(-9, 9, (5000, 3), generator=generator).float(), 3000)


def test_negative_zeros_and_subnormals_are_kept(device):
    rows = torch.tensor([[-0.0, 1e-45, torch.inf], [-0.0, 1e-45, -1.0], [-0.0, 0.0, torch.nan]])
    check(device, torch.tensor([1, 1, 0]), rows, 40)


def test_ids_beyond_32_bits_stay_distinct(device):
    check(device, torch.tensor([2**62, 1, 2**32 + 1, 2**62]), torch.arange(12.0).reshape(4, 3))


def test_ids_outside_the_table_are_dropped(device):
    ids = torch.tensor([-1, 4, 5, -(2**32) + 4, 2**32 + 4, 4, *[-1] * 40], device=device)
    distinct, sums = sum_rows(ids, torch.ones(len(ids), 3, device=device), 5)
    assert (distinct.tolist(), sums.tolist()) == ([4], [[2, 2, 2]])


@pytest.mark.parametrize("ids", [[], [-1, -1]])
def test_no_valid_id_gives_no_rows(device, ids):
    ids = torch.tensor(ids, dtype=torch.int64, device=device)
    distinct, sums = sum_rows(ids, torch.ones(len(ids), 3, device=device))
    assert (distinct.shape, distinct.dtype, sums.shape) == ((0,), torch.int64, (0, 3))


def test_any_strides_and_int32_ids_are_accepted(device):
    ids, memory = torch.tensor([3, 0, 1, 0, 3, 0], device=device), torch.arange(200.0, device=device)
    for rows in memory[1:193].view(3, 64), memory[:192].view(64, 3).t(), memory[:64].expand(3, 64):
        for some in ids[::2], ids[::2].int():
            assert_same_bits(sum_rows(some, rows, 40)[1], torch.stack([rows[1], rows[0] + rows[2]]))


def test_the_host_waits_once(device):
    ids, rows = torch.tensor([3, 1, 3], device=device), torch.ones(3, 3, device=device)
    with host_waits() as waits:
        sum_rows(ids, rows, 40)
    assert waits.count == 1


@pytest.mark.cuda
def test_rows_beyond_2_to_the_31_elements_are_reached(device):
    n = 2**21 + 8
    if torch.cuda.mem_get_info()[0] < 24 << 30:
        pytest.skip("needs 24 GiB on the GPU")
    ids = torch.arange(n, device=device).flip(0)
    distinct, sums = sum_rows(ids, ids.float()[:, None].expand(n, 1024), n)
    assert torch.equal(sums[:, -1].long(), distinct)
    del sums
    torch.cuda.empty_cache()
