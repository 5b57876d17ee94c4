"""The rule of `gradquorum.core.rounds.round`: nothing of the user's can run within a commit."""

import dis
import inspect

import pytest

from gradquorum.core.rounds import round as round_module
from gradquorum.core.rounds import waiters

MARK = "# Commit."


def commits():
    """Yield the methods that commit, and the line of each commit."""
    for module in (round_module, waiters):
        for _, owner in inspect.getmembers(module, inspect.isclass):
            for name, method in vars(owner).items():
                if owner.__module__ != module.__name__ or not inspect.isfunction(method):
                    continue
                lines, first = inspect.getsourcelines(method)
                for number, line in enumerate(lines, first):
                    if MARK in line:
                        yield pytest.param(method, number, id=f"{owner.__name__}.{name}")


@pytest.mark.parametrize(("method", "line"), list(commits()))
def test_commit_makes_no_container_before_it_calls_anything(method, line):
    # Making one may start a garbage collection, and that a finalizer, which may call the same round.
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


def test_there_are_commits():
    assert len(list(commits())) > 8
