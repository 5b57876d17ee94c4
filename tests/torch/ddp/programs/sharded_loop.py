"""A program for `torchrun` that trains a sharded table and resumes from its checkpoint.

With the argument "kill", rank 1 dies between two checkpoints of the first attempt.
"""

import contextlib
import os
import signal
import sys

import common
import torch
import torch.distributed as dist

from gradquorum.torch import DistributedDataParallel, fetch, load_checkpoint, optim, save_checkpoint

SAVE_EVERY, FATAL_STEP = 4, 6


def new_model():
    torch.manual_seed(dist.get_rank())
    return common.Classifier()


def train(checkpoint, batches, dies=False):
    """Return the step that training started at, and the trained state dict."""
    model = new_model()
    ddp = DistributedDataParallel(model, shard_tables=[model.words])
    optimizer = optim.Adam(ddp.parameters(), 0.01)
    start = 0
    with contextlib.suppress(FileNotFoundError):
        start = load_checkpoint(checkpoint, ddp, optimizer)["step"]
    for step, batch in enumerate(batches[start:], start + 1):
        optimizer.zero_grad()
        with fetch(ddp, {model.words: batch["input_ids"]}):
            loss = ddp(**batch)
        if dies and step == FATAL_STEP:
            os.kill(os.getpid(), signal.SIGKILL)
        loss.backward()
        optimizer.step()
        if step % SAVE_EVERY == 0:
            save_checkpoint(checkpoint, ddp, optimizer, extra={"step": step})
    with ddp.gathered():
        return start, {name: tensor.clone() for name, tensor in model.state_dict().items()}


def work(dies=False):
    """Save this rank's result with those to compare it with, because another launch would cost more than training."""
    examples = common.EXAMPLES[dist.get_rank() :: dist.get_world_size()]
    batches = list(torch.utils.data.DataLoader(examples, common.BATCH_SIZE))
    start, sharded = train("checkpoint", batches, dies)
    _, uninterrupted = train("uninterrupted", batches)
    plain = new_model()
    common.train(torch.nn.parallel.DistributedDataParallel(plain), batches)
    results = {"start": start, "sharded": sharded, "uninterrupted": uninterrupted, "plain": plain.state_dict()}
    torch.save(results, f"{dist.get_rank()}.pt")


if __name__ == "__main__":
    # The launcher's store outlives a restart, so without a prefix Gloo could connect to the dead ranks' addresses.
    attempt = os.environ["TORCHELASTIC_RESTART_COUNT"]
    store, rank, num_ranks = next(dist.rendezvous("env://"))
    dist.init_process_group("gloo", store=dist.PrefixStore(attempt, store), rank=rank, world_size=num_ranks)
    work(dies="kill" in sys.argv and (rank, attempt) == (1, "0"))
    dist.destroy_process_group()
