"""A program that never imports gradquorum. Its arguments say in which kinds of process it trains."""

import multiprocessing
import os
import sys

import torch

ROWS = {"here": 100_001, "fork": 100_002, "spawn": 100_003, "forkserver": 100_004, "joblib": 100_005, "small": 100}
"""Each kind of process has its own table size, which identifies its report."""
FORK = "fork" if hasattr(os, "fork") else "spawn"
"""Windows cannot fork."""


def train(way):
    torch.set_num_threads(1)
    torch.manual_seed(0)
    table = torch.nn.Embedding(ROWS[way], 16)
    optimizer = torch.optim.Adam(table.parameters())
    for _ in range(20):
        optimizer.zero_grad()
        table(torch.randint(ROWS[way], (64,))).square().sum().backward()
        optimizer.step()


def in_child(method, function, *arguments):
    child = multiprocessing.get_context(method).Process(target=function, args=arguments)
    child.start()
    child.join()
    assert child.exitcode == 0


def main(ways):
    for way in ways:
        if way == "here":
            train(way)
            in_child(FORK, os.getpid)  # This child does not train, so it has nothing to report.
        elif way == "small":
            train(way)
            in_child(FORK, train, way)
        elif way == "joblib":
            import joblib

            joblib.Parallel(2)([joblib.delayed(train)(way)])
        else:
            in_child(way, train, way)


if __name__ == "__main__":
    main(sys.argv[1:])
