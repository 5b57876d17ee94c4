"""Makes rank 1 fail in each given way, and prints each rank's exit status and number of started batches."""

import functools
import json
import os
import signal
import sys
import time
from pathlib import Path

import common
import torch
import torch.distributed as dist

FAILING_STEP = 4


def kill(*_):
    os.kill(os.getpid(), signal.SIGKILL)


def throw(*_):
    raise ZeroDivisionError


def batches(model, failure):
    for step, batch in enumerate(common.batches(), 1):
        Path(f"{failure}.{dist.get_rank()}").write_text(str(step))
        if (dist.get_rank(), step) == (1, FAILING_STEP):
            match failure:
                case "bad id":
                    batch["input_ids"][0, 0] = common.NUM_ROWS
                case "killed in forward":
                    model.module.register_forward_hook(kill)
                case "raises in backward":  # At that point, the bias has a gradient but the table does not.
                    model.module.words.register_forward_hook(lambda _, __, bags: bags.register_hook(throw) and None)
                case "killed before its rows":  # Within a step, only the row exchange broadcasts.
                    dist.ProcessGroup.broadcast = kill
        yield batch


def work(failure):
    Path(f"{failure}.{dist.get_rank()}").write_text("0")
    if dist.get_rank() == 1 and failure == "killed before wrapping":
        while not Path(f"{failure}.0").exists():  # Rank 0 may still be connecting.
            time.sleep(0.01)
        kill()
    model = torch.nn.parallel.DistributedDataParallel(common.Classifier())
    common.train(model, batches(model, failure))


outcomes = {}
for failure in sys.argv[1:]:
    statuses = common.fork_ranks(functools.partial(work, failure), f"{failure}.store")
    outcomes[failure] = statuses, [int(Path(f"{failure}.{rank}").read_text()) for rank in range(common.NUM_RANKS)]
print(json.dumps(outcomes))
