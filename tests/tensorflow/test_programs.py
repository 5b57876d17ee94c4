"""Random programs give results that are bitwise identical to TensorFlow's, in every execution mode."""

import numpy as np
import pytest

from tests.parity.conftest import CHUNK, marks_of_chunk
from tests.parity.replay import differences
from tests.tensorflow.adapters import (
    EagerFacade,
    FacadeGraphs,
    FunctionFacade,
    ServerGraphs,
    arguments_of,
    classes_on,
    entry_of,
)

SEED = 11
MODES = (
    ("eager", 156),
    ("function", 48),
    ("graph", 156),
    ("graph with the store in Python", 156),
    ("function over a server", 12),
    ("graph over a server", 48),
    ("stock operations", 36),
)
"""Each mode, with its number of programs. Each program runs in several configurations."""

pytestmark = [
    pytest.mark.linux,
    pytest.mark.timeout(300),
    pytest.mark.filterwarnings("ignore::gradquorum.StaleGradientWarning"),
]


@pytest.fixture(scope="module")
def adapters(tf, gqtf, server):
    """Return, for each mode, a function that creates the adapter for a program."""
    facade_graphs, server_graphs = FacadeGraphs(tf, gqtf), ServerGraphs(tf, gqtf, server.address)
    return {
        "eager": lambda program: EagerFacade(tf, gqtf, program),
        "function": lambda program: FunctionFacade(tf, gqtf, program),
        "graph": facade_graphs.adapter,
        "graph with the store in Python": FacadeGraphs(tf, gqtf).adapter,
        "function over a server": lambda program: FunctionFacade(tf, gqtf, program, server.address),
        "graph over a server": server_graphs.adapter,
        "stock operations": FacadeGraphs(tf, classes_on(gqtf, "graph")).adapter,
    }


def marks_of(mode, start):
    """In CI, eager mode runs each shape, dtype and reduction. The slower modes run only their first programs."""
    is_kept = mode == "eager" or start == 0 or (mode, start) == ("graph", 36)
    return marks_of_chunk(start) if is_kept else [pytest.mark.soak]


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("mode", "start"),
    [pytest.param(mode, start, marks=marks_of(mode, start)) for mode, count in MODES
     for start in range(0, count, CHUNK)]
    + [pytest.param("stock operations", start, marks=pytest.mark.soak) for start in range(36, 156, CHUNK)],
)  # fmt: skip
def test_programs_in_each_mode_are_bitwise_identical(request, mode, start, live, adapters):
    if "Python" in mode:
        request.getfixturevalue("python_store")
    live.check_chunk(start, adapters[mode])


@pytest.mark.parametrize(
    "number", [*range(0, 8, 2), *(pytest.param(number, marks=pytest.mark.soak) for number in range(8, 24, 2))]
)
def test_whole_program_in_one_tf_function_runs_in_program_order(number, tf, gqtf, live):
    """The test adds no control dependencies, and a second trace continues with the same accumulator."""
    program, expected = live.program(number)
    good = [i for i, step in enumerate(program.steps) if "error" not in expected[i]]

    with EagerFacade(tf, gqtf, program) as eager:
        acc = eager.acc

        def whole(_):
            results = []
            for i in good:
                step, taken = program.steps[i], ()
                if step["op"] == "apply":
                    acc.apply_grad(*arguments_of(program, step), local_step=step["local_step"])
                elif step["op"] == "take":
                    taken = acc.take_grad(step["num_required"])
                else:
                    acc.set_global_step(step["step"])
                results.append((taken, acc.num_accumulated()))
            return results

        function = tf.function(whole)
        for again in (np.zeros(1), np.zeros(2)):  # A new shape forces a new trace.
            for i, (taken, count) in zip(good, function(again), strict=True):
                assert int(count) == expected[i]["count"], program.steps[i]
                if program.steps[i]["op"] == "take":
                    theirs = {**expected[i], "step": 0}
                    ours = {**entry_of(program, taken), "count": int(count), "step": 0}
                    one = type(program)(0, program.kind, program.dtype, program.shape, program.reduction, [])
                    one.steps = [{**program.steps[i], "step": 0}]
                    assert not list(differences(one, [theirs], [ours]))
            acc.set_global_step(0)
        assert function.experimental_get_tracing_count() == 2
