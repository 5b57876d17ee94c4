"""Training, saving and restoring with Equinox, Flax and Orbax."""

import copy
import io
import pickle

import numpy as np
import pytest

import gradquorum as gq

jax = pytest.importorskip("jax")
jnp = pytest.importorskip("jax.numpy")
optax = pytest.importorskip("optax")
eqx = pytest.importorskip("equinox")
serialization = pytest.importorskip("flax.serialization")
train_state = pytest.importorskip("flax.training.train_state")
ocp = pytest.importorskip("orbax.checkpoint")  # Flax installs Orbax.
gqj = pytest.importorskip("gradquorum.jax")

modes = pytest.mark.parametrize("jit", [False, True], ids=["eager", "jit"])


def rows(*ids):
    return gqj.as_bcoo(jnp.array(ids), jnp.ones((len(ids), 1)), 4)


class Model(eqx.Module):
    table: jax.Array
    bias: jax.Array
    counter: jax.Array
    activation: object


@modes
@pytest.mark.parametrize("pick", [eqx.is_inexact_array, eqx.is_array, lambda _: True], ids=["floats", "arrays", "all"])
def test_an_equinox_model_is_trained(jit, pick):
    model = Model(jnp.zeros((4, 1)), jnp.zeros(1), jnp.array(7), jax.nn.relu)
    tx = gqj.MultiSteps(optax.sgd(1.0), 2, size=2)
    state = tx.init(eqx.filter(model, pick))

    def step(model, state, table_grad):
        grads = eqx.filter_grad(lambda model: model.bias.sum())(model)
        updates, state = tx.update(eqx.tree_at(lambda each: each.table, grads, table_grad), state, model)
        return gqj.apply_updates(model, updates), state

    for i in (1, 3, 0):
        model, state = (eqx.filter_jit(step) if jit else step)(model, state, rows(i))
    model = gqj.apply_updates(model, tx.flush(state, model)[0])
    assert (model.table.ravel().tolist(), model.bias.tolist()) == ([-1, -0.5, 0, -0.5], [-2])
    assert (model.counter, model.activation) == (7, jax.nn.relu)


def test_apply_updates_accepts_none_for_a_whole_subtree():
    got = gqj.apply_updates({"frozen": [1, 2], "gone": None, "x": 1.0}, {"frozen": None, "gone": [1], "x": 2.0})
    assert got == {"frozen": [1, 2], "gone": None, "x": 3}


@modes
def test_a_flax_train_state_is_trained_saved_and_restored(jit):
    def create():
        tx = gqj.MultiSteps(optax.sgd(1.0, momentum=0.5), 2, size=2)
        return train_state.TrainState.create(apply_fn=None, params={"table": jnp.zeros((4, 1))}, tx=tx)

    def train(state):
        step = type(state).apply_gradients
        for i in (1, 3):
            state = (jax.jit(step) if jit else step)(state, grads={"table": rows(i)})
        return state

    state = train(serialization.from_bytes(create(), serialization.to_bytes(train(create()))))
    assert state.params["table"].ravel().tolist() == [0, -1.25, 0, -1.25]


@modes
def test_a_flax_nnx_optimizer_is_trained_and_flushed(jit):
    try:
        from flax import nnx
    except ImportError as error:
        if "from 'jax._src." not in str(error):
            raise
        pytest.xfail(f"this Flax needs a private name that JAX {jax.__version__} lacks")
    model = nnx.Embed(4, 1, embedding_init=nnx.initializers.zeros, rngs=nnx.Rngs(0))
    optimizer = nnx.Optimizer(model, gqj.MultiSteps(optax.sgd(1.0, momentum=0.5), 2, size=2), wrt=nnx.Param)

    def step(model, optimizer, grad):
        optimizer.update(model, jax.tree.map(lambda _: grad, nnx.state(model, nnx.Param)))

    for i in (1, 3, 1, 3, 0):
        (nnx.jit(step) if jit else step)(model, optimizer, rows(i))
    assert model.embedding[...].ravel().tolist() == [0, -1.25, 0, -1.25]
    updates, _ = optimizer.tx.flush(nnx.as_pure(optimizer.opt_state))
    assert updates["embedding"].todense().ravel().tolist() == [-1, 0, 0, 0]


def with_equinox(state, init, folder):
    file = io.BytesIO()
    eqx.tree_serialise_leaves(file, state)
    file.seek(0)
    return eqx.tree_deserialise_leaves(file, eqx.filter_eval_shape(init))


def with_orbax(state, init, folder):
    with ocp.StandardCheckpointer() as checkpointer:
        checkpointer.save(folder / "state", state)
        checkpointer.wait_until_finished()
        return checkpointer.restore(folder / "state", jax.eval_shape(init))


SAVERS = {
    "pickle": lambda state, *_: pickle.loads(pickle.dumps(state)),
    "deepcopy": lambda state, *_: copy.deepcopy(state),
    "flax": lambda state, *_: serialization.from_bytes(state, serialization.to_bytes(state)),
    "equinox": with_equinox,
    "orbax": with_orbax,
}


@pytest.mark.filterwarnings("ignore:jax.sharding.SingleDeviceSharding is deprecated:DeprecationWarning")  # in Orbax
@pytest.mark.filterwarnings("ignore:Sharding info not provided")
@pytest.mark.parametrize("saver", SAVERS)
def test_restored_state_continues_like_the_original_and_independently(saver, tmp_path, caplog):
    params = {"table": jnp.zeros((4, 1))}
    tx = gqj.MultiSteps(optax.sgd(1.0, momentum=0.5), 2)
    state = tx.init(params)
    for i in (1, 3):
        _, state = tx.update({"table": rows(i)}, state, params)
    states = [state, SAVERS[saver](state, lambda: tx.init(params), tmp_path)]
    for i in (1, 2):
        updates, states = zip(*[tx.update({"table": rows(i)}, each, params) for each in states], strict=True)
    for each in updates:
        assert each["table"].todense().ravel().tolist() == [0, -0.75, -0.5, 0]
    assert [int(each.gradient_step) for each in states] == [2, 2]
    assert "MultiSteps" not in caplog.text


@modes
def test_state_restored_mid_accumulation_is_rejected_and_the_advice_works(jit):
    params = {"table": jnp.zeros((4, 1))}
    tx = gqj.MultiSteps(optax.sgd(1.0), 2, size=2)
    update = jax.jit(tx.update) if jit else tx.update
    _, state = update({"table": rows(1)}, tx.init(params))
    state = pickle.loads(pickle.dumps(state))
    with pytest.raises((gq.InvalidArgumentError, jax.errors.JaxRuntimeError), match="restored state, got 1"):
        update({"table": rows(2)}, state)
    _, state = update({"table": rows(2)}, state._replace(mini_step=state.mini_step * 0))
    assert int(state.mini_step) == 1


@modes
def test_weight_can_be_a_jax_array(jit):
    acc = gq.SparseConditionalAccumulator("float32", (4, 1), reduction_type="MEAN_BY_WEIGHT")

    def offer(grad, mask):
        return gqj.apply_grad(acc, grad, weight=mask.sum())

    for i, count in enumerate((1, 0, 3)):
        assert (jax.jit(offer) if jit else offer)(rows(i), jnp.arange(3) < count)
    np.testing.assert_array_equal(gqj.take_bcoo(acc, 3).todense().ravel(), [0.25, 0, 0.75, 0])
