"""`MultiSteps` matches optax on the touched rows, even if the update depends on a table's size or on all its rows."""

import numpy as np
import pytest

import gradquorum as gq

jax = pytest.importorskip("jax")
jnp = pytest.importorskip("jax.numpy")
optax = pytest.importorskip("optax")
gqj = pytest.importorskip("gradquorum.jax")

IDS = np.array([3, 7])


def by_size(is_big, big=None, small=None):
    groups = {"big": big or optax.sgd(1.0), "small": small or optax.sgd(0.01)}
    return optax.multi_transform(groups, lambda tree: jax.tree.map(lambda x: "big" if is_big(x) else "small", tree))


WHOLE = {
    "labels by size": lambda: by_size(lambda leaf: len(leaf) >= 100),
    "labels by size, with states": lambda: by_size(lambda leaf: len(leaf) >= 100, optax.adagrad(1.0), optax.adam(0.1)),
    "labels by size, at the limit": lambda: by_size(lambda leaf: 50 < len(leaf) <= 100, optax.adam(1.0)),
    "decay by size": lambda: optax.adamw(0.1, weight_decay=0.5, mask=lambda p: jax.tree.map(lambda x: x.size > 50, p)),
    "lamb after a warmup": lambda: optax.lamb(optax.linear_schedule(0.0, 0.1, 1)),
    "lars": lambda: optax.lars(10.0),
    "sm3": lambda: optax.sm3(0.1),
    "fromage": lambda: optax.fromage(0.1),
    "adafactor": lambda: optax.adafactor(0.1),
    "block rms": lambda: optax.clip_by_block_rms(0.01),
    "adaptive clip": lambda: optax.adaptive_grad_clip(0.01),
    "decay, then clip": lambda: optax.chain(optax.add_decayed_weights(0.5), optax.clip_by_global_norm(0.1)),
    "a rate for each row": lambda: optax.stateless(lambda g, _: {**g, "table": g["table"] * np.arange(100)[:, None]}),
}
ROW_WISE = {
    "clip, adamw": lambda: optax.chain(optax.clip_by_global_norm(0.1), optax.adamw(optax.cosine_decay_schedule(1, 9))),
    "decay by rank": lambda: optax.adamw(0.1, mask=lambda p: jax.tree.map(lambda x: x.ndim > 1, p)),
    "lamb for the rest": lambda: optax.multi_transform(
        {0: optax.adagrad(1), 1: optax.lamb(1)}, {"table": 0, "bias": 1}
    ),
    "if finite": lambda: optax.apply_if_finite(optax.chain(optax.zero_nans(), optax.clip(1), optax.rmsprop(0.1)), 3),
    "injected": lambda: optax.inject_hyperparams(optax.sgd)(0.1, momentum=0.9),
    "lion": lambda: optax.lion(0.1),
    "radam": lambda: optax.radam(0.1),
    "novograd": lambda: optax.novograd(0.1),
}


def parameters():
    return {"table": jnp.linspace(1, 2, 200).reshape(100, 2), "bias": jnp.ones(2)}


def assert_steps_like_optax(inner, size, ids=IDS):
    ours = theirs = parameters()
    tx = gqj.MultiSteps(inner, 1, size=size)
    state, their_state = tx.init(ours), inner.init(theirs)
    update, their_update = jax.jit(tx.update) if size else tx.update, jax.jit(inner.update)
    for factor in (1.0, -3.0):
        rows = factor * np.arange(1, 1 + 2 * len(ids), dtype=np.float32).reshape(-1, 2)
        grads = {"table": gqj.as_bcoo(ids, rows, 100), "bias": jnp.ones(2)}
        dense = {**grads, "table": grads["table"].todense()}
        updates, state = update(grads, state, ours)
        want, their_state = their_update(dense, their_state, ours)
        np.testing.assert_allclose(updates["table"].todense()[ids], want["table"][ids], rtol=1e-4)
        np.testing.assert_allclose(updates["bias"], want["bias"], rtol=1e-4)
        ours = gqj.apply_updates(ours, updates)
    np.testing.assert_array_equal(np.delete(ours["table"], ids, 0), np.delete(theirs["table"], ids, 0))


@pytest.mark.one_case
@pytest.mark.parametrize("size", [pytest.param(None, marks=pytest.mark.soak), 5], ids=["eager", "jit"])
@pytest.mark.parametrize("inner", WHOLE)
def test_whole_table_transformation_matches_optax_and_logs_once(inner, size, caplog):
    assert_steps_like_optax(WHOLE[inner](), size)
    assert caplog.text.count("depends on the size of a table or on its untouched rows") == 1


@pytest.mark.one_case
@pytest.mark.parametrize(
    ("size", "ids"), [(1, IDS[:1]), pytest.param(None, IDS, marks=pytest.mark.soak)], ids=["jit", "eager"]
)
@pytest.mark.parametrize("inner", ROW_WISE)
def test_row_wise_transformation_matches_optax_and_logs_nothing(inner, size, ids, caplog):
    assert_steps_like_optax(ROW_WISE[inner](), size, ids)
    assert not caplog.text


def test_labels_by_size_match_optax_without_jit():
    assert_steps_like_optax(WHOLE["labels by size"](), None, IDS[:1])


def test_a_state_may_continue_with_another_transformation():
    params, grads = jnp.ones((100, 1)), gqj.as_bcoo(IDS[:1], jnp.ones((1, 1)), 100)
    state = gqj.MultiSteps(optax.identity(), 1).init(params)
    for inner, want in ((optax.scale(2.0), 2), (optax.scale_by_trust_ratio(), 10)):
        updates, state = gqj.MultiSteps(inner, 1).update(grads, state, params)
        assert updates.data.item() == want


def test_padding_beyond_the_table_size_does_not_change_its_label():
    assert_steps_like_optax(by_size(lambda leaf: len(leaf) > 110), 128)


def test_labels_for_exactly_one_size_are_rejected_with_a_fix():
    params = parameters()
    tx = gqj.MultiSteps(by_size(lambda leaf: len(leaf) == 100, optax.adam(1.0)), 1)
    grads = {**params, "table": gqj.as_bcoo(IDS, jnp.ones((2, 2)), 100)}
    with pytest.raises(gq.InvalidArgumentError, match=r"exactly 100 rows, .*; compute its mask or labels once"):
        tx.update(grads, tx.init(params), params)
