"""Train skip-gram word vectors on a GPU, with four worker threads, of which the slowest is a backup in each round.

    python examples/gpu_word_vectors.py [--text FILE]

The default text is the documentation that comes with Python. No gradient leaves the GPU.
"""

import argparse
import collections
import re
import threading
from pathlib import Path
from pydoc_data.topics import topics

import torch
from torch.nn.functional import logsigmoid, normalize

import gradquorum as gq

WORKERS, REQUIRED, WINDOW, NEGATIVES, MIN_COUNT = 4, 3, 4, 5, 10

parser = argparse.ArgumentParser()
parser.add_argument("--text", type=Path)
parser.add_argument("--device", type=torch.device, default="cuda")
parser.add_argument("--steps", type=int, default=600)
parser.add_argument("--batch", type=int, default=2048)
parser.add_argument("--dim", type=int, default=64)
options = parser.parse_args()
device = options.device

tokens = re.findall(r"[^\W\d_]{2,}", (options.text.read_text() if options.text else " ".join(topics.values())).lower())
counts = {word: count for word, count in collections.Counter(tokens).most_common() if count >= MIN_COUNT}
id_of = {word: i for i, word in enumerate(counts)}
shape = len(counts), options.dim

# The group comes first, because its error says what is missing on a machine without a GPU.
members = dict.fromkeys(["words", "contexts"], gq.SparseSpec("float32", shape, "MEAN_BY_COUNT"))
group = gq.AccumulatorGroup(members, expected_workers=WORKERS, max_per_worker=1, device=device)

torch.manual_seed(0)
text = torch.tensor([id_of[token] for token in tokens if token in id_of], device=device)
noise = torch.tensor(list(counts.values()), device=device) ** 0.75
tables = {name: torch.nn.Parameter(0.1 * torch.randn(shape, device=device)) for name in members}
optimizer = torch.optim.SparseAdam(tables.items(), lr=0.02)


def sample():
    """Return words [batch] and contexts [batch, 1 + NEGATIVES]: one word nearby, and then random words."""
    places = torch.randint(WINDOW, len(text) - WINDOW, (options.batch,), device=device)
    offsets = torch.randint_like(places, -WINDOW, WINDOW)
    near = text[places + offsets + (offsets >= 0)]
    far = noise.multinomial(options.batch * NEGATIVES, replacement=True).view(-1, NEGATIVES)
    return {"words": text[places], "contexts": torch.column_stack([near, far])}


def loss_of(rows):
    scores = torch.einsum("bd,bcd->bc", rows["words"], rows["contexts"])
    return -(logsigmoid(scores[:, 0]) + logsigmoid(-scores[:, 1:]).sum(1)).mean()


def work(index, stream):
    with torch.cuda.stream(stream), sync.worker(index) as worker:
        for _ in worker:
            ids = sample()
            rows = {name: tables[name].detach()[ids[name]].requires_grad_() for name in ids}
            loss = loss_of(rows)
            loss.backward()
            gradient = {name: (ids[name].flatten(), rows[name].grad.flatten(0, -2)) for name in ids}
            worker.apply(gradient, metrics={"loss": loss.detach()})


def new_stream():
    """Return a stream that starts once the text and the tables are ready."""
    if device.type != "cuda":
        return None
    stream = torch.cuda.Stream(device)
    stream.wait_stream(torch.cuda.current_stream(device))
    return stream


with gq.SyncReplicas(group, REQUIRED, num_workers=WORKERS, update=optimizer) as sync:
    threads = [threading.Thread(target=work, args=(index, new_stream())) for index in range(WORKERS)]
    for thread in threads:
        thread.start()
    for update in sync.rounds(options.steps):
        if update.step % 100 == 0 or update.step == options.steps - 1:
            print(f"step {update.step}: loss {update.metrics['loss']:.3f}")
for thread in threads:
    thread.join()

print(f"{len(counts):,} words; {group.stats().stale_share:.0%} of the gradients came too late")
vectors, words = normalize(tables["words"].detach()), list(counts)
for word in [word for word in ("exception", "integer", "class") if word in id_of] or words[:3]:
    nearest = (vectors @ vectors[id_of[word]]).topk(6).indices[1:]
    print(f"{word}: {', '.join(words[i] for i in nearest.tolist())}")
