"""Compares random programs with plain DDP. Prints each program that fails, and then the totals as JSON.

Usage: python -m tests.torch.ddp.compare_random [--sharded] SEED...
"""

import collections
import contextlib
import functools
import gc
import itertools
import json
import sys
from typing import NamedTuple

import numpy as np
import torch

import gradquorum.torch as gqt
from gradquorum.torch.automatic import tables
from gradquorum.torch.nn import sparsify
from tests.torch.ddp.forked_ranks import CrashedError, ForkedRanks, RaisedError
from tests.torch.ddp.random_programs import DIM, ROWS, draw_program, for_sharded_tables, train
from tests.torch.ddp.ranks import configure_process, run_in

WAYS = ("class", "enabled")


class Result(NamedTuple):
    """One rank's final weights, what it read between steps, and what `explain` said about its run."""

    weights: dict
    seen: list
    has_exchanged: bool
    has_sent_rows: bool
    reason: str | None


def run_rank(program, way):
    shards = way == "sharded"
    _, (weights, seen) = run_in("class" if shards else way, functools.partial(train, program, shards=shards))
    report = gqt.explain().exchange
    if report is None:
        return Result(weights, seen, False, False, None)
    reason = report.reason or report.partial_reason
    return Result(weights, seen, report.num_exchanges > 0, report.sent_bytes < report.dense_bytes, reason)


def differing_weights(results):
    """Return the (name, rank, other rank) of the weights that are not bitwise identical."""
    return {
        (name, rank, other)
        for rank, other in itertools.combinations(range(len(results)), 2)
        for name, weight in results[rank].weights.items()
        if weight.tobytes() != results[other].weights[name].tobytes()
    }


def tolerance_of(program):
    if program.dtype is torch.float64:  # Autocast leaves this type alone.
        return 1e-10
    return 1e-3 if program.autocast else 1e-5  # A difference in the last bit can change the rounding to bfloat16.


def check_matches(results, expected, tolerance):
    for rank, (ours, plain) in enumerate(zip(results, expected, strict=True)):
        for name, weight in plain.weights.items():
            error = np.abs(ours.weights[name] - weight).max()
            assert error <= tolerance, f"rank {rank}: {name} is {error:.2g} away from plain DDP's"
        np.testing.assert_allclose(ours.seen, plain.seen, atol=10 * tolerance, err_msg=f"rank {rank} read other values")
    differing = differing_weights(results) - differing_weights(expected)
    assert not differing, f"only plain DDP keeps these identical: {sorted(differing)}"
    assert any(one.has_exchanged or one.reason for one in results), "there was no exchange, and no reason for that"


def check_raises_or_stays_identical(ranks, program, way):
    with contextlib.suppress(RaisedError):
        differing = differing_weights(ranks.call(run_rank, program, way))
        assert not differing, f"plain DDP raises, but our ranks silently differ: {sorted(differing)}"


def compare(ranks, program, ways, totals):
    """Yield a message for each way that disagrees with plain DDP, and count what happened in `totals`."""
    try:
        expected = ranks.call(run_rank, program, "plain")
        totals["plain finished"] += 1
        totals["may send rows"] += not program.must_fall_back and program.tied is None
        totals["must fall back"] += program.must_fall_back
    except RaisedError:
        # These passes would make the ranks differ whatever we did about the error, so judge the program without them.
        if unaveraged := program.with_unaveraged_passes():
            for micro_batch in unaveraged:
                micro_batch.backward = "sum"
            yield from compare(ranks, program, ways, totals)
            return
        expected = None
        totals["plain raised"] += 1
    except CrashedError:
        totals["plain crashed"] += 1
        return
    for way in ways:
        try:
            if expected is None:
                check_raises_or_stays_identical(ranks, program, way)
            else:
                results = ranks.call(run_rank, program, way)
                totals[f"{way} exchanged"] += any(one.has_exchanged and not one.reason for one in results)
                totals[f"{way} sent rows"] += any(one.has_sent_rows for one in results)
                check_matches(results, expected, tolerance_of(program))
        except (AssertionError, RaisedError, CrashedError) as error:
            yield f"{way}: {error}"


def main(arguments):
    options = [word for word in arguments if word == "--sharded"]
    seeds = [int(word) for word in arguments if word not in options]
    ways = ["sharded"] if options else WAYS
    configure_process()
    sparsify.SMALL_TABLE = ROWS * DIM
    tables._PAUSE_STEPS = 3
    torch.optim.SGD([torch.zeros(1)]).step()  # The first optimizer imports much of PyTorch. Do that before forking.
    gc.freeze()  # This speeds up the search for modules among all objects.
    totals = collections.Counter()
    with contextlib.ExitStack() as stack:
        groups = {size: stack.enter_context(contextlib.closing(ForkedRanks(size))) for size in (2, 3)}
        for seed in seeds:
            program = for_sharded_tables(draw_program(seed)) if options else draw_program(seed)
            if messages := list(compare(groups[program.num_ranks], program, ways, totals)):
                totals["failed"] += 1
                print(f"Seed {seed} failed. To rerun it: python -m {__spec__.name}", *options, seed)
                print(*messages, program, "", sep="\n", flush=True)
    print(json.dumps(totals))
    return 1 if totals["failed"] else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
