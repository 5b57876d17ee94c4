"""The data, model and training loop of the programs in this folder. The table reaches the default size threshold."""

import os
import sys

import torch
import torch.distributed as dist
from torch import nn

torch.set_default_dtype(torch.float64)
torch.set_num_threads(1)

SHAPE = NUM_ROWS, WIDTH = 1 << 16, 16
NUM_RANKS, NUM_STEPS, BATCH_SIZE = 2, 12, 8
IDS = torch.randint(NUM_ROWS, (NUM_RANKS * NUM_STEPS * BATCH_SIZE, 3), generator=torch.Generator().manual_seed(0))
EXAMPLES = [{"input_ids": ids, "labels": ids[0] % 2} for ids in IDS]


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        self.words, self.head = nn.EmbeddingBag(*SHAPE), nn.Linear(WIDTH, 2)

    def forward(self, input_ids, labels):
        return nn.functional.cross_entropy(self.head(self.words(input_ids)), labels)


def batches():
    """Return this rank's share of the examples."""
    return torch.utils.data.DataLoader(EXAMPLES[dist.get_rank() :: NUM_RANKS], BATCH_SIZE)


def train(model, batches):
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    for batch in batches:
        optimizer.zero_grad()
        model(**batch).backward()
        optimizer.step()


def save(model):
    """Save this rank's model, and redirect the rank's standard error to its own file."""
    torch.save(model.state_dict(), f"{dist.get_rank()}.pt")
    with open(f"{dist.get_rank()}.err", "w") as file:
        os.dup2(file.fileno(), sys.stderr.fileno())


def fork_ranks(work, store):
    """Run `work` on each rank, and return the exit statuses. No launcher kills a rank when another rank fails.

    Unlike `multiprocessing` children, these processes go through normal interpreter shutdown.
    """
    torch.optim.Adam([torch.zeros(1)])  # The first optimizer imports much of PyTorch, which the ranks then inherit.
    children = []
    for rank in range(NUM_RANKS):
        if not (child := os.fork()):
            dist.init_process_group("gloo", store=dist.FileStore(store, NUM_RANKS), rank=rank, world_size=NUM_RANKS)
            work()
            sys.exit()
        children.append(child)
    return [os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children]
