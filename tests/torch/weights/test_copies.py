"""The `state_dict` of a keyed table works until the table changes, and then raises."""

import copy
import gc
import pickle
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import numpy as np
import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
keeping = pytest.importorskip("tests.torch.keeping")
pytestmark = pytest.mark.linux


def start():
    model = keeping.make_model("keyed")
    step = keeping.stepper(model, gqt.optim.SGD(model.parameters(), 0.1))
    return model, lambda: step(keeping.IDS)


def outdated():
    return pytest.raises(gq.InvalidArgumentError, match=r"outdated copy .* copy\.deepcopy")


@pytest.mark.slow
def test_random_programs_get_pytorchs_result_or_an_error():
    num_raised = 0
    for seed in range(20):
        models = keeping.make_model("keyed"), keeping.make_model()
        steps = [keeping.stepper(one, gqt.optim.SGD(one.parameters(), 0.1)) for one in models]
        num_raised += keeping.run_program(seed, *models, [], *steps)
    assert num_raised


CHANGES = {
    "step": lambda model, step: step(),
    "assign": lambda model, step: model[0].assign([1], [[1, 2, 3]]),
    "remove": lambda model, step: model[0].remove([1]),
    "load": lambda model, step: model.load_state_dict(keeping.make_model("keyed", 1).state_dict()),
    "load_parameters": lambda model, step: gqt.load_parameters(model, gqt.make_parameters(model, gq.optim.SGD())[1]),
}


def test_kept_state_dict_expires_after_a_save_and_a_collection(monkeypatch):
    monkeypatch.setattr("gradquorum.torch._compat.SAVE_LEAKS", True)
    model, step = start()
    best = model.state_dict()
    keeping.saved(best)
    gc.collect()
    step()
    with outdated():
        keeping.saved(best)


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("mode", [torch.enable_grad, torch.inference_mode])
def test_kept_state_dict_raises_once_the_table_has_changed(change, mode):
    model, step = start()
    with mode():
        best, snapshot = model.state_dict(), copy.deepcopy(model.state_dict())
        row, array = best["0.weight"][1], best["0.weight"].numpy()
    keeping.assert_same(keeping.saved(best), snapshot)
    CHANGES[change](model, step)
    for use in lambda: keeping.saved(best), lambda: copy.deepcopy(best), row.sum, lambda: row.mul_(2):
        with outdated():
            use()
    with pytest.raises((RuntimeError, gq.InvalidArgumentError), match="outdated"):
        model.load_state_dict(best)
    assert "outdated" in repr(best)
    np.testing.assert_array_equal(array, snapshot["0.weight"])
    step()
    model.load_state_dict(snapshot)
    keeping.assert_same(model.state_dict(), snapshot)


def test_state_dict_that_a_profiler_holds_raises_too():
    model, step = start()
    best = model.state_dict()
    with torch.profiler.profile(record_shapes=True, profile_memory=True, with_stack=True, acc_events=True):
        best["0.weight"].sum()
        step()
    with outdated():
        keeping.saved(best)
    with ThreadPoolExecutor(1) as thread:
        thread.submit(keeping.saved, best).result()


READS = {
    "save": keeping.saved,
    "pickle": lambda state: pickle.loads(pickle.dumps(state)),
    "deepcopy": copy.deepcopy,
    "clone": lambda state: {key: value.detach().cpu().clone() for key, value in state.items()},
    "numpy": lambda state: {key: torch.tensor(value.numpy()) for key, value in state.items()},
}


@pytest.mark.parametrize("read", READS)
def test_background_save_works_although_a_step_overtakes_it(read):
    model, step = start()
    state, snapshot = model[0].state_dict(), copy.deepcopy(model[0].state_dict())
    step()
    with ThreadPoolExecutor(1) as thread:
        keeping.assert_same(thread.submit(READS[read], state).result(), snapshot)
    with outdated():
        READS[read](state)


def test_step_waits_for_a_thread_that_is_copying_the_tensor():
    model, step = start()
    has_begun, may_finish = threading.Event(), threading.Event()

    class PausingMemo(dict):
        def __contains__(self, key):  # `Tensor.__deepcopy__` calls this after its first check of the class.
            has_begun.set()
            return not may_finish.wait(60)

    rows = model.state_dict()["0.weight"]
    expected = rows.clone()
    with ThreadPoolExecutor(1) as thread, mock.patch("time.sleep", lambda _: may_finish.set()):
        copying = thread.submit(copy.deepcopy, rows, PausingMemo())
        try:
            assert has_begun.wait(60)
            step()
        finally:
            may_finish.set()
    assert copying.result().equal(expected)
    with outdated():
        rows.sum()


def test_state_dict_raises_after_training_in_a_thread():
    model, step = start()
    best = model.state_dict()
    with ThreadPoolExecutor(1) as thread:
        thread.submit(step).result()
    with outdated():
        keeping.saved(best)


@pytest.mark.parametrize("view", [lambda value: value.detach().cpu(), lambda value: value.numpy()])
def test_recent_views_need_no_search_of_all_objects(view):
    model, step = start()
    step()
    gc.collect()
    _kept = {key: view(value) for key, value in model.state_dict().items()}
    with mock.patch.object(gc, "get_objects", wraps=gc.get_objects) as search:
        step()
    assert all(call.args in ((0,), (1,)) for call in search.call_args_list)


def test_old_view_raises_too():
    model, step = start()
    view = model.state_dict()["0.weight"].detach()
    gc.collect()
    step()
    with outdated():
        view.sum()


def test_state_dict_without_views_needs_no_search():
    model, step = start()
    _kept = model.state_dict()
    with mock.patch.object(gc, "get_objects", wraps=gc.get_objects) as search:
        step()
    search.assert_not_called()


def test_tied_tables_load_their_own_state_dict():
    model = torch.nn.ModuleList([keeping.make_model("keyed")[0], gqt.KeyedEmbeddingBag(3, dtype=torch.float64)])
    model[1].weight = model[0].weight
    state = model.state_dict()
    model.load_state_dict(state)
    keeping.assert_same(keeping.saved(state), model.state_dict())


WRITES = {
    "in place": lambda rows: rows.lerp_(torch.zeros_like(rows), 0.1),
    "data": lambda rows: rows.data.neg_(),
    "numpy": lambda rows: np.random.default_rng(0).shuffle(rows.numpy()),
}


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("use", [lambda model: model(keeping.IDS), lambda model: model.state_dict(), copy.deepcopy])
def test_moving_average_through_a_state_dict_raises(write, use):
    model, _ = start()
    before = model(keeping.IDS)
    WRITES[write](model.state_dict()["0.weight"])
    with pytest.raises(gq.InvalidArgumentError, match=r"was modified.*load_state_dict"):
        use(model)
    assert model(keeping.IDS).equal(before)


def test_write_just_before_a_step_is_reported_after_it():
    model, _ = start()
    kept = model.state_dict()
    keeping.loss_of(model, keeping.IDS).backward()
    kept["0.weight"].data.zero_()
    gqt.optim.SGD(model.parameters()).step()
    with pytest.raises(gq.InvalidArgumentError, match="was modified"):
        model(keeping.IDS)


def test_write_that_changes_nothing_is_accepted():
    model, step = start()
    for value in model.state_dict().values():
        value.copy_(value.clone())
    step()
    untouched, its_step = start()
    its_step()
    torch.testing.assert_close(model.state_dict(), untouched.state_dict(), rtol=0, atol=0)
