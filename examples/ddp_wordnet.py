"""Train the model of plain_wordnet.py with PyTorch's DistributedDataParallel, on one machine.

`make compare RANKS=2` runs this program twice, as docs/ddp.md explains.
The program needs plain_wordnet.py and wordnet_data.py.
"""

import argparse
import os
import sys
import tempfile
import time
from pathlib import Path

import torch
import torch.distributed as dist
from plain_wordnet import BATCH_SIZE, HELD_OUT, Model, read_pairs
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from wordnet_data import WORDNET, read_kinds


def margins(model: nn.Module, pairs: Tensor, num_nouns: int) -> Tensor:
    """Return each pair's score minus the score of a random noun with the same kind."""
    nouns, kinds = pairs.T
    true, random = model(torch.stack([nouns, torch.randint(num_nouns, nouns.shape)]), kinds)
    return true - random


def train(rank: int, args: argparse.Namespace, store: Path) -> None:
    torch.set_num_threads(max(1, torch.get_num_threads() // args.ranks))
    dist.init_process_group("gloo", init_method=store.as_uri(), rank=rank, world_size=args.ranks)

    torch.manual_seed(0)
    pairs = read_pairs(args.data)
    pairs = pairs[torch.randperm(len(pairs))]
    held_out, training = pairs[:HELD_OUT], pairs[HELD_OUT:]
    num_nouns = int(pairs.max()) + 1
    model = DistributedDataParallel(Model(num_nouns))
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)

    torch.manual_seed(1 + rank)  # Each rank samples different batches.
    started = time.perf_counter()
    for _ in range(args.steps):
        batch = training[torch.randint(len(training), (BATCH_SIZE,))]
        optimizer.zero_grad()
        nn.functional.softplus(-margins(model, batch, num_nouns)).mean().backward()
        optimizer.step()
    if rank == 0:
        with torch.no_grad():
            share = (margins(model.module, held_out, num_nouns) > 0).float().mean()
        print(f"trained in {time.perf_counter() - started:.1f} s; {share:.2%} of the held-out pairs beat a random noun")
    del model  # Gloo can hang if the wrapper outlives its process group.
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=WORDNET, help="WordNet's data.noun (default: %(default)s)")
    parser.add_argument("--steps", type=int, default=400, help="number of steps (default: %(default)s)")
    parser.add_argument("--ranks", type=int, default=2, help="number of processes (default: %(default)s)")
    args = parser.parse_args()
    if args.ranks < 1:
        parser.error(f"--ranks: expected 1 or more, got {args.ranks}")
    read_kinds(args.data)  # Report a bad file once, and not in every rank.

    # The ranks find each other through a file, and listen only on the loopback interface.
    os.environ["GLOO_SOCKET_IFNAME"] = "lo0" if sys.platform == "darwin" else "lo"
    with tempfile.TemporaryDirectory() as folder:
        torch.multiprocessing.spawn(train, (args, Path(folder, "store")), args.ranks)


if __name__ == "__main__":
    main()
