"""A replica's `state_dict` has its tables, and follows the parameters or raises."""

import copy
import pickle

import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
keeping = pytest.importorskip("tests.torch.keeping")
pytestmark = pytest.mark.linux
KINDS = ["sparse", "keyed"]


def start(kind):
    """Return a trained replica, its parameters, and a function that trains it further."""
    model = keeping.make_model(kind)
    group, params = gqt.make_parameters(model, gq.optim.SGD(0.1))
    replica = gqt.make_replica(model, params)

    def step():
        replica.zero_grad()
        keeping.loss_of(replica, keeping.IDS).backward()
        gqt.apply_grad(group, replica, local_step=params.step)
        params.update(1)

    step()
    return replica, params, step


@pytest.mark.parametrize("kind", KINDS)
def test_state_dict_loads_into_an_ordinary_model(kind):
    replica, params, _ = start(kind)
    expected, state = replica(keeping.IDS), copy.deepcopy(replica).state_dict()
    params.close()
    for one in state, keeping.saved(state), copy.deepcopy(state), pickle.loads(pickle.dumps(state)):
        model = keeping.make_model(kind, seed=1)
        model.load_state_dict(one)
        torch.testing.assert_close(model(keeping.IDS), expected)


def test_kept_state_dict_follows_the_parameters_and_rejects_writes():
    replica, params, step = start("sparse")
    kept = replica.state_dict()
    row, snapshot = kept["0.weight"][1], copy.deepcopy(kept)
    step()
    assert row.tolist() == params.export("0.weight")[1].tolist() != snapshot["0.weight"][1].tolist()
    step()
    gqt.load_parameters(model := keeping.make_model(), params)
    keeping.assert_same(keeping.saved(kept), model.state_dict())
    for tensor in row, kept["0.weight"].data, kept["1.bias"]:
        with pytest.raises(gq.InvalidArgumentError, match="read-only"):
            tensor.mul_(0.5)


def test_kept_state_dict_with_a_keyed_table_raises_after_an_update():
    replica, _, step = start("keyed")
    kept = replica.state_dict()
    step()
    with pytest.raises(gq.InvalidArgumentError, match="outdated"):
        keeping.saved(kept)


@pytest.mark.parametrize("kind", KINDS)
def test_strict_load_accepts_only_the_table_that_the_replica_has(kind):
    replica, _, _ = start(kind)
    assert replica.load_state_dict(replica.state_dict()) == ([], [])
    state = copy.deepcopy(replica.state_dict())
    state["0.weight"] += 1
    with pytest.raises(gq.InvalidArgumentError, match="read-only"):
        replica.load_state_dict(state)
    dense = {key: value for key, value in state.items() if key.startswith("1.")}
    assert replica.load_state_dict(dense, strict=False) == (["0.weight"], [])
