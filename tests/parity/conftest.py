"""Fixtures for the tests that compare with a live TensorFlow."""

import warnings

import pytest

from tests.parity.generator import generate
from tests.parity.record import check
from tests.parity.replay import TensorFlowGraphs, differences, run

CHUNK = 12
"""The number of programs in one test."""


def marks_of_chunk(start):
    """Leave half of the chunks to the soak. Those of CI have each shape, dtype and reduction of all 156 programs."""
    return [pytest.mark.soak] if start // CHUNK % 4 in (1, 2) else []


class Live:
    """The random programs of one seed. Each runs once on TensorFlow, and its trace is cached for comparisons."""

    def __init__(self, graphs, seed):
        self._graphs = graphs
        self._seed = seed
        self._traces = {}

    def program(self, number):
        """Return a program and its trace on TensorFlow."""
        program = generate(self._seed, number)
        if number not in self._traces:
            with self._graphs.adapter(program) as adapter:
                self._traces[number] = run(program, adapter)
            check(program, self._traces[number])
        return program, self._traces[number]

    def check_chunk(self, start, adapter_of):
        """Assert that a chunk of programs gives the same results on `adapter_of(program)` as on TensorFlow."""
        faults = []
        for number in range(start, start + CHUNK):
            program, expected = self.program(number)
            with adapter_of(program) as adapter:
                faults += differences(program, expected, run(program, adapter))
        assert not faults, "\n".join([f"seed {self._seed}", *faults])


@pytest.fixture(scope="module")
def live(request, graphs):
    """Return the random programs of the module's `SEED`."""
    return Live(graphs, request.module.SEED)


@pytest.fixture(scope="session")
def graphs():
    """Return adapters to TensorFlow's accumulators, or skip the test if TensorFlow is not installed."""
    with pytest.MonkeyPatch.context() as patch, warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Importing TensorFlow raises warnings.
        patch.setenv("TF_CPP_MIN_LOG_LEVEL", "3")
        patch.setenv("CUDA_VISIBLE_DEVICES", "-1")
        tensorflow = pytest.importorskip("tensorflow", reason="TensorFlow is not installed")
        return TensorFlowGraphs(tensorflow)
