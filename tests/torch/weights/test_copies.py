"""The `state_dict` of a keyed table works until the table changes, and then raises or saves the current rows."""

import argparse
import collections
import copy
import gc
import importlib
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


def running_thread():
    """Return an executor whose thread exists already, like one that is in the middle of a save."""
    executor = ThreadPoolExecutor(1)
    executor.submit(int).result()
    return executor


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


def test_kept_state_dict_expires_after_a_save_and_a_collection():
    model, step = start()
    best = model.state_dict()
    keeping.saved(best)
    gc.collect()
    step()
    with outdated():
        copy.deepcopy(best)


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("mode", [torch.enable_grad, torch.inference_mode])
def test_kept_state_dict_raises_once_the_table_has_changed(change, mode):
    model, step = start()
    with mode():
        best, snapshot = model.state_dict(), copy.deepcopy(model.state_dict())
        rows, array = best["0.weight"], best["0.weight"].numpy()
    keeping.assert_same(keeping.saved(best), snapshot)
    CHANGES[change](model, step)
    keeping.assert_same(keeping.saved(best), model.state_dict())
    for use in lambda: copy.deepcopy(best), rows.sum, lambda: rows.mul_(2):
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
    best, thread = model.state_dict(), running_thread()
    with torch.profiler.profile(record_shapes=True, profile_memory=True, with_stack=True, acc_events=True):
        best["0.weight"].sum()
        step()
    with outdated():
        best["0.weight"].sum()
    keeping.assert_same(keeping.saved(best), model.state_dict())
    with thread:
        thread.submit(copy.deepcopy, best).result()


@pytest.mark.parametrize("in_background", [False, True])
def test_state_dict_that_is_taken_once_saves_the_current_model_each_time(in_background):
    model = gqt.KeyedEmbedding(2, admit_after=2)
    state, step = model.state_dict(), keeping.stepper(model, gqt.optim.SGD(model.parameters(), 0.1))
    with ThreadPoolExecutor(1) as thread:
        for epoch in range(4):
            step(torch.arange(epoch + 2))
            saved = thread.submit(keeping.saved, state).result() if in_background else keeping.saved(state)
            keeping.assert_same(saved, model.state_dict())


@pytest.mark.parametrize("num_before", [0, 1, 5])
def test_background_save_that_a_step_overtakes_holds_one_state(num_before):
    model = gqt.KeyedEmbedding(2)
    step = keeping.stepper(model, gqt.optim.SGD(model.parameters(), 0.1))
    entries = list(model.state_dict().items())
    meeting = threading.Barrier(2, timeout=60)

    class Pause:
        def __reduce__(self):
            meeting.wait()
            meeting.wait()
            return set, ()

    state = dict([*entries[:num_before], ("pause", Pause()), *entries[num_before:]])
    with ThreadPoolExecutor(1) as thread:
        for count in 1, 2:  # The tensors are plain in the first save, and have expired in the second.
            before = copy.deepcopy(model.state_dict())
            saving = thread.submit(keeping.saved, state)
            meeting.wait()
            step(torch.arange(3 * count))
            meeting.wait()
            keeping.assert_same(saving.result(), before)


def test_saves_beside_the_training_can_be_loaded():
    model = gqt.KeyedEmbedding(2, admit_after=2)
    state, step = model.state_dict(), keeping.stepper(model, gqt.optim.SGD(model.parameters(), 0.1))
    with ThreadPoolExecutor(1) as thread:
        for _ in range(20):
            saving = thread.submit(keeping.saved, state)
            while not saving.done():
                step(torch.randint(20_000, (200,)))
            gqt.KeyedEmbedding(2).load_state_dict(saving.result())


READS = {
    "deepcopy": copy.deepcopy,
    "clone": lambda state: {key: value.detach().cpu().clone() for key, value in state.items()},
    "numpy": lambda state: {key: torch.tensor(value.numpy()) for key, value in state.items()},
}


@pytest.mark.parametrize("read", READS)
def test_background_copy_works_although_a_step_overtakes_it(read):
    model, step = start()
    state, snapshot = model[0].state_dict(), copy.deepcopy(model[0].state_dict())
    with running_thread() as thread:
        step()
        keeping.assert_same(thread.submit(READS[read], state).result(), snapshot)
    with outdated():
        READS[read](state)


def test_background_save_writes_the_new_state_dicts_that_it_was_given():
    model, optimizer, step = start_adagrad()
    with running_thread() as thread:
        for new_id in 20, 21:
            step(keeping.IDS)
            state = {"model": model[0].state_dict(), "optimizer": optimizer.state_dict()["state"][0]}
            given = copy.deepcopy(state)
            step(torch.tensor([1, new_id]))
            saved = thread.submit(keeping.saved, state).result()
            for part in state:
                keeping.assert_same(saved[part], given[part])


@pytest.mark.parametrize("read", READS)
def test_thread_that_rereads_a_state_dict_after_a_step_raises(read):
    model, step = start()
    state = model[0].state_dict()
    with running_thread() as thread:
        step()
        thread.submit(READS[read], state).result()
        step()
        with outdated():
            thread.submit(READS[read], state).result()


@pytest.mark.parametrize("is_first_overtaken", [False, True])
def test_thread_that_saves_a_state_dict_again_gets_the_current_rows(is_first_overtaken):
    model, step = start()
    state = model.state_dict()
    with running_thread() as thread:
        if is_first_overtaken:
            step()
        thread.submit(keeping.saved, state).result()
        step()
        keeping.assert_same(thread.submit(keeping.saved, state).result(), model.state_dict())


def test_each_of_two_threads_reads_an_outdated_state_dict_once():
    model, step = start()
    state, snapshot = model[0].state_dict(), copy.deepcopy(model[0].state_dict())
    with running_thread() as first, running_thread() as second:
        for thread in first, second:
            step()
            keeping.assert_same(thread.submit(copy.deepcopy, state).result(), snapshot)


def test_search_for_tied_tensors_does_not_use_up_a_threads_read():
    model, step = start()
    rows = model.state_dict()["0.weight"]
    expected = rows.clone()
    with running_thread() as thread:
        step()
        thread.submit(lambda: rows.untyped_storage().data_ptr()).result()
        step()
        assert thread.submit(torch.clone, rows).result().equal(expected)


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
        copy.deepcopy(best)


@pytest.mark.parametrize("read", READS)
def test_thread_that_starts_after_the_step_cannot_read_the_old_rows(read):
    model, step = start()
    kept = model.state_dict()
    step()
    with ThreadPoolExecutor(1) as thread, outdated():
        thread.submit(READS[read], kept).result()


def test_detached_tensors_expire_without_a_search_of_the_heap():
    model, step = start()
    kept = keeping.WAYS_TO_KEEP["detached"](model.state_dict())
    view = model.state_dict()["0.weight"].detach().detach()
    assert not vars(copy.deepcopy(view)) and not vars(keeping.saved(view))
    with mock.patch.object(gc, "get_objects", wraps=gc.get_objects) as search:
        step()
    search.assert_not_called()
    for tensor in view, kept["0.weight"]:
        with outdated():
            tensor.sum()
    keeping.assert_same(keeping.saved(kept), model.state_dict())


def start_numbered():
    """Return a keyed table, and a step that trains each given id's row to equal that id. Old ids are evicted."""
    table = gqt.KeyedEmbedding(1, init=None, evict_after=2)
    optimizer = gqt.optim.SGD(table.parameters(), 1)

    def step(*ids):
        optimizer.zero_grad()
        (-table(torch.tensor(ids))[:, 0] * torch.tensor(ids)).sum().backward()
        optimizer.step()

    step(1, 2)
    step(3, 4)
    return table, step


PARTS = {
    "converted": lambda state: {**state, "weight": state["weight"].half()},
    "reordered": lambda state: dict(sorted(state.items(), reverse=True)),
    "without the ages": lambda state: {key: state[key] for key in ("weight", "ids")},
}


@pytest.mark.parametrize("part", PARTS)
def test_save_that_a_step_overtakes_pairs_each_id_with_its_row(part):
    table, step = start_numbered()
    kept = PARTS[part](table.state_dict())
    with running_thread() as thread:
        step(5, 6)
        saved = thread.submit(keeping.saved, kept).result()
    assert saved["weight"][:, 0].tolist() == saved["ids"].tolist()


def test_current_ids_are_not_saved_beside_converted_rows():
    table, step = start_numbered()
    kept = PARTS["converted"](table.state_dict())
    step(5, 6)
    with outdated():
        keeping.saved(kept)


class Plain:
    def __init__(self, state):
        self.state = state


class Slotted:
    __slots__ = ("state",)
    __init__ = Plain.__init__


class Forgetful(Plain):
    def __getstate__(self):
        return {"state": None}


HOLDERS = {
    "record": lambda state: argparse.Namespace(state=state),
    "object": Plain,
    "slots": Slotted,
    "deque": lambda state: Plain(collections.deque([state])),
}


def test_state_dict_in_a_plain_object_is_saved_with_the_current_rows(tmp_path):
    table, step = start_numbered()
    kept = Plain(table.state_dict())
    torch.save(kept, path := tmp_path / "model.pt")
    step(5, 6)
    torch.save(obj=kept, f=path)
    keeping.assert_same(torch.load(path, weights_only=False).state, table.state_dict())


def test_object_that_omits_its_outdated_copy_can_be_saved(tmp_path):
    table, step = start_numbered()
    kept = Forgetful(table.state_dict()["weight"])
    step(5, 6)
    torch.save(kept, path := tmp_path / "model.pt")
    assert torch.load(path, weights_only=False).state is None


@pytest.mark.parametrize("holder", HOLDERS)
def test_failed_save_of_any_object_leaves_the_earlier_file(tmp_path, holder):
    table, step = start_numbered()
    kept = HOLDERS[holder](table.state_dict()["weight"])
    torch.save(kept, path := tmp_path / "model.pt")
    before = path.read_bytes()
    step(5, 6)
    with outdated():
        torch.save(kept, path)
    assert path.read_bytes() == before


def test_save_searches_for_copies_only_while_one_is_alive(monkeypatch):
    copies, searched = importlib.import_module("gradquorum.torch.weights.keyed.copies"), []
    monkeypatch.setattr(copies, "_followed", type(copies._followed)())
    monkeypatch.setattr(copies, "_containers_in", lambda saved: searched.append(saved) or [])
    state = start_numbered()[0].state_dict()
    keeping.saved(1)
    del state
    gc.collect()
    keeping.saved(2)
    assert searched == [1]


def test_entry_with_an_attribute_loads_with_weights_only():
    rows = start_numbered()[0].state_dict()["weight"]
    rows.note = "mine"
    assert keeping.saved(rows).note == "mine"


@pytest.mark.slow
def test_compiled_code_can_detach_an_entry():
    rows = start_numbered()[0].state_dict()["weight"]
    assert torch.compile(lambda one: one.detach() * 2, backend="eager", fullgraph=True)(rows).equal(rows * 2)


def test_embedding_on_an_entry_outlives_the_keyed_tables_next_step():
    model, step = start()
    state = model.state_dict()
    exported, expected = torch.nn.Embedding.from_pretrained(state["0.weight"]), state["0.weight"].clone()
    step()
    assert exported(torch.arange(len(expected))).equal(expected)


def start_adagrad():
    model = keeping.make_model("keyed")
    optimizer = gqt.optim.Adagrad(model.parameters(), 0.1)
    return model, optimizer, keeping.stepper(model, optimizer)


@pytest.mark.parametrize("is_loaded", [False, True])
@pytest.mark.parametrize("in_background", [False, True])
def test_kept_optimizer_state_is_saved_with_its_current_values(in_background, is_loaded):
    _, optimizer, step = start_adagrad()
    step(keeping.IDS)
    if is_loaded:
        optimizer.load_state_dict(optimizer.state_dict())
    kept = optimizer.state_dict()
    with ThreadPoolExecutor(1) as thread:
        for new_id in 20, 21:
            step(torch.tensor([1, new_id]))
            saved = thread.submit(keeping.saved, kept).result() if in_background else keeping.saved(kept)
            keeping.assert_same(saved["state"], optimizer.state_dict()["state"])
    with outdated():
        optimizer.load_state_dict(kept)


def test_optimizer_state_from_before_the_first_step_is_not_saved_without_its_rows():
    _, optimizer, step = start_adagrad()
    kept = optimizer.state_dict()
    step(keeping.IDS)
    with outdated():
        keeping.saved(kept)


def test_kept_moments_are_not_saved_beside_an_old_step_count():
    table = gqt.KeyedEmbedding(2)
    optimizer = gqt.optim.SparseAdam(table.parameters())
    table(torch.tensor([5])).sum().backward()
    optimizer.step()
    kept = optimizer.state_dict()
    optimizer.step()
    with outdated():
        keeping.saved(kept)


def test_loaded_optimizer_state_outlives_a_step_of_its_source():
    model, optimizer, step = start_adagrad()
    step(keeping.IDS)
    state, expected = optimizer.state_dict(), copy.deepcopy(optimizer.state_dict()["state"][0])
    model.load_state_dict(model.state_dict())
    _, other, _ = start_adagrad()
    other.load_state_dict(state)
    step(keeping.IDS)
    keeping.assert_same(other.state_dict()["state"][0], expected)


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
