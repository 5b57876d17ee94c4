"""`tf.train.Checkpoint` stores an accumulator's gradients and step."""

import copy
import pickle
import threading
import time
from pathlib import Path

import pytest

import gradquorum as gq
from tests.support import TIMEOUT, wait_for_waiters

STORED = Path(__file__).parents[1] / "released" / "formats" / "2" / "tensorflow"
"""Checkpoints of a `model` with `weight` = 2, and accumulators `sparse` and `dense` as in `filled`. Never change them.

`without-state` was written before checkpoints stored accumulators.
"""
FILLED = (7, 2, 3)


def filled(kind, **options):
    acc = kind.make(**options)
    acc.set_global_step(7)
    kind.apply(acc, 2)
    kind.apply(acc, 4)
    return acc


def logged(caplog):
    return [record.getMessage() for record in caplog.records if record.name == "gradquorum"]


@pytest.fixture
def save(tf, tmp_path):
    return lambda **objects: tf.train.Checkpoint(**objects).write(str(tmp_path / "saved"))


@pytest.fixture
def restore(tf):
    return lambda path, **objects: tf.train.Checkpoint(**objects).read(str(path)).assert_consumed()


@pytest.mark.parametrize("dtype", ["float16", "bfloat16", "float64", "complex128"])
def test_restore_replaces_the_gradients_and_the_step(kind, save, restore, dtype, caplog):
    acc = filled(kind, dtype=dtype)
    path = save(acc=acc)
    assert kind.drain(acc) == FILLED
    kind.apply(acc, 100)
    restore(path, acc=acc)
    assert kind.drain(acc) == FILLED
    [warning] = logged(caplog)
    assert "acc: the restore brought in 2 pending gradients, and dropped 1." in warning
    assert "trackable=False" in warning
    assert "Strategy" not in warning


@pytest.mark.parametrize(("num_stored", "num_held"), [(0, 0), (2, 0), (0, 3)])
def test_restore_warns_once_if_it_brings_in_or_drops_gradients(kind, save, restore, caplog, num_stored, num_held):
    stored, held = [kind.make(), kind.make()], [kind.make(), kind.make()]
    for acc in stored * num_stored + held * num_held:
        kind.apply(acc, 1)
    restore(save(all=stored), all=held)
    words = f"all/0 and 1 more: the restore brought in {num_stored} pending gradients, and dropped {num_held}."
    assert [words in warning for warning in logged(caplog)] == [True] * bool(num_stored + num_held)


def summing_model(tf, kind, **options):
    model = tf.Module()
    model.total, model.acc = tf.Variable(0.0), kind.make(reduction_type="SUM", **options)
    return model


def train(kind, model, batches):
    for batch in batches:
        kind.apply(model.acc, batch + 1)
        if batch % 4 == 3:
            model.total.assign_add(kind.take(model.acc, 1))
    return model.total.numpy()


@pytest.mark.parametrize("was_trackable", [False, True])
def test_untrackable_accumulator_resumes_at_the_start_of_the_round(tf, kind, save, restore, caplog, was_trackable):
    model, resumed = summing_model(tf, kind, trackable=was_trackable), summing_model(tf, kind, trackable=False)
    train(kind, model, range(6))
    restore(save(model=model), model=resumed)
    assert train(kind, resumed, range(4, 8)) == 36
    assert not logged(caplog)


def test_untrackable_accumulator_adds_no_tensor_and_keeps_its_gradients(tf, gqtf, kind, save, restore, caplog):
    gqtf.eager.wrappers._warn_once.cache_clear()
    model = summing_model(tf, kind, trackable=False)
    model.by_number = {0: kind.make(trackable=False)}
    path = save(model=model)
    assert [shape for _, shape in tf.train.list_variables(path)] == [[], []]  # These are the graph and the total.
    train(kind, model, range(6))
    restore(path, model=model)
    assert kind.drain(model.acc) == (1, 2, 11)
    assert not logged(caplog)


def test_trackable_must_be_a_bool(kind):
    with pytest.raises(TypeError, match="trackable: expected True or False, got 'no'"):
        kind.make(trackable="no")


@pytest.mark.parametrize("num_batches", [6, 7])
def test_own_file_loads_over_restored_gradients(tf, kind, save, restore, tmp_path, num_batches):
    model, resumed = summing_model(tf, kind), summing_model(tf, kind)
    train(kind, model, range(6))
    path = save(model=model)
    train(kind, model, range(6, num_batches))
    model.acc.accumulator_ref.save(tmp_path / "own")
    for _ in range(2):
        restore(path, model=resumed)
        resumed.acc.set_global_step(5)
        resumed.acc.accumulator_ref.load(tmp_path / "own")
        assert train(kind, resumed, range(num_batches, 8)) == 36


def test_rejected_load_after_a_restore_changes_nothing(kind, save, restore):
    acc = filled(kind)
    restore(save(acc=acc), acc=acc)
    with pytest.raises(gq.InvalidArgumentError, match="expected the state of"):
        acc.accumulator_ref.load_state_dict(kind.make("float64").accumulator_ref.state_dict())
    kind.apply(acc, 6)
    with pytest.raises(gq.InvalidArgumentError, match="without gradients"):
        acc.accumulator_ref.load_state_dict(kind.make().accumulator_ref.state_dict())
    assert kind.drain(acc) == (7, 3, 4)


@pytest.mark.parametrize("other", [{"dtype": "float64"}, {"shape": (5, 1)}, {"reduction_type": "MEAN"}], ids=str)
def test_empty_accumulator_of_another_spec_restores_its_step(kind, save, restore, other):
    stored, acc = kind.make(**{"reduction_type": "SUM", **other}), kind.make(reduction_type="SUM")
    stored.set_global_step(7)
    restore(save(acc=stored), acc=acc)
    kind.apply(acc, 2)
    kind.apply(acc, 4)
    assert kind.drain(acc) == (7, 2, 6)


def test_one_rejected_accumulator_leaves_all_as_they_were(tf, kind, save, restore):
    held = [filled(kind), kind.make(), filled(kind)]
    with pytest.raises(tf.errors.InvalidArgumentError, match="all/1/accumulator_state") as raised:
        restore(save(all=[kind.make(), filled(kind, reduction_type="SUM"), kind.make()]), all=held)
    assert [kind.drain(acc) for acc in held] == [FILLED, (0, 0, None), FILLED]
    assert "trackable=False" in raised.value.message


def test_own_file_replaces_only_restored_gradients(kind, save, restore):
    acc, empty = filled(kind), kind.make().accumulator_ref.state_dict()
    path, full = save(acc=acc), acc.accumulator_ref.state_dict()
    restore(path, acc=acc)
    assert "load_state_dict" not in vars(acc.accumulator_ref)
    acc.accumulator_ref.load_state_dict(full)
    with pytest.raises(gq.InvalidArgumentError, match="without gradients"):
        acc.accumulator_ref.load_state_dict(empty)
    restore(path, acc=acc)
    kind.drain(acc)
    for _ in range(2):  # These are as many as were restored.
        kind.apply(acc, 5)
    with pytest.raises(gq.InvalidArgumentError, match="without gradients"):
        acc.accumulator_ref.load_state_dict(empty)
    assert kind.drain(acc) == (8, 2, 5)


@pytest.mark.parametrize("other", [{"dtype": "float64"}, {"shape": (None, 1)}, {"reduction_type": "SUM"}], ids=str)
def test_checkpoint_of_another_spec_is_rejected_and_changes_nothing(tf, kind, save, restore, other):
    acc = filled(kind)
    with pytest.raises(tf.errors.InvalidArgumentError, match=r"acc/accumulator_state .* expected the state of"):
        restore(save(acc=kind.make(**other)), acc=acc)
    assert kind.drain(acc) == FILLED


@pytest.mark.parametrize("is_deferred", [False, True])
@pytest.mark.parametrize(("name", "expected"), [("with-state", FILLED), ("without-state", (0, 1, 9))])
def test_stored_checkpoints_restore_and_pass_all_assertions(tf, kind, name, expected, is_deferred):
    """The model has only one of the two stored accumulators, and the other must not count as unused."""
    model, acc = tf.Module(), kind.make()
    kind.apply(acc, 9)
    if not is_deferred:
        setattr(model, kind.name, acc)
    status = tf.train.Checkpoint(model=model).read(str(STORED / name))
    setattr(model, kind.name, acc)
    model.weight = tf.Variable(0.0)
    status.assert_nontrivial_match().assert_existing_objects_matched().assert_consumed()
    assert (model.weight.numpy(), kind.drain(acc)) == (2, expected)


def test_name_based_checkpoint_leaves_the_accumulator_alone(tf, kind, restore, tmp_path):
    acc, weight = filled(kind), tf.Variable(2.0, name="weight")
    restore(tf.compat.v1.train.Saver([weight]).save(None, str(tmp_path / "old")), acc=acc, weight=weight)
    assert kind.drain(acc) == FILLED


def test_stored_tensor_is_an_accumulator_checkpoint(tf, kind, save, tmp_path):
    acc = filled(kind)
    acc.accumulator_ref.save(tmp_path / "file")
    assert tf.train.load_variable(save(acc=acc), "acc/accumulator_state").tobytes() == (tmp_path / "file").read_bytes()


def test_resumed_accumulator_drops_stale_gradients(kind, save, restore):
    acc = kind.make()
    restore(save(acc=filled(kind)), acc=acc)
    kind.apply(acc, 3, local_step=7)
    kind.apply(acc, 100, local_step=6)
    with pytest.warns(gq.StaleGradientWarning):
        kind.apply(acc, 100, local_step=0)
    assert kind.drain(acc) == (7, 3, 3)


@pytest.mark.parametrize(("local_step", "expected"), [(2, FILLED), (3, (3, 3, 4)), (None, (7, 3, 4))])
def test_restored_step_is_undone_only_if_that_saves_the_first_gradient(tf, kind, save, restore, local_step, expected):
    acc, path = kind.make(), save(acc=filled(kind))
    acc.set_global_step(3)
    for _ in range(2):
        restore(path, acc=acc)
    tf.function(lambda: kind.apply(acc, 6, local_step), autograph=False)()
    assert kind.drain(acc) == expected


@pytest.mark.parametrize("first_step", [0, 1, 6])
def test_resumed_program_may_count_from_an_earlier_step(kind, save, restore, caplog, run_thread, first_step):
    acc = kind.make()
    restore(save(acc=filled(kind)), acc=acc)
    take = run_thread(lambda: kind.take(acc, 3))
    wait_for_waiters(acc.accumulator_ref, 1)
    kind.apply(acc, 6, local_step=first_step)
    assert (take.result(), acc.accumulator_ref.global_step) == (4, 1)
    assert "global_step was lowered from 7 to 0" in caplog.text


def test_round_of_an_interrupted_take_is_restored_once(kind, save, restore):
    acc = filled(kind)
    with pytest.raises(ZeroDivisionError):
        acc.accumulator_ref._take_as(2, None, False, lambda _: 1 / 0)
    restore(save(acc=acc), acc=acc)
    assert acc.accumulator_ref.num_undelivered == 1
    assert kind.take(acc, 2) == 3


@pytest.mark.parametrize("must_wait", [True, False])
def test_round_that_a_function_has_just_taken_is_not_stored(tf, gqtf, kind, save, restore, monkeypatch, must_wait):
    """The accumulator learns of the delivery only when somebody waits for that."""
    takes, is_awaited = gqtf.callbacks.pending_takes, threading.Event()
    offer, resolve, wait = takes._Take.offer, takes.PendingTakes._resolve, takes._wait

    def slow_offer(take, result):
        offer(take, result)
        is_awaited.wait(TIMEOUT)

    def slow_resolve(*arguments):
        is_awaited.wait(TIMEOUT)
        resolve(*arguments)

    def releasing_wait(pending):
        if pending:
            is_awaited.set()
        wait(pending)

    if must_wait:
        monkeypatch.setattr(takes.PendingTakes, "take_now", lambda *_: None)
    monkeypatch.setattr(takes._Take, "offer", slow_offer)
    monkeypatch.setattr(takes.PendingTakes, "_resolve", slow_resolve)
    monkeypatch.setattr(takes, "_wait", releasing_wait)
    monkeypatch.setattr(takes, "_RESOLVE_SECONDS", TIMEOUT)
    acc, resumed = filled(kind), kind.make()
    assert tf.function(lambda: kind.take(acc, 2), autograph=False)() == 3
    restore(save(acc=acc), acc=resumed)
    assert resumed.accumulator_ref.num_undelivered == 0
    assert kind.drain(resumed) == (8, 0, None)


def test_round_whose_result_a_function_ignores_is_not_stored(tf, kind, save, restore):
    acc = filled(kind)

    @tf.function(autograph=False)
    def skip_update():
        acc.take_grad(2)

    skip_update()
    restore(save(acc=acc), acc=acc)
    assert acc.accumulator_ref.num_undelivered == 0


def test_function_saves_the_state_of_each_call(tf, kind, restore, tmp_path):
    acc, resumed, path = kind.make(), kind.make(), str(tmp_path / "saved")
    checkpoint = tf.train.Checkpoint(acc=acc)

    @tf.function
    def step():
        kind.apply(acc, 5)
        checkpoint.write(path)

    for count in (1, 2):
        step()
        restore(path, acc=resumed)
        assert kind.drain(resumed) == (0, count, 5)


def test_conditional_save_has_the_gradient_that_was_applied_before_it(tf, kind, restore, tmp_path):
    acc, is_due, path = kind.make(), tf.Variable(True), str(tmp_path / "saved")
    checkpoint = tf.train.Checkpoint(acc=acc, is_due=is_due)

    @tf.function(autograph=False)
    def step():
        tf.numpy_function(lambda: time.sleep(0.05), [], [])  # This delays only the operations that are ordered.
        kind.apply(acc, 5)
        tf.cond(is_due, lambda: checkpoint.write(path), lambda: "")

    step()
    restore(path, acc=acc, is_due=is_due)
    assert kind.drain(acc) == (0, 1, 5)


def test_asynchronous_checkpoint_has_the_state_at_the_call(tf, kind, tmp_path):
    may_write = threading.Event()

    class SlowToWrite(tf.train.experimental.PythonState):
        def serialize(self):
            assert may_write.wait(TIMEOUT)
            return ""

        def deserialize(self, _):
            pass

    acc, resumed = kind.make(), kind.make()
    checkpoint = tf.train.Checkpoint(acc=acc, slow=SlowToWrite())
    for count in range(3):
        may_write.clear()
        path = checkpoint.write(str(tmp_path / "saved"), tf.train.CheckpointOptions(enable_async=True))
        kind.apply(acc, 1)
        may_write.set()
        checkpoint.sync()
        tf.train.Checkpoint(acc=resumed, slow=SlowToWrite()).restore(path).assert_consumed()
        assert resumed.num_accumulated() == count


def test_manager_deletes_all_files_of_old_checkpoints(tf, kind, tmp_path):
    acc = filled(kind)
    manager = tf.train.CheckpointManager(tf.train.Checkpoint(accumulators=[acc]), str(tmp_path), max_to_keep=1)
    manager.save()
    manager.save()
    assert {path.stem for path in tmp_path.iterdir()} == {"checkpoint", "ckpt-2"}
    kind.drain(acc)
    manager.restore_or_initialize()
    assert kind.drain(acc) == FILLED


def test_handles_with_one_shared_name_restore_their_gradients_once(kind, save, restore):
    handles = [filled(kind, shared_name="restored"), kind.make(shared_name="restored")]
    restore(save(handles=handles), handles=handles)
    assert kind.drain(handles[1]) == FILLED
    handles[0].accumulator_ref.close(for_all=True)


def test_model_with_accumulators_in_untrackable_containers_is_saved_without_them(
    tf, gqtf, kind, save, restore, caplog, tmp_path
):
    gqtf.eager.wrappers._warn_once.cache_clear()
    model = tf.Module()
    model.weight = tf.Variable(2.0)
    model.by_variable = {model.weight.ref(): kind.make()}
    model.by_number = {}
    model.by_number[0] = kind.make(), "label"
    model.replaced, model.emptied = [kind.make()], [kind.make()]
    model.replaced[0] = kind.make()
    model.emptied.pop()
    model.replaced.append(tf.Variable(5.0))
    model.by_number["bias"] = tf.Variable(6.0)
    variables = model.weight, model.replaced[1], model.by_number["bias"]
    path = save(model=model)
    tf.saved_model.save(model, str(tmp_path / "exported"))
    for variable in variables:
        variable.assign(0)
    restore(path, model=model)
    assert [variable.numpy() for variable in variables] == [2, 5, 6]
    assert caplog.text.count("Checkpoints leave out the accumulators") == 1

    model.by_number[1] = tf.Variable(3.0)
    with pytest.raises(ValueError, match="non-string key"):
        save(model=model)


def test_closed_accumulator_is_skipped(kind, save, restore):
    acc, closed = filled(kind), kind.make()
    closed.accumulator_ref.close()
    restore(save(acc=acc), acc=closed)
    restore(save(acc=closed), acc=acc)
    assert kind.drain(acc) == FILLED


@pytest.mark.linux
def test_restore_does_not_rewind_an_accumulator_on_a_server(kind, save, restore):
    with gq.Server() as server:
        acc = filled(kind, shared_name="served", target=server.address)
        path = save(acc=acc)
        assert kind.drain(pickle.loads(pickle.dumps(acc))) == FILLED
        restore(path, acc=acc)
        assert kind.drain(copy.deepcopy(acc)) == (8, 0, None)
    save(acc=acc)


def test_accumulator_in_a_graph_is_not_stored(tf, kind, in_graph, save, restore):
    with in_graph.build(), in_graph.session() as session:
        objects = {"acc": kind.make(), "weight": tf.Variable(2.0)}
        session.run(objects["weight"].initializer)
        path = save(**objects)
        session.run(kind.apply_op(objects["acc"], 1))
        restore(path, **objects).run_restore_ops()
        assert session.run(objects["acc"].num_accumulated()) == 1
