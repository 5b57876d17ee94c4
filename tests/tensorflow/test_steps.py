"""`local_step=None`, and the warning for a program whose step has fallen behind the accumulator's."""

import contextlib

import pytest

import gradquorum as gq
from tests.support import wait_for_waiters


@pytest.fixture(params=["eager", "function"])
def wrap(request, tf):
    if request.param == "eager":
        return lambda function: function
    return tf.function(autograph=False)


@pytest.fixture
def acc(kind):
    acc = kind.make()
    acc.set_global_step(500)
    return acc


@pytest.fixture
def apply_at(tf, kind, acc, wrap):
    """Return a function that applies one gradient for each of its arguments, which are local steps."""
    apply = wrap(lambda step: kind.apply(acc, 1, step))
    return lambda *steps: [apply(tf.constant(step)) for step in steps]


@pytest.mark.parametrize("step", [-5, 2**40])
def test_local_step_none_is_the_current_step(kind, acc, wrap, step):
    acc.set_global_step(step)
    apply = wrap(lambda: kind.apply(acc, 3, None))
    for done in range(2):
        apply()
        assert kind.drain(acc) == (step + done, 1, 3)


@pytest.mark.parametrize("target", ["local", "graph", pytest.param("server", marks=pytest.mark.linux)])
def test_local_step_none_is_the_current_step_in_a_graph(kind, in_graph, target):
    with contextlib.ExitStack() as stack:
        if target == "server":
            target = stack.enter_context(gq.Server()).address
        with in_graph.build(), in_graph.session() as session:
            acc = kind.make(shared_name="current", target=target)
            session.run(acc.set_global_step(2**40))
            session.run(kind.apply_op(acc, 3, None))
            assert session.run(kind.take(acc, 1)) == 3


@pytest.mark.parametrize(
    "steps", [[300] * 16, [499] * 200, range(460, 500), range(40)], ids=["stuck", "by-one", "catching-up", "to-zero"]
)
def test_rewound_step_warns_once(acc, apply_at, steps):
    with pytest.warns(gq.StaleGradientWarning, match="is at step 500.*local_step=None") as caught:
        apply_at(500, *steps)
    assert [one.category for one in caught].count(gq.StaleGradientWarning) == 1
    assert acc.num_accumulated() == 1


def test_take_warns_before_it_waits_for_a_quorum_that_was_dropped(kind, acc, apply_at, wrap, run_thread):
    apply_at(300, 300)
    with pytest.warns(gq.StaleGradientWarning, match="2 gradients in a row.*local_step=300"):
        take = run_thread(wrap(lambda: kind.take(acc, 2)))
        wait_for_waiters(acc.accumulator_ref, 1)
        apply_at(500, 500)
    assert take.result() == 1


def test_backup_workers_cause_no_warning(kind, acc, apply_at, run_thread):
    apply_at(499, 499, 490)
    for step in range(500, 520):
        take = run_thread(lambda: kind.take(acc, 2))
        wait_for_waiters(acc.accumulator_ref, 1)
        apply_at(step, step)
        assert take.result() == 1
        apply_at(step, step - 1, step - 7)


@pytest.mark.filterwarnings("error::gradquorum.StaleGradientWarning")
def test_worker_that_is_always_late_causes_no_warning(acc, apply_at):
    for step in range(500, 540):
        acc.accumulator_ref.set_global_step(step)  # Other processes complete the rounds.
        apply_at(step - 3)
    assert acc.num_accumulated() == 0
