"""The commit rule of `gradquorum.core.rounds.state`: no user code can run during a commit."""

import dis
import inspect

import pytest

from gradquorum.core.rounds import state as state_module
from gradquorum.core.rounds import waiters

MARK = "# Commit."


def commits():
    """Yield the methods that commit, and the line of each commit."""
    for module in (state_module, waiters):
        for _, owner in inspect.getmembers(module, inspect.isclass):
            for name, method in vars(owner).items():
                if owner.__module__ != module.__name__ or not inspect.isfunction(method):
                    continue
                lines, first = inspect.getsourcelines(method)
                for number, line in enumerate(lines, first):
                    if MARK in line:
                        yield pytest.param(method, number, id=f"{owner.__name__}.{name}")


@pytest.mark.parametrize(("method", "line"), list(commits()))
def test_commit_allocates_no_container_before_its_first_call(method, line):
    # An allocation can trigger garbage collection, which can run a finalizer that re-enters the same accumulator.
    number = 0
    for instruction in dis.get_instructions(method):
        at = instruction.positions.lineno
        if at is None or at <= line or instruction.opname in ("PRECALL", "PUSH_NULL"):
            continue
        if instruction.opname.startswith("CALL"):
            break
        number += 1
        assert not instruction.opname.startswith("BUILD_"), f"line {at}: {instruction.opname}"
        assert instruction.opname != "STORE_SLICE", f"line {at}: {instruction.opname}"
    assert number > 3


def test_commit_markers_are_found_in_the_source():
    assert len(list(commits())) > 8
