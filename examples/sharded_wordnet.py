"""Train the model of plain_wordnet.py with its tables sharded over the ranks, as docs/ddp.md explains.

With --checkpoint, a later run with more --steps resumes the training, on any number of ranks.
The program needs plain_wordnet.py and wordnet_data.py.
"""

import argparse
import contextlib
import os
import sys
import tempfile
from pathlib import Path

import torch
import torch.distributed as dist
from plain_wordnet import BATCH_SIZE, HELD_OUT, Model, margins, read_pairs
from torch import Tensor, nn
from wordnet_data import WORDNET, read_kinds

from gradquorum.torch import DistributedDataParallel, fetch, load_checkpoint, optim, save_checkpoint


def loss_of(ddp: DistributedDataParallel, pairs: Tensor) -> Tensor:
    """Return the loss for scoring each pair above a random noun with the same kind."""
    model = ddp.module
    nouns, kinds = pairs.T
    nouns = torch.stack([nouns, torch.randint(model.nouns.num_embeddings, nouns.shape)])
    with fetch(ddp, {model.nouns: nouns, model.kinds: kinds}):
        true, random = ddp(nouns, kinds)
    return nn.functional.softplus(random - true).mean()


def evaluate(ddp: DistributedDataParallel, pairs: Tensor) -> float:
    """Return the share of the pairs that beat a random noun. Some ranks may get one batch more than others."""
    num_wins = torch.tensor(0)
    with torch.no_grad(), ddp.uneven_lookups():
        for batch in pairs.split(BATCH_SIZE)[dist.get_rank() :: dist.get_world_size()]:
            num_wins += (margins(ddp.module, batch) > 0).sum()
    dist.all_reduce(num_wins)
    return int(num_wins) / len(pairs)


def train(rank: int, args: argparse.Namespace, store: Path) -> None:
    torch.set_num_threads(max(1, torch.get_num_threads() // args.ranks))
    dist.init_process_group("gloo", init_method=store.as_uri(), rank=rank, world_size=args.ranks)

    torch.manual_seed(0)
    pairs = read_pairs(args.data)
    pairs = pairs[torch.randperm(len(pairs))]
    held_out, training = pairs[:HELD_OUT], pairs[HELD_OUT:]
    ddp = DistributedDataParallel(Model(int(pairs.max()) + 1), shard_tables=True)
    optimizer = optim.Adam(ddp.parameters(), lr=0.01)

    step = 0
    if args.checkpoint:
        with contextlib.suppress(FileNotFoundError):
            step = load_checkpoint(args.checkpoint, ddp, optimizer)["step"]
    while step < args.steps:
        step += 1
        torch.manual_seed(step * args.ranks + rank)  # A resumed run must not repeat the first batches.
        optimizer.zero_grad()
        loss_of(ddp, training[torch.randint(len(training), (BATCH_SIZE,))]).backward()
        optimizer.step()
    if args.checkpoint:
        save_checkpoint(args.checkpoint, ddp, optimizer, extra={"step": step})

    share = evaluate(ddp, held_out)
    if rank == 0:
        print(f"after {step} steps, {share:.2%} of the held-out pairs beat a random noun")
    del ddp  # Gloo can hang if the wrapper outlives its process group.
    dist.destroy_process_group()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=WORDNET, help="WordNet's data.noun (default: %(default)s)")
    parser.add_argument("--steps", type=int, default=400, help="number of steps (default: %(default)s)")
    parser.add_argument("--ranks", type=int, default=2, help="number of processes (default: %(default)s)")
    parser.add_argument("--checkpoint", type=Path, help="a folder to resume from and to save to")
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
