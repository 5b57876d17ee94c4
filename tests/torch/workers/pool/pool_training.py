"""A training run with dropout, `BatchNorm` and sampled negatives, in which workers are delayed and killed.

Run it with ``python -c``. The first argument is a folder to resume from. Each further argument describes one run, as
"WORKERS KILLS", or "WORKERS KILLS STEP" to kill the chief at that step. Each run prints a digest of the model and
the number of worker restarts.
"""

import hashlib
import os
import random
import signal
import sys
import threading
import time

import torch

import gradquorum as gq

STEPS, BATCHES_PER_STEP = 70, 3
chance = random.SystemRandom


class Model(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.table = torch.nn.Embedding(300_000, 64, sparse=True)  # This table does not fit in a small /dev/shm.
        self.head = torch.nn.Sequential(torch.nn.Dropout(0.2), torch.nn.BatchNorm1d(64), torch.nn.Linear(64, 1))


def loss_of(model, ids):
    time.sleep(0.03 if chance().random() < 0.05 else 0)
    seen, drawn = model.head(model.table(torch.cat([ids, torch.randint(500, ids.shape)]))).chunk(2)
    return torch.nn.functional.softplus(drawn - seen).mean(), os.getpid()


def train(path, num_workers, num_kills, kill_at=None):
    torch.manual_seed(0)
    model, batches = Model(), torch.randint(100, (STEPS * BATCHES_PER_STEP, 64))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with gq.torch.WorkerPool(model, num_workers, batches_per_step=BATCHES_PER_STEP) as pool:
        if os.path.exists(path):
            state, pool.step = torch.load(path)
            model.load_state_dict(state)
        for step in pool.backward(loss_of, batches[pool.step * BATCHES_PER_STEP :], timeout=120):
            optimizer.step()
            if step.number % 3 == 0 and step.number < 3 * num_kills:
                victim = chance().choice(step.outputs), signal.SIGKILL
                threading.Timer(
                    0.002 * chance().random(), os.kill, victim
                ).start()  # It fires before or in the next step.
            if kill_at == step.number + 5:
                torch.save((model.state_dict(), pool.step), path)
            if kill_at == step.number:
                os.kill(os.getpid(), signal.SIGKILL)
    digest = hashlib.sha1(b"".join(one.numpy().tobytes() for one in model.state_dict().values())).hexdigest()
    print(digest, sum(one.restarts for one in pool.stats().values()))


if __name__ == "__main__":
    for run in sys.argv[2:]:
        train(os.path.join(sys.argv[1], "checkpoint"), *map(int, run.split()))
