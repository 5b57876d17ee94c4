"""Any operation on a sparsified table on a GPU gives the same result as in plain PyTorch."""

import random

import pytest
import torch

from tests.torch.weights import programs

NEEDS_HOST_MEMORY = "numpy()", "np.", '"cpu"', "share_memory"
LINES_AT_ONCE = 12


def usable(lines, device):
    return [line for line in lines if device.type == "cpu" or not any(part in line for part in NEEDS_HOST_MEMORY)]


def in_parts(lines):
    """Split lines into a few cases, because each case begins and ends with slow steps in the interpreter."""
    parts = [lines[start : start + LINES_AT_ONCE] for start in range(0, len(lines), LINES_AT_ONCE)]
    return [pytest.param(part, id=part[0][:30]) for part in parts]


def resume_deferring(both):
    """Undo what a line may have done to prevent deferring, and take steps until some rows are outdated."""
    for run in both.runs:
        run.kept.clear()
    for _ in range(3):
        if not both.is_deferring:
            both.step()


@pytest.fixture
def both(device):
    torch.compiler.reset()
    both = programs.Both(device=device)
    assert both.is_deferring
    return both


@pytest.mark.parametrize("outputs", in_parts(programs.LOOKUPS))
def test_lookups_have_pytorchs_gradients_and_keep_updates_deferred(both, device, outputs):
    for number, output in enumerate(usable(outputs, device)):
        both.step(output, "None", bool(number % 2))
        assert both.is_deferring, output
    both.finish()


@pytest.mark.parametrize("outputs", in_parts(programs.OTHER_OUTPUTS))
def test_other_outputs_have_pytorchs_gradients(both, outputs):
    for output in outputs:
        resume_deferring(both)
        both.step(output)
    both.finish()


@pytest.mark.parametrize("lines", in_parts(programs.QUICK_ON_GRADIENT))
def test_clipping_and_scaling_keep_updates_deferred(both, device, lines):
    for line in usable(lines, device):
        both.step("table(ids)", line)
        assert both.is_deferring, line
    both.finish()


@pytest.mark.parametrize("lines", in_parts(programs.QUICK))
def test_reads_and_writes_of_rows_keep_updates_deferred(both, device, lines):
    for line in usable(lines, device):
        both.do(line)
        both.step()
        assert both.is_deferring, line
    both.finish()


@pytest.mark.cuda
@pytest.mark.parametrize("line", programs.OTHERS_ON_GRADIENT + programs.OTHERS + programs.ON_STATE_DICT)
def test_no_operation_sees_an_outdated_row(both, device, line):
    """The interpreter would add nothing: on tensors of the CPU, this is the test of `tests/torch/weights`."""
    if line in programs.ON_STATE_DICT:
        both.do("run.best = model.state_dict()")
        both.train()
        assert both.is_deferring
    for usable_line in usable([line], device):
        if line in programs.OTHERS_ON_GRADIENT:
            both.step("table(ids)", usable_line)
        else:
            both.do(usable_line)
    both.finish()


@pytest.mark.parametrize(
    "seed",
    [0, *(pytest.param(seed, marks=pytest.mark.long if seed < 3 else pytest.mark.cuda) for seed in range(1, 40))],
)
def test_random_programs_match_pytorch(device, seed):
    torch.compiler.reset()
    rng, both = random.Random(seed), programs.Both(seed, device)

    def pick(kinds, weights):
        return rng.choice(usable(rng.choices(kinds, weights)[0], device))

    both.do("run.best = model.state_dict()")
    for _ in range(30):
        output = pick([programs.LOOKUPS, programs.OTHER_OUTPUTS], [12, 1])
        both.step(output, pick([programs.QUICK_ON_GRADIENT, programs.OTHERS_ON_GRADIENT], [8, 1]), rng.random() < 0.8)
        both.do(pick([programs.QUICK, programs.OTHERS, programs.ON_STATE_DICT, ["kept.clear()"]], [6, 2, 1, 3]))
    both.finish()
