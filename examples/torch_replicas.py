"""Train on every pair of WordNet in every epoch, on four worker processes. One is slow, and another is killed halfway.

    OMP_NUM_THREADS=1 python examples/torch_replicas.py [--quorum all]

With `--quorum all`, every step waits for the slow worker. With `--checkpoint FOLDER`, you can also kill the whole
program and start it again: no batch counts twice or is lost. The program needs plain_wordnet.py and wordnet_data.py.
"""

import argparse
import functools
import math
import time
from multiprocessing import get_context
from pathlib import Path

import torch
from plain_wordnet import BATCH_SIZE, Model, read_pairs
from wordnet_data import WORDNET

import gradquorum as gq

DELAYS = [0.0, 0.0, 0.0, 0.05]  # The seconds by which each worker is late with each batch.


@functools.lru_cache(1)
def batches_of(pairs, seed, epoch):
    """Return an epoch's shuffled batches, the same in every worker. Each row is a noun, its kind and a random noun."""
    generator = torch.Generator().manual_seed(1000 * seed + epoch)
    random_nouns = torch.randint(int(pairs.max()) + 1, (len(pairs),), generator=generator)
    return torch.column_stack([pairs, random_nouns])[torch.randperm(len(pairs), generator=generator)].split(BATCH_SIZE)


def loss_of(model, batch):
    true, random = model(batch[:, [0, 2]].T, batch[:, 1])
    return torch.nn.functional.softplus(random - true).mean()


def work(sync, index, model, pairs, seed):
    with sync.worker(index) as worker:
        for number in worker.batches():  # numbers from one queue; ends when `sync` is closed
            epoch, place = divmod(number, math.ceil(len(pairs) / BATCH_SIZE))
            batch = batches_of(pairs, seed, epoch)[place]
            with gq.torch.fetch(model, [(model.nouns, batch[:, [0, 2]]), (model.kinds, batch[:, 1])]):
                loss = loss_of(model, batch)
            model.zero_grad()
            loss.backward()
            time.sleep(DELAYS[index])
            gq.torch.apply_grad(worker, model, metrics={"pairs": len(batch)}, wait=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=WORDNET, help="WordNet's data.noun (default: %(default)s)")
    parser.add_argument("--quorum", choices=["auto", "all"], default="auto")
    parser.add_argument("--epochs", type=int, default=4)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--checkpoint", type=Path, help="a folder to save to, and to resume from")
    args = parser.parse_args()

    torch.manual_seed(args.seed)
    pairs = read_pairs(args.data)
    model, num_batches = Model(int(pairs.max()) + 1), math.ceil(len(pairs) / BATCH_SIZE)
    saving = {"checkpoint": args.checkpoint, "checkpoint_every": 25} if args.checkpoint else {}
    with gq.Server() as server:
        optimizer = gq.optim.Adagrad(0.1)
        group, params = gq.torch.make_parameters(model, optimizer, target=server, num_workers=len(DELAYS), **saving)
        with params, gq.SyncReplicas(group, args.quorum, num_workers=len(DELAYS), update=params) as sync:
            job = gq.torch.make_replica(model, params), pairs, args.seed
            workers = [get_context("spawn").Process(target=work, args=(sync, i, *job)) for i in range(len(DELAYS))]
            for worker in workers:
                worker.start()
            group.wait_for_workers(len(workers), timeout=120)
            for epoch in range(params.num_batches // num_batches, args.epochs):
                started, num_pairs = time.perf_counter(), 0
                for update in sync.rounds(batches=(epoch + 1) * num_batches, timeout=120):
                    num_pairs += round(update.metrics["pairs"] * update.num_gradients)
                    if params.num_batches >= args.epochs * num_batches / 2:
                        workers[0].kill()  # The other workers train its batch.
                print(f"epoch {epoch}: {num_pairs:,} of {len(pairs):,} pairs in {time.perf_counter() - started:.1f} s")
            gq.torch.load_parameters(model, params)
        for worker in workers:
            worker.join()
    print(f"loss {loss_of(model, torch.cat(batches_of(pairs, args.seed, args.epochs))):.5f}")
    print(f"exit codes of the workers: {[worker.exitcode for worker in workers]}\n{group.stats()}")


if __name__ == "__main__":
    main()
