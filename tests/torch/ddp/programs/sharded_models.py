"""Trains, evaluates and saves another library's model with sharded tables, and compares it with plain DDP."""

import copy
import functools
import sys

import common
import torch
import torch.distributed as dist
from torch import nn

from gradquorum.torch import DistributedDataParallel, explain, fetch, load_checkpoint, optim, save_checkpoint

NUM_IDS = 1 << 14


class Clicks(nn.Module):
    """The loss of torchfm's DeepFM, which has batch normalization, dropout and a table that is too small to shard."""

    def __init__(self):
        from torchfm.model.dfm import DeepFactorizationMachineModel

        super().__init__()
        self.model = DeepFactorizationMachineModel([NUM_IDS, 5, NUM_IDS], 16, (8, 8), dropout=0.2)

    def forward(self, ids):
        table = self.model.embedding
        with fetch(self, {table.embedding: ids + ids.new_tensor(table.offsets)}):
            return nn.functional.binary_cross_entropy(self.model(ids), ids[:, 0] % 2.0)

    def evaluate(self, ids):
        return self.model(ids)


class Links(nn.Module):
    """The loss of PyG's ComplEx. It samples its own negatives, so their rows cannot be fetched in advance."""

    def __init__(self):
        from torch_geometric.nn import ComplEx

        super().__init__()
        self.model = ComplEx(NUM_IDS, 5, 16)

    def forward(self, ids):
        return self.model.loss(*ids.T)

    def evaluate(self, ids):
        return self.model.test(*ids[:2].T, batch_size=10_000, log=False)


def train(ddp, optimizer, batches):
    torch.manual_seed(dist.get_rank())
    for ids in batches:
        optimizer.zero_grad()
        ddp(ids).backward()
        optimizer.step()
    ddp.eval()


def compare(untrained):
    torch.manual_seed(dist.get_rank())
    batches = torch.randint(NUM_IDS, (8, 64, 3)) % torch.tensor([NUM_IDS, 5, 100])
    plain = nn.parallel.DistributedDataParallel(copy.deepcopy(untrained))
    train(plain, torch.optim.AdamW(plain.parameters(), 0.01), batches)
    ddp = DistributedDataParallel(copy.deepcopy(untrained), shard_tables=True)
    optimizer = optim.AdamW(ddp.parameters(), 0.01)
    train(ddp, optimizer, batches)

    with torch.no_grad(), ddp.uneven_lookups():
        for ids in batches[: 1 + dist.get_rank()]:
            torch.testing.assert_close(ddp.module.evaluate(ids), plain.module.evaluate(ids))
    save_checkpoint("checkpoint", ddp, optimizer)
    with ddp.gathered():
        torch.testing.assert_close(ddp.state_dict(), plain.state_dict())
    if dist.get_rank() == 0:
        torch.save(plain.module.state_dict(), "plain.pt")
        print(explain())


torch.manual_seed(0)
model = {"DeepFM": Clicks, "ComplEx": Links}[sys.argv[1]]()  # The ranks inherit the library that this imports.
assert common.fork_ranks(functools.partial(compare, model), "store") == [0, 0]
load_checkpoint("checkpoint", model)
torch.testing.assert_close(model.state_dict(), torch.load("plain.pt", weights_only=True))
