"""`MultiSteps` gives optax's result for a state that is reused or restored, or raises and changes nothing."""

import pickle
import random

import numpy as np
import pytest

import gradquorum as gq

jax = pytest.importorskip("jax")
optax = pytest.importorskip("optax")
gqj = pytest.importorskip("gradquorum.jax")

REJECTED = gq.InvalidArgumentError, jax.errors.JaxRuntimeError
PARAM = np.float32(0)
modes = pytest.mark.parametrize("jit", [False, True], ids=["eager", "jit"])


def update_of(tx, jit):
    """Return an update that waits for its result. An asynchronous error would also fail the thread's later calls."""
    update = jax.jit(tx.update) if jit else tx.update
    return lambda gradient, state: jax.block_until_ready(update(np.float32(gradient), state))


@modes
def test_state_of_a_warm_up_call_is_rejected_and_nothing_is_lost(jit):
    tx = gqj.MultiSteps(optax.sgd(1.0), 2)
    update, first = update_of(tx, jit), tx.init(PARAM)
    _, second = update(100, first)
    with pytest.raises(REJECTED, match="expected the newest state, with mini_step=1 and gradient_step=0, got 0 and 0"):
        update(4, first)
    assert update(6, second)[0] == -53


@pytest.mark.parametrize("mistake", ["reused", "restored"])
def test_new_init_works_after_an_asynchronous_rejection(run_thread, mistake):
    def work():
        tx = gqj.MultiSteps(optax.sgd(1.0), 2)
        jitted, first = jax.jit(tx.update), tx.init(PARAM)

        def update(gradient, state):
            return jax.block_until_ready(jitted(slow(np.float32(gradient)), state))

        _, second = update(100, first)
        wrong = first if mistake == "reused" else pickle.loads(pickle.dumps(second))
        jitted.lower(slow(PARAM), wrong).compile()
        with pytest.raises(REJECTED, match="state: expected"):
            update(4, wrong)
        assert update(6, update(4, tx.init(PARAM))[1])[0] == -5

    @jax.jit
    def slow(value):
        """Return the value after enough work that JAX dispatches the update asynchronously."""
        matrix = jax.lax.fori_loop(0, 100, lambda _, m: jax.numpy.tanh(m @ m), jax.numpy.full((300, 300), value))
        return value + 0 * matrix[0, 0]

    run_thread(work).result()


@modes
def test_gradient_step_can_be_reset_within_a_round_only_after_a_flush(jit):
    tx = gqj.MultiSteps(optax.sgd(1.0), 2)
    update, state = update_of(tx, jit), tx.init(PARAM)
    for gradient in 1, 2, 3:
        _, state = update(gradient, state)
    with pytest.raises(REJECTED, match=r"To change gradient_step .* call flush first"):
        update(4, state._replace(gradient_step=state.gradient_step * 0))
    _, state = tx.flush(state)
    _, state = update(4, state._replace(gradient_step=state.gradient_step * 0))
    assert update(6, state)[0] == -5


def test_compiling_in_advance_needs_no_warm_up_call():
    tx = gqj.MultiSteps(optax.sgd(1.0), 2)
    state = tx.init(PARAM)
    update = jax.jit(tx.update).lower(np.float32(100), state).compile()
    for gradient in np.float32([4, 6]):
        change, state = update(gradient, state)
    assert change == -5


@modes
def test_state_from_the_same_place_in_an_earlier_round_is_rejected(jit):
    tx = gqj.MultiSteps(optax.sgd(1.0), 2)
    update, states = update_of(tx, jit), [tx.init(PARAM)]
    for gradient in 1, 2, 3:
        states.append(update(gradient, states[-1])[1])
    with pytest.raises(REJECTED, match="got 1 and 0"):
        update(4, states[1])
    with pytest.raises(gq.InvalidArgumentError, match="got 1 and 0"):
        tx.flush(states[1])
    assert tx.flush(states[3])[0] == -3


@modes
def test_old_state_may_be_kept_after_a_skipped_gradient_or_a_whole_round(jit):
    tx = gqj.MultiSteps(optax.sgd(1.0), 2)
    update, first = update_of(tx, jit), tx.init(PARAM)
    for _ in range(2):
        _, state = update(4, first)
        update(np.nan, state)
        assert update(6, state)[0] == -5


def has_twin(state, history):
    """Return whether another state with gradients has the same counters. An update cannot tell them apart."""
    others = [other for other, _ in history if other is not state and other.window is state.window]
    return bool(state.mini_step) and any(other[:2] == state[:2] for other in others)


@modes
@pytest.mark.parametrize("seed", range(5))
def test_random_program_gets_the_result_of_optax_or_an_error(jit, seed):
    rng, inner = random.Random(seed), optax.sgd(1.0, momentum=0.5)
    steps = rng.randint(2, 3)
    ours, theirs = gqj.MultiSteps(inner, steps), optax.MultiSteps(inner, steps)
    update, their_update = update_of(ours, jit), update_of(theirs, True)
    history = [(ours.init(PARAM), theirs.init(PARAM))]
    for _ in range(40):
        action = rng.choices(["continue", "reuse", "restore"], [7, 2, 1])[0]
        state, their_state = history[-1] if action == "continue" else rng.choice(history)
        if action == "restore":
            state = pickle.loads(pickle.dumps(state))
        elif action == "reuse" and has_twin(state, history):
            continue
        gradient = rng.randint(1, 99)
        try:
            change, new_state = update(gradient, state)
        except REJECTED:
            assert action == "reuse" or (action == "restore" and state.mini_step)
            continue
        want, their_new_state = their_update(gradient, their_state)
        np.testing.assert_allclose(change, want, rtol=1e-5)
        history.append((new_state, their_new_state))
