"""This library reproduces TensorFlow's recorded results bitwise. These tests do not need TensorFlow."""

import collections
import copy
import dataclasses
import re

import numpy as np
import pytest

from tests.parity.generator import generate
from tests.parity.programs import from_plain
from tests.parity.record import read
from tests.parity.replay import GradQuorumAdapter, differences, run

ABOUT, RECORDED = read()

BY_CONFIG = collections.defaultdict(list)
for _program, _trace in RECORDED:
    BY_CONFIG[_program.config].append((_program, _trace))

# The programs contain many stale gradients on purpose.
pytestmark = [
    pytest.mark.arithmetic,
    pytest.mark.no_ray,
    pytest.mark.filterwarnings("ignore::gradquorum.StaleGradientWarning"),
]

MESSAGES = {
    "local_step": r"Argument local_step must be scalar, but had bad shape \[1(,1)?\]",
    "ids rank": r"Input indices should be vector but received shape: \[.*\]",
    "values rank": r"Values cannot be 0-dimensional\.",
    "length": r"Expected \d+ non-empty input values, got \d+",
    "grad_shape rank": r"Shape mismatch: expected shape rank at least \d, got \d",
    "grad_shape dim": r"Shape mismatch: expected shape dim \d to be \d+, got \d+",
    "id": r"Shape mismatch: index of slice \d exceeded limits of shape; index is \d+ exceeded \d+",
    "rank in round": r"Shape mismatch: expected values rank \d, got \d",
    "rank declared": r"Shape mismatch: expected values rank at least \d, got \d",
    "dim": r"Shape mismatch: expected values dim \d to be \d, got \d",
    "dense": r"Shape mismatch: expected \[.*\], got \[.*\]",
    "num_required": r"Argument num_required must be positive, but was (0|-\d)",
}
"""The patterns of all error messages that we share with TensorFlow."""


def faults_of(program, make, trace):
    with GradQuorumAdapter(make, program) as adapter:
        return list(differences(program, trace, run(program, adapter)))


@pytest.mark.parametrize("config", BY_CONFIG)
def test_replayed_programs_give_bitwise_identical_results(config, make):
    faults = [line for program, trace in BY_CONFIG[config] for line in faults_of(program, make, trace)]
    assert not faults, "\n".join(faults)


def test_recording_covers_every_configuration_and_outcome():
    assert ABOUT["tensorflow"].startswith("2.")
    assert ABOUT["programs"] == len(RECORDED) >= 500
    kinds = collections.Counter(program.kind for program, _ in RECORDED)
    assert kinds["sparse"] >= 500
    assert kinds["dense"] >= 100
    assert len(BY_CONFIG) == 84
    outcomes = collections.Counter(step["outcome"] for program, _ in RECORDED for step in program.steps)
    for outcome in ("accepted", "stale", "taken", "set", "num_required"):
        assert outcomes[outcome] >= 100, outcome


@pytest.mark.parametrize("kind", MESSAGES)
def test_recording_covers_every_error_message(kind):
    errors = [entry["error"] for _, trace in RECORDED for entry in trace if "error" in entry]
    assert sum(bool(re.fullmatch(MESSAGES[kind], error)) for error in errors) >= 10
    assert all(any(re.fullmatch(pattern, error) for pattern in MESSAGES.values()) for error in errors)


def rounded(program):
    """Return a program with its floats rounded, because the last bits of a power depend on the CPU."""

    def plain(value):
        if not isinstance(value, dict):
            return value
        return value["shape"], [f"{x:.3e}" for x in from_plain(program.dtype, value).ravel()]

    steps = [{name: plain(value) for name, value in step.items()} for step in program.steps]
    return dataclasses.replace(program, steps=steps)


def test_generator_reproduces_the_recorded_programs():
    # A newer NumPy may change its random streams. That calls for a new recording, and is not a failure.
    if int(np.__version__.split(".")[0]) > int(ABOUT["numpy"].split(".")[0]):
        pytest.skip(f"recorded with NumPy {ABOUT['numpy']}: another generation of its random numbers")
    for program, _ in RECORDED[:60]:
        assert rounded(generate(ABOUT["seed"], program.number)) == rounded(program)


def test_comparison_reports_a_wrong_bit_count_or_message(make):

    def first(entries, wanted):
        return next(entry for entry in entries if wanted(entry))

    def flip(trace):
        plain = first(trace, lambda entry: entry.get("values", {}).get("bits"))["values"]
        plain["bits"] = f"{int(plain['bits'][0:2], 16) ^ 1:02x}" + plain["bits"][2:]

    def miscount(trace):
        trace[-1]["count"] += 1

    def reword(trace):
        first(trace, lambda entry: "error" in entry)["error"] = "Something else."

    def accept(trace):
        del first(trace, lambda entry: "error" in entry)["error"]

    program, trace = next(
        (program, trace)
        for program, trace in RECORDED
        if program.kind == "sparse"
        and any("error" in entry for entry in trace)
        and any(entry.get("ids") for entry in trace)
        and "7ff8" not in str(trace)
    )
    assert faults_of(program, make, trace) == []
    seen = {flip: "bits of values", miscount: "num_accumulated", reword: "message", accept: "no error"}
    for spoil, word in seen.items():
        spoiled = copy.deepcopy(trace)
        spoil(spoiled)
        (line,) = faults_of(program, make, spoiled)
        assert word in line
