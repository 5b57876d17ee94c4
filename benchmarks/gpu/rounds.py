"""A round of gradients that are on a GPU, from the first apply until their mean is ready on the device.

The rivals are PyTorch by hand. They neither check nor keep the gradients, and `index_add_` is not deterministic.
"""

import torch

import gradquorum as gq
from benchmarks.gpu.timing import copy_bandwidth, time_in_turns

TABLE_ROWS = 10_000_000
SIZES = [(8, 4096, 64), (8, 65_536, 64), (8, 262_144, 128), (8, 16_384, 1024), (3, 100_000, 100), (32, 10_000, 256)]
"""Gradients, rows in each, and elements in a row."""
NUM_INPUTS = 3
"""The turns rotate among this many rounds, so that no gradient is in the cache."""


def draw_ids(n, law, device):
    """Return uniform ids, or scattered ones that follow Zipf's law. The most frequent then has 4 % of all rows."""
    if law == "uniform":
        return torch.randint(TABLE_ROWS, (n,), device=device)
    ranks = (TABLE_ROWS ** torch.rand(n, dtype=torch.float64, device=device)).long() - 1
    return ranks * 2654435761 % TABLE_ROWS


def with_coalesce(gradients):
    ids, rows = (torch.cat(part) for part in zip(*gradients, strict=True))
    total = torch.sparse_coo_tensor(ids[None], rows, (TABLE_ROWS, rows.shape[1]), check_invariants=False).coalesce()
    return total.indices()[0], total.values().div_(len(gradients))


def with_index_add(gradients):
    ids, rows = (torch.cat(part) for part in zip(*gradients, strict=True))
    ids, slots = ids.unique(return_inverse=True)
    return ids, rows.new_zeros(len(ids), rows.shape[1]).index_add_(0, slots, rows, alpha=1 / len(gradients))


def with_index_add_each(gradients):
    """This saves the concatenation of the rows, but launches more kernels."""
    ids, slots = torch.cat([ids for ids, _ in gradients]).unique(return_inverse=True)
    total = gradients[0][1].new_zeros(len(ids), gradients[0][1].shape[1])
    for own, (_, rows) in zip(slots.chunk(len(gradients)), gradients, strict=True):
        total.index_add_(0, own, rows, alpha=1 / len(gradients))
    return ids, total


RIVALS = {"coalesce": with_coalesce, "index_add_": with_index_add, "index_add_ each": with_index_add_each}


def with_accumulator(width, device, copy=True):
    shape = TABLE_ROWS, width
    accumulator = gq.SparseConditionalAccumulator("float32", shape, reduction_type="MEAN_BY_COUNT", device=device)

    def mean(gradients):
        for ids, rows in gradients:
            accumulator.apply_grad(ids, rows, local_step=None, copy=copy)
        taken = accumulator.take_grad(len(gradients))
        return torch.as_tensor(taken.indices, device=ids.device), torch.as_tensor(taken.values, device=ids.device)

    return mean


def draw_rounds(size, law, device):
    num_gradients, n, width = size
    torch.manual_seed(0)
    return [
        [(draw_ids(n, law, device), torch.randn(n, width, device=device)) for _ in range(num_gradients)]
        for _ in range(NUM_INPUTS)
    ]


def measure(size, law, device, bandwidth, num_turns):
    """Return one row of the table, after checking that all ways agree."""
    num_gradients, n, width = size
    rounds = draw_rounds(size, law, device)
    ways = {"ours": with_accumulator(width, device), "copy=False": with_accumulator(width, device, False), **RIVALS}
    through_host = with_accumulator(width, None)
    expected_ids, expected = through_host(rounds[0])
    for name, way in ways.items():
        ids, rows = way(rounds[0])
        assert torch.equal(ids, expected_ids) and (rows - expected).norm() <= 1e-5 * expected.norm(), name

    calls = {name: lambda turn, way=way: way(rounds[turn % NUM_INPUTS]) for name, way in ways.items()}
    times = time_in_turns(device, calls, num_turns)
    host = time_in_turns(device, {"host": lambda turn: through_host(rounds[turn % NUM_INPUTS])}, 1)["host"]
    ours, best = times["ours"].seconds, min(times[name].seconds for name in RIVALS)
    # A round must copy each row into the log, read it again, and write the result.
    num_bytes = (3 * num_gradients * n + len(expected_ids)) * width * 4
    cells = [" x ".join(f"{number:,}" for number in size), law]
    cells += [f"{time.seconds * 1e6:,.0f}" for time in (*times.values(), host)]
    spread = max(time.spread for time in times.values())
    return [*cells, f"{best / ours:.2f}", f"{num_bytes / ours / bandwidth:.0%}", f"{spread:.0%}"]


def run(device, is_tiny):
    bandwidth = copy_bandwidth(device, 1 << (10 if is_tiny else 31))
    print(f"Median microseconds for a round. A copy on the device moves {bandwidth / 1e12:.2f} TB/s.\n")
    header = ["size", "ids", "ours", "copy=False", *RIVALS, "through the host", "speedup", "of bandwidth", "spread"]
    print(f"| {' | '.join(header)} |\n|---|---|{'--:|' * (len(header) - 2)}")
    for size in [(2, 50, 3)] if is_tiny else SIZES:
        for law in "uniform", "zipf":
            print(f"| {' | '.join(measure(size, law, device, bandwidth, 1 if is_tiny else 30))} |", flush=True)
