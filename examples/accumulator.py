"""Train one table with `SparseConditionalAccumulator`, NumPy and four workers, one of which is slow.

    python examples/accumulator.py

The model reads a line of Python's standard library, and predicts the package that it comes from. Its table has a row
for each word, with a score for each package. docs/accumulator.md describes the class.
"""

import re
import sysconfig
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np

import gradquorum as gq

PACKAGES = ["asyncio", "email", "http", "importlib", "logging", "multiprocessing", "unittest", "urllib"]
WORDS_PER_LINE, BATCH_SIZE, NUM_STEPS, LEARNING_RATE = 4, 128, 500, 20.0
DELAYS = [0.0, 0.0, 0.0, 0.02]  # The seconds by which each worker is late.
QUORUM = 3


def read_lines():
    """Return the word ids `[n, WORDS_PER_LINE]` and the package `[n]` of each distinct line, shuffled."""
    labels = {}
    for label, package in enumerate(PACKAGES):
        for path in sorted(Path(sysconfig.get_path("stdlib"), package).glob("*.py")):
            for line in path.read_text(encoding="utf-8").splitlines():
                words = re.findall(r"[a-z]+", line.lower())
                if len(words) >= WORDS_PER_LINE:
                    labels[tuple(words[:WORDS_PER_LINE])] = label
    _, ids = np.unique(np.ravel(list(labels)), return_inverse=True)
    order = np.random.default_rng(0).permutation(len(labels))
    return ids.reshape(-1, WORDS_PER_LINE)[order], np.array(list(labels.values()))[order]


def gradient_of(table, ids, labels):
    """Return the gradient of the mean cross-entropy, as ids and rows. The ids are unsorted, and may repeat."""
    scores = table[ids].sum(axis=1)
    errors = np.exp(scores - scores.max(axis=1, keepdims=True))
    errors /= errors.sum(axis=1, keepdims=True)
    errors[np.arange(len(labels)), labels] -= 1
    return ids.ravel(), np.repeat(errors / len(labels), WORDS_PER_LINE, axis=0)


def work(acc, index, table, ids, labels):
    """Apply a gradient in each step until the accumulator is closed. Return how many were stale."""
    rng, num_stale = np.random.default_rng(index), 0
    with acc.worker(index) as worker:
        for _ in worker:  # waits for new parameters; ends when `acc` is closed
            batch = rng.integers(len(ids), size=BATCH_SIZE)
            indices, values = gradient_of(table, ids[batch], labels[batch])
            time.sleep(DELAYS[index])
            receipt = worker.apply_grad(indices, values, wait=True)
            num_stale += receipt.status is gq.ApplyStatus.STALE
    return num_stale


def main():
    ids, labels = read_lines()
    held_out = len(ids) // 10
    table = np.zeros((ids.max() + 1, len(PACKAGES)), np.float32)
    acc = gq.SparseConditionalAccumulator("float32", table.shape, reduction_type="MEAN_BY_COUNT")

    with ThreadPoolExecutor(len(DELAYS)) as threads, acc:  # Closing `acc` ends the workers' loops.
        workers = [threads.submit(work, acc, i, table, ids[held_out:], labels[held_out:]) for i in range(len(DELAYS))]
        acc.wait_for_workers(len(DELAYS), timeout=60)
        for mean in acc.rounds(QUORUM, num_rounds=NUM_STEPS, timeout=60):  # does not wait for the slow worker
            table[mean.indices] -= LEARNING_RATE * mean.values

    accuracy = np.mean(table[ids[:held_out]].sum(axis=1).argmax(axis=1) == labels[:held_out])
    baseline = np.bincount(labels[:held_out]).max() / held_out
    print(f"held-out accuracy {accuracy:.1%}; always guessing the largest package gives {baseline:.1%}")
    print(f"stale gradients by worker: {[worker.result() for worker in workers]}")


if __name__ == "__main__":
    main()
