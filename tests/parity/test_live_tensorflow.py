"""Comparisons with a live TensorFlow. `tests/tensorflow/test_differences.py` has most intentional differences."""

import numpy as np
import pytest

from tests.parity.conftest import CHUNK, marks_of_chunk
from tests.parity.programs import Program, to_plain
from tests.parity.replay import GradQuorumAdapter

SEED = 7
NUM_PROGRAMS = 156

pytestmark = [
    pytest.mark.frameworks,
    pytest.mark.no_ray,
    pytest.mark.timeout(300),
    pytest.mark.filterwarnings("ignore::gradquorum.StaleGradientWarning"),
    pytest.mark.filterwarnings("ignore::DeprecationWarning:tensorflow"),
]


@pytest.mark.parametrize(
    "start", [pytest.param(one, marks=marks_of_chunk(one)) for one in range(0, NUM_PROGRAMS, CHUNK)]
)
def test_live_programs_give_bitwise_identical_results(start, live, make):
    live.check_chunk(start, lambda program: GradQuorumAdapter(make, program))


def test_empty_dense_shape_allows_any_shape_unlike_in_tensorflow(graphs, make):
    program = Program(0, "dense", "float32", [], "MEAN", [])
    step = {"ids": None, "values": to_plain(np.float32([1, 2])), "grad_shape": None, "local_step": 0}
    with graphs.adapter(program) as theirs, GradQuorumAdapter(make, program) as ours:
        assert (theirs.apply(step).get("error"), theirs.count()) == ("Shape mismatch: expected [], got [2]", 0)
        assert (ours.apply(step).get("error"), ours.count()) == (None, 1)
