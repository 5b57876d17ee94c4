"""Train a table that stays in the host's memory, beside layers on a GPU.

Only the rows of a batch and their gradients cross between the two. Without a GPU, the layers run on the CPU too.
"""

import argparse

import torch
from torch import Tensor, nn

import gradquorum as gq

DIM, BATCH_SIZE, IDS_PER_EXAMPLE = 64, 512, 8


class Model(nn.Module):
    def __init__(self, num_rows: int, device: str) -> None:
        super().__init__()
        self.device = device
        self.table = nn.EmbeddingBag(num_rows, DIM)
        nn.init.normal_(self.table.weight, std=0.01)
        self.head = nn.Sequential(nn.Linear(DIM, 256), nn.ReLU(), nn.Linear(256, 1)).to(device)

    def forward(self, ids: Tensor) -> Tensor:
        return self.head(self.table(ids).to(self.device)).squeeze(1)  # Pool first, so that fewer rows cross.


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=2_000_000, help="rows of the table (default: %(default)s)")
    parser.add_argument("--steps", type=int, default=200, help="number of steps (default: %(default)s)")
    args = parser.parse_args()

    torch.manual_seed(0)
    device = "cuda" if torch.cuda.is_available() else "cpu"
    model = gq.torch.sparsify(Model(args.rows, device))
    optimizer = gq.torch.optim.AdamW(model.parameters(), lr=0.003)

    for step in range(1, args.steps + 1):
        # The ids follow Zipf's law, and the label is the share of odd ones.
        ids = (args.rows ** torch.rand(BATCH_SIZE, IDS_PER_EXAMPLE, dtype=torch.float64)).long() - 1
        labels = (ids % 2).float().mean(1).to(device)
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(ids), labels)
        loss.backward()
        optimizer.step()
        if step in (1, args.steps):
            print(f"step {step}: loss {loss.item():.3f}")
    print(gq.torch.explain())


if __name__ == "__main__":
    main()
