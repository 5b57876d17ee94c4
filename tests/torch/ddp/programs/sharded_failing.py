"""Kills rank 1 of three at each given point, and prints each rank's exit status and number of started batches."""

import functools
import gc
import json
import os
import signal
import sys
from pathlib import Path

import common
import torch.distributed as dist

from gradquorum.torch import DistributedDataParallel, optim

common.NUM_RANKS = 3
FAILING_STEP = 4


def kill(*_):
    os.kill(os.getpid(), signal.SIGKILL)


def kill_after_next_exchange():
    exchange = dist.ProcessGroupGloo.alltoall_base
    dist.ProcessGroupGloo.alltoall_base = lambda *arguments: kill(exchange(*arguments).wait())


def work(point):
    model = common.Classifier()
    ddp = DistributedDataParallel(model, shard_tables=[model.words])
    optimizer = optim.Adam(ddp.parameters())
    for step, batch in enumerate(common.batches(), 1):
        Path(f"{point}.{dist.get_rank()}").write_text(str(step))
        if (dist.get_rank(), step) == (1, FAILING_STEP):
            match point:
                case "before a lookup":
                    kill()
                case "in a lookup":
                    kill_after_next_exchange()
                case "in backward":
                    model.head.bias.register_hook(kill)
                case "in the gradient exchange":
                    model.head.bias.register_hook(lambda _: kill_after_next_exchange())
        optimizer.zero_grad()
        ddp(**batch).backward()
        optimizer.step()


gc.freeze()  # Otherwise each rank would scan all of PyTorch's objects when it exits.
outcomes = {}
for point in sys.argv[1:]:
    statuses = common.fork_ranks(functools.partial(work, point), f"{point}.store")
    outcomes[point] = statuses, [int(Path(f"{point}.{rank}").read_text()) for rank in range(common.NUM_RANKS)]
print(json.dumps(outcomes))
