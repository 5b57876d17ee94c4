"""All ranks can write to a sharded table without gathering it."""

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch import nn

import gradquorum as gq
import gradquorum.torch as gqt
from tests.torch.ddp.scenarios import subgroup
from tests.torch.sharding.support import (
    DIM,
    ROWS,
    Model,
    assert_same_model,
    from_rank_0,
    on_ranks,
    train,
    wrap,
    wrap_with_twin,
)

pytestmark = pytest.mark.linux

INDICES = [
    -1,
    [],
    [50, -3],
    np.array([100, 7]),
    torch.tensor([[50, 1], [2, 150]]),
    torch.arange(ROWS) % 50 == 0,
    slice(None, 600, 2),
    slice(0),
    ...,
    ([50, 9], slice(1, 3)),
    (slice(None), 2),
    (200, 1),
]


@on_ranks
def test_assignments_take_rank_0s_values_while_adam_defers_updates():
    models = wrapper, twin = wrap_with_twin(Model())
    optimizers = [gqt.optim.Adam(model.parameters(), 0.05) for model in models]
    for index in INDICES:
        for pair in zip(models, optimizers, strict=True):
            train(*pair, range(1, 3))
        rows = torch.randn_like(twin.table.weight[index])
        wrapper.module.table.weight.data[index] = rows
        twin.table.weight.data[index] = from_rank_0(rows)
        torch.testing.assert_close(wrapper.module.table(torch.arange(ROWS)), twin.table.weight)
    for model in wrapper.module, twin:
        model.bag.weight.data.copy_(twin.table.weight)
        model.bag.weight.data /= 3
        model.bag.weight.data[[3, 4]] += 1
    assert_same_model(wrapper, twin)


@on_ranks
def test_bad_assignment_changes_nothing():
    wrapper, twin = wrap_with_twin(Model())
    weight = wrapper.module.table.weight
    cases = {
        "got 1001": (weight.data, [1, ROWS], 0),
        "got -1002": (weight.data, -ROWS - 1, 0),
        r"broadcast to \[2, 4\], got \[3\]": (weight.data, [1, 2], torch.ones(3)),
        "under torch.no_grad": (weight, 1, 0),
        "has reached a write": (weight.data, dist.get_rank() + 1, 0),
    }
    for message, (target, index, value) in cases.items():
        with pytest.raises(gq.InvalidArgumentError, match=message):
            target[index] = value
    assert_same_model(wrapper, twin)


@on_ranks
def test_initializers_draw_pytorchs_distributions_on_any_number_of_ranks():
    initializers = [
        lambda table: table.weight.data.normal_(1, 2),
        lambda table: table.weight.data.uniform_(-0.1, to=0.1),
        lambda table: table.weight.data.uniform_(**{"from": 2, "to": 3}),
        lambda table: nn.init.kaiming_uniform_(table.weight, 2),
        lambda table: nn.init.kaiming_uniform_(table.weight, mode="fan_out"),
        lambda table: nn.init.kaiming_normal_(table.weight),
        lambda table: nn.init.xavier_normal_(table.weight, generator=torch.Generator().manual_seed(1)),
        lambda table: nn.init.trunc_normal_(table.weight, std=0.02),
        lambda table: nn.init.trunc_normal_(table.weight, 1, 2, 3, 9),
        nn.Embedding.reset_parameters,
    ]
    tables = [wrap(Model(device="meta"), process_group=group).module.table for group in (None, subgroup())]
    levels = torch.tensor([0.05, 0.3, 0.5, 0.7, 0.95], dtype=torch.float64)
    for initialize in initializers:
        results = []
        for table in *tables, Model().table:
            torch.manual_seed(0)
            initialize(table)
            results.append(table(torch.arange(ROWS)).detach())
        ours, on_fewer_ranks, plain = results
        assert torch.equal(ours, on_fewer_ranks)
        torch.testing.assert_close(ours.quantile(levels), plain.quantile(levels), rtol=0, atol=0.2 * plain.std().item())
    assert ours[0].tolist() == [0] * DIM
