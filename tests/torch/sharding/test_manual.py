"""The manual's code for sharded tables and its example work as described."""

import argparse
import contextlib
import io
import re
import runpy
import sys
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn

import gradquorum.torch as gqt
from tests.launcher.support import PYTHON
from tests.manual import ROOT, block
from tests.torch.ddp import launching
from tests.torch.sharding.support import DIM, ROWS, assert_same_model, batch, from_rank_0, on_ranks, wrap_with_twin

pytestmark = pytest.mark.linux

EXAMPLE = ROOT / "examples" / "sharded_wordnet.py"
WORDNET = Path("/usr/share/wordnet/data.noun")


class Recommender(nn.Module):
    def __init__(self):
        super().__init__()
        self.users = nn.Embedding(ROWS, DIM, dtype=torch.float64)
        self.items = nn.Embedding(ROWS, DIM, dtype=torch.float64)

    def forward(self, users, items):
        return (self.users(users) * self.items(items)).sin().sum()


def run(code, **names):
    names["torch"] = torch
    exec(code, names)
    return names


@on_ranks
def test_documented_loop_trains_and_saves_the_model_of_plain_ddp(tmp_path):
    model, batches = Recommender(), [batch(step).T for step in range(6)]
    plain = nn.parallel.DistributedDataParallel(from_rank_0(model))
    optimizer = torch.optim.AdamW(plain.parameters(), lr=0.01)
    for users, items in batches:
        optimizer.zero_grad()
        plain(users, items).backward()
        optimizer.step()

    with contextlib.chdir(tmp_path):
        ddp = run(block("ddp-shards"), model=model, batches=batches)["ddp"]
    assert_same_model(ddp, plain.module)
    loaded = Recommender()
    gqt.load_checkpoint(tmp_path / "checkpoint", loaded)
    torch.testing.assert_close(loaded.state_dict(), plain.module.state_dict())


@on_ranks
def test_documented_evaluation_takes_any_number_of_batches():
    ddp, twin = wrap_with_twin(Recommender())
    batches = [batch(step).T for step in range(2 * dist.get_rank())]
    losses = run(block("ddp-uneven"), ddp=ddp, model=ddp.module, test_batches=batches)["losses"]
    torch.testing.assert_close(losses, [twin(*ids) for ids in batches])


@on_ranks
def test_documented_export_saves_whole_tables_as_plain_tensors(tmp_path):
    ddp, twin = wrap_with_twin(Recommender())
    with contextlib.chdir(tmp_path):
        run(block("ddp-gathered"), ddp=ddp, model=ddp.module)
    dist.barrier()
    saved = torch.load(tmp_path / "model.pt", weights_only=True)
    assert {type(tensor) for tensor in saved.values()} == {torch.Tensor}
    torch.testing.assert_close(saved, twin.state_dict())


@on_ranks
def test_documented_meta_table_gets_distinct_rows_from_equally_seeded_ranks():
    torch.manual_seed(0)
    model = Recommender()
    names = run(block("ddp-meta"), model=model, num_users=ROWS, DistributedDataParallel=gqt.DistributedDataParallel)
    with names["ddp"].gathered():
        weight = model.state_dict()["users.weight"]
        assert weight.unique(dim=0).shape == (ROWS, 64)
        assert float(weight.std()) == pytest.approx(0.01, rel=0.02)


def output_of_example(**options):
    """Run the example on the ranks that are already there, which is much faster than starting its own."""
    with (
        mock.patch.object(sys, "path", [str(EXAMPLE.parent), *sys.path]),
        mock.patch.multiple(dist, init_process_group=mock.DEFAULT, destroy_process_group=mock.DEFAULT),
        contextlib.redirect_stdout(io.StringIO()) as output,
    ):
        args = argparse.Namespace(ranks=dist.get_world_size(), **options)
        runpy.run_path(str(EXAMPLE))["train"](dist.get_rank(), args, store=Path("/unused"))
    return from_rank_0(output.getvalue())


@on_ranks
def test_example_learns_a_binary_tree_and_resumes(tmp_path):
    data = tmp_path / f"{dist.get_rank()}.noun"
    children = "".join(f"{noun} 03 n 01 node 0 001 @ {noun // 2} n 0000 | a child\n" for noun in range(2, 8192))
    data.write_text("1 03 n 01 node 0 000 | the root\n" + children)
    for steps in (40, 0):
        output = output_of_example(data=data, steps=steps, checkpoint=tmp_path / "checkpoint")
        assert float(re.match(r"after 40 steps, ([\d.]+)%", output)[1]) > 55


@pytest.mark.soak_only
@pytest.mark.skipif(not WORDNET.exists(), reason="needs wordnet-base")
def test_example_learns_wordnet_and_resumes_on_fewer_ranks(tmp_path):
    example = [*PYTHON, EXAMPLE, "--checkpoint=checkpoint"]
    for options in (["--steps=100"], ["--steps=0", "--ranks=1"]):
        output = launching.run(tmp_path, *example, *options).stdout
        assert float(re.match(r"after 100 steps, ([\d.]+)%", output)[1]) > 60
