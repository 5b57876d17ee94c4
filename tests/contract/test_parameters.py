"""`Parameters` on every target: lookups, updates, rollbacks and closing (docs/training.md#parameters)."""

import pickle
import signal
import tracemalloc
from pathlib import Path

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.optim import SGD, Adagrad, AdamW, RowWiseAdagrad, SparseAdam
from gradquorum.tables.table import Table
from tests.sending import received
from tests.support import TARGETS, TIMEOUT, is_on_ray, look_into

MEMBERS = {"emb": gq.SparseSpec("float64", (5, 2), "MEAN_BY_COUNT"), "bias": gq.DenseSpec("float64", (2,))}
EMB = np.arange(10.0).reshape(5, 2)
ONE = {"emb": ([1], [[1.0, 1.0]]), "bias": [1.0, 1.0]}


@pytest.fixture
def group(make):
    return make.group(MEMBERS)


@pytest.fixture
def params(group):
    with gq.Parameters(group, SGD(0.5), init={"emb": EMB}) as params:
        yield params


def is_untouched(params):
    return params.step == 0 and params.export("emb").tolist() == EMB.tolist() and not params.export("bias").any()


def test_lookup_returns_writable_copies_in_the_shape_of_the_ids(params):
    ids = np.array([[4, 0, 4], [1, 1, 2]], np.int32)
    rows = params.lookup({"emb": ids, "bias": None})
    assert (list(rows), rows.step) == (["emb", "bias"], 0)
    np.testing.assert_array_equal(rows["emb"], EMB[ids], strict=True)
    assert [params.lookup({"emb": few})["emb"].shape for few in (3, [], None)] == [(2,), (0, 2), (5, 2)]
    assert params.lookup({"bias": [1, 1, 0]})["bias"].shape == (3,)
    for array in (*rows.values(), params.export("emb")):
        assert type(array) is np.ndarray
        array += 1
    assert is_untouched(params)
    assert pickle.loads(pickle.dumps(rows)).step == 0


@pytest.mark.parametrize(
    ("ids", "words"),
    [
        ({"emb": [[0, 1], [5, 2]]}, r"lookup: emb: expected ids from 0 to 4, got 5 at \[1, 0\]"),
        ({"emb": -1}, "expected ids from 0 to 4, got -1"),
        ({"emb": [1.5]}, "lookup: emb: indices: expected integers"),
        ({"emd": [1]}, r"one of \['emb', 'bias'\], got 'emd'"),
        ([1, 2], "expected a mapping of members to ids"),
    ],
)
def test_bad_lookup_is_rejected(params, ids, words):
    with pytest.raises(gq.InvalidArgumentError, match=words):
        params.lookup(ids)


def test_update_applies_the_mean_to_touched_rows_and_publishes(group, params):
    group.apply({"emb": ([3, 1, 3], [[2.0, 2.0], [4.0, 8.0], [2.0, 6.0]]), "bias": [1.0, 3.0]}, worker="b")
    group.apply({"emb": ([1], [[4.0, 0.0]]), "bias": [3.0, 5.0]}, worker=2)
    record = params.update(2)
    assert (record.step, record.num_gradients, record.workers) == (0, 2, (2, "b"))
    assert (params.step, group.published_step, params.lookup({}).step) == (1, 1, 1)
    assert params.export("emb").tolist() == [[0, 1], [0, 1], [4, 5], [5, 5], [8, 9]]
    assert params.export("bias").tolist() == [-1, -2]


@pytest.mark.parametrize(
    ("optimizer", "expected"),
    [
        (SGD(0.5, weight_decay=1), [1 - 1.5, 1.5 - 2]),
        (Adagrad(1.0, 0, initial_accumulator_value=16), [2 - 3 / 5, 3 - 4 / 32**0.5]),
        (RowWiseAdagrad(1.0, 0), [2 - 3 / 12.5**0.5, 3 - 4 / 12.5**0.5]),
        (SparseAdam(0.5, (0.5, 0.75), 0.5), [2 - 0.5 * 1.5 / 2, 3 - 0.5 * 2 / 2.5]),
    ],
    ids=["SGD", "Adagrad", "RowWiseAdagrad", "SparseAdam"],
)
def test_each_member_has_its_own_optimizer(group, optimizer, expected):
    params = gq.Parameters(group, {"emb": optimizer, "bias": SGD(2.0)}, init={"emb": EMB})
    group.apply({"emb": ([1], [[3.0, 4.0]]), "bias": [1.0, 2.0]})
    params.update(1)
    np.testing.assert_allclose(params.export("emb"), [EMB[0], expected, *EMB[2:]], rtol=1e-15)
    assert params.export("bias").tolist() == [-2, -4]


@pytest.mark.parametrize("optimizer", [SGD(0.5, 0.25, momentum=0.5), AdamW(0.5, eps=0.25)], ids=lambda one: one.kind)
def test_touched_row_moves_like_a_dense_member_and_other_rows_rest(group, optimizer):
    params = gq.Parameters(group, optimizer, init={"emb": EMB, "bias": EMB[1]})
    group.apply({"emb": ([1, 3], [[1.0, 1.0]] * 2), "bias": [1.0, 1.0]})
    params.update(1)
    expected = params.export("emb")
    for _ in range(2):
        group.apply(ONE, local_step=None)
        params.update(1)
    expected[1] = params.export("bias")
    np.testing.assert_array_equal(params.export("emb"), expected)
    np.testing.assert_array_equal(expected[::2], EMB[::2])


def test_row_keeps_its_momentum_until_it_is_touched_again(group):
    params = gq.Parameters(group, SGD(1.0, momentum=0.5))
    for row in 1, 2, 2, 1:
        group.apply({"emb": ([row], [[2.0, 4.0]])}, local_step=None)
        params.update(1)
    assert params.export("emb")[1:3].tolist() == [[-5, -10]] * 2


@pytest.mark.parametrize(
    ("first", "count"),
    [({}, 1), ({"emb": ([], np.zeros((0, 2)))}, 2), ({"emb": ([], [])}, 2)],
    ids=["left out", "no rows", "empty lists"],
)
def test_adam_step_count_includes_empty_gradients_but_not_omitted_members(group, first, count):
    params = gq.Parameters(group, SparseAdam(1.0, (0.5, 0.0), 0, weight_decay=0.5), init={"bias": [1.0, 1.0]})
    for gradient in (first, {"emb": ONE["emb"]}):
        group.apply(gradient, local_step=None)
        params.update(1)
    assert params.lookup({"emb": 1})["emb"].tolist() == [-0.5 / (1 - 0.5**count)] * 2
    assert params.export("bias").tolist() == [1, 1]  # Weight decay is not applied either.


def test_max_norm_clips_by_the_norm_of_all_members(group):
    params = gq.Parameters(group, SGD(1.0), max_norm=2.5)
    for scale in (1.0, 0.25):
        group.apply({"emb": ([2], [[3 * scale, 0.0]]), "bias": [0.0, 4 * scale]}, local_step=None)
        params.update(1)
    assert (params.export("emb")[2].tolist(), params.export("bias").tolist()) == ([-2.25, 0], [0, -3])


def test_schedule_gets_the_step_and_its_failure_loses_no_gradients(group):
    rates = {4: 1.0}
    group.set_global_step(4)
    params = gq.Parameters(group, SGD(rates.__getitem__))
    assert (params.step, group.published_step) == (4, 4)
    group.apply(ONE, local_step=4)
    params.update(1)
    group.apply(ONE, local_step=5)
    with pytest.raises(KeyError):
        params.update(1)
    rates[5] = 10.0
    assert params.update(1, timeout=TIMEOUT).step == 5
    assert params.export("bias").tolist() == [-11, -11]


class Fragile(SGD, frozen=True):
    """A custom optimizer that raises at a learning rate of 1, and needs state that it lacks at a rate of 2."""

    def row_update(self, lr, count, *, dense=False):
        if lr == 1:
            raise ZeroDivisionError("too fast")
        return super().row_update(lr, count, dense=dense)._replace(rule="adam" if lr == 2 else "sgd")


@pytest.mark.parametrize("rate", [1.0, 2.0])
def test_failing_custom_optimizer_loses_no_gradients(group, target, rate):
    rates = [rate]
    if target == "ray":  # Ray's processes cannot import the tests by default.
        for shard in group._client._session.shards:
            look_into(shard, lambda _, root=str(Path(__file__).parents[2]): __import__("sys").path.append(root))
    with gq.Parameters(group, {"emb": SGD(0.5), "bias": Fragile(lambda step: rates[0])}, init={"emb": EMB}) as params:
        group.apply(ONE)
        with pytest.raises((ZeroDivisionError, ValueError, TypeError), match="too fast" if rate == 1 else None):
            params.update(1)
        assert is_untouched(params)
        rates[0] = 0.5
        assert (params.update(1, timeout=TIMEOUT).step, params.export("bias").tolist()) == (0, [-0.5, -0.5])


def test_update_that_times_out_changes_nothing(group, params):
    group.apply(ONE)
    with pytest.raises(gq.DeadlineExceededError, match="have 1, need 2"):
        params.update(2, timeout=0)
    assert is_untouched(params)
    assert group.num_accumulated() == 1


@pytest.mark.parametrize("target", [name for name in TARGETS if name != "ray"], indirect=True)  # Ray updates on shards.
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM], ids=["SIGINT", "SIGTERM"])
def test_signal_between_two_tables_is_handled_after_the_step_is_published(group, params, monkeypatch, number):
    def update_and_signal(*arguments, update=Table.update):
        update(*arguments)
        signal.raise_signal(number)

    monkeypatch.setattr(Table, "update", update_and_signal)
    group.apply(ONE)
    before = signal.signal(number, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            params.update(1)
        assert signal.getsignal(number) is signal.default_int_handler
    finally:
        signal.signal(number, before)
    assert (group.published_step, group.num_undelivered, params.export("bias").tolist()) == (1, 0, [-0.5, -0.5])


def test_update_makes_no_table_sized_allocation(make):
    group = make.group({"emb": gq.SparseSpec("float32", (1 << 20, 8))})
    params = gq.Parameters(group, SparseAdam(), max_norm=1.0)

    def step():
        group.apply({"emb": ([5, 1 << 19], params.lookup({"emb": [5, 1 << 19]})["emb"] + 1)}, local_step=None)
        params.update(1)

    step()  # The first step imports modules.
    tracemalloc.start()
    try:
        step()
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < (2 if is_on_ray(group) else 1) << 20  # Calls to Ray need about 1 MiB. The table has 32 MiB.


def test_apply_rejects_rows_with_more_dims_than_the_table(group, params):
    with pytest.raises(gq.InvalidArgumentError, match="emb: Shape mismatch"):
        group.apply({"emb": ([1], np.ones((1, 2, 3)))})
    assert group.num_accumulated() == 0


def test_assign_replaces_rows_and_copies_them(params):
    rows = np.array([[[-1.0, -2.0]], [[-3.0, -4.0]]])
    params.assign("emb", [[4], [0]], rows)
    params.assign("bias", None, [7, 8])
    params.assign("emb", [], [])
    rows[...] = 0
    assert params.export("emb").tolist() == [[-3, -4], *EMB[1:4].tolist(), [-1, -2]]
    assert (params.export("bias").tolist(), params.step) == ([7, 8], 0)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (("emb", [0, 5], np.ones((2, 2))), "expected ids from 0 to 4, got 5"),
        (("emb", [0], np.ones(2)), r"expected values of shape \[1, 2\], got \[2\]"),
        (("emb", None, np.ones((5, 2), np.complex64)), "float64.*complex64"),
        (("other", None, EMB), "got 'other'"),
    ],
)
def test_bad_assign_changes_nothing(params, arguments, words):
    with pytest.raises(gq.InvalidArgumentError, match=words):
        params.assign(*arguments)
    assert is_untouched(params)


def test_init_draws_from_the_seed_and_copies_arrays(group):
    init, given = gq.init.Uniform(-1, 1), np.ones(2)
    params = gq.Parameters(group, SGD(), init={"emb": init, "bias": given}, seed=3)
    given[...] = 0
    np.testing.assert_array_equal(params.export("emb"), init.draw(3, "emb", np.arange(5), 2))
    assert params.export("bias").tolist() == [1, 1]


@pytest.mark.parametrize(
    ("members", "arguments", "words"),
    [
        ({"emb": gq.SparseSpec("float32", (None, 2))}, {}, "emb: expected a shape whose sizes are all known"),
        ({"bias": gq.DenseSpec("float32")}, {}, "bias: expected a shape whose sizes are all known"),
        ({"emb": gq.SparseSpec("float16", (5, 2))}, {}, "expected float32 or float64, got float16"),
        (MEMBERS, {"optimizer": SGD}, "optimizer: expected an optimizer from gradquorum.optim"),
        (MEMBERS, {"optimizer": {"emb": SGD()}}, "gradquorum.optim for 'bias'"),
        (MEMBERS, {"init": {"emd": None}}, "init: expected a member of the group"),
        (MEMBERS, {"init": EMB}, r"init\['bias'\]: expected values of shape \[2\], got \[5, 2\]"),
        (MEMBERS, {"init": np.zeros}, "init: expected None, an array"),
        (MEMBERS, {"seed": 0.5}, "seed"),
        (MEMBERS, {"max_norm": -1}, "max_norm"),
        (MEMBERS, {"checkpoint": 3}, "checkpoint: expected the path of a folder"),
        (MEMBERS, {"checkpoint_every": 5}, "checkpoint_every requires checkpoint="),
    ],
)
def test_invalid_constructor_arguments_raise_and_leave_the_group_unchanged(make, members, arguments, words):
    group = make.group(members)
    with pytest.raises(gq.InvalidArgumentError, match=words):
        gq.Parameters(group, **{"optimizer": SGD(), **arguments})
    assert group.apply({}, local_step=9)  # A gradient for a future step is still accepted.


def test_accumulator_in_place_of_a_group_is_rejected(acc):
    with pytest.raises(gq.InvalidArgumentError, match=r"expected an AccumulatorGroup, .*\{'name': SparseSpec"):
        gq.Parameters(acc, SGD())


def test_oversized_tables_raise_and_report_the_needed_bytes(make):
    with pytest.raises(gq.ResourceExhaustedError, match="RowWiseAdagrad") as caught:
        gq.Parameters(make.group({"emb": gq.SparseSpec("float32", (2**40, 64))}), Adagrad())
    assert caught.value.needed_bytes == 2 * 2**40 * 64 * 4


def test_load_rolls_back_the_group_and_drops_gradients_of_later_steps(make, tmp_path):
    group = make.group(MEMBERS, staleness=gq.Defer())
    rates = {0: 0.5, 1: 0.5}
    params = gq.Parameters(group, SGD(rates.__getitem__), init={"emb": EMB})
    params.save(tmp_path)
    for step in range(2):
        group.apply(ONE, local_step=step)
        params.update(1)
    group.apply(ONE, local_step=2)
    with pytest.raises(KeyError):
        params.update(1)
    group.apply(ONE, local_step=3)
    group.apply(ONE, local_step=0)
    assert (group.num_undelivered, group.num_accumulated(), group.num_deferred) == (1, 1, 1)
    params.load(tmp_path)
    assert (group.num_undelivered, group.num_accumulated(), group.num_deferred) == (0, 0, 0)
    assert (group.global_step, group.published_step) == (0, 0)
    assert is_untouched(params)
    assert group.apply(ONE, local_step=2).status is gq.ApplyStatus.STALE
    assert group.apply(ONE, local_step=0)


def test_round_taken_just_before_a_load_is_not_applied(group, tmp_path):
    def load_once(step):
        if step == 1:
            params.load(tmp_path)
            group.apply({"bias": [4.0, 4.0]}, local_step=0)
        return 1.0

    params = gq.Parameters(group, SGD(load_once))
    params.save(tmp_path)
    for step in range(2):
        group.apply({"bias": [1.0, 1.0]}, local_step=step)
        assert params.update(1, timeout=TIMEOUT).step == 0
    assert (params.step, params.export("bias").tolist()) == (1, [-4, -4])


def test_parameters_outlive_their_group_and_never_close_it(make, group, params, tmp_path):
    other = make.group(MEMBERS)
    gq.Parameters(other, SGD()).close()
    assert not other.closed
    group.close()
    params.save(tmp_path)
    assert is_untouched(params)
    for call in (lambda: params.update(1), lambda: params.load(tmp_path)):
        with pytest.raises(gq.ClosedError):
            call()
    params.close()
    params.close()
    for call in (lambda: params.lookup({}), lambda: params.export("emb"), lambda: params.save(tmp_path)):
        with pytest.raises(gq.ClosedError, match="parameters have been closed"):
            call()
    assert (params.step, repr(params)) == (0, "<Parameters {'emb': (5, 2), 'bias': (2,)}: closed>")


def test_unpickled_handle_is_read_only_and_sees_updates(group, params, target, tmp_path):
    if target == "local":
        with pytest.raises(TypeError, match="target="):
            pickle.dumps(params)
        return
    handle = received(received(params))
    group.apply(ONE)
    for call in (lambda: handle.update(1), lambda: handle.assign("bias", None, [1, 1]), lambda: handle.save(tmp_path)):
        with pytest.raises(gq.InvalidArgumentError, match="handle is read-only"):
            call()
    received(params).close()
    params.update(1)
    assert (handle.step, handle.export("bias").tolist()) == (1, [-0.5, -0.5])
    params.close()
    with pytest.raises(gq.ClosedError, match="closed by the process that created them"):
        handle.lookup({"emb": [0]})


def work(sync, params, index):
    with sync.worker(index) as worker:
        for _ in worker:
            worker.apply({"emb": ([index], params.lookup({"emb": [index]})["emb"])})


@pytest.mark.parametrize("num_required", [2, "all"])
def test_sync_replicas_updates_parameters_and_resumes_from_a_loaded_step(make, run_thread, tmp_path, num_required):
    group = make.group(MEMBERS, expected_workers=2, max_per_worker=1)
    with gq.Parameters(group, SGD(1.0), init={"emb": EMB}) as params:
        with gq.SyncReplicas(group, num_required, num_workers=2, update=params) as sync:
            calls = [run_thread(work, sync, params, index) for index in range(2)]
            assert sync.run(1, timeout=TIMEOUT) == 1
            params.save(tmp_path)
            assert sync.run(3, timeout=TIMEOUT) == 3
            params.load(tmp_path)
            assert sync.run(1, timeout=TIMEOUT) == 1
            assert sync.params is params
        assert (params.step, params.export("emb").tolist()) == (2, [[0, 0.25], [0.5, 0.75], *EMB[2:].tolist()])
    assert [call.result() for call in calls] == [None, None]


def test_lookup_after_training_ends_exits_the_worker_silently(make):
    group = make.group(MEMBERS, expected_workers=1, max_per_worker=1)
    params = gq.Parameters(group, SGD())
    sync = gq.SyncReplicas(group, 1, num_workers=1, update=params)
    first, second = sync.worker(0), sync.worker(0)
    params.close()
    with pytest.raises(gq.ClosedError), first:  # Training is still running, so this is an error.
        params.lookup({})
    sync.close()
    with second:
        params.lookup({})
        pytest.fail("closed parameters were read")


def test_sync_replicas_rejects_the_parameters_of_another_group(make, params):
    group = make.group(MEMBERS, expected_workers=1, max_per_worker=1)
    with pytest.raises(gq.InvalidArgumentError, match="Parameters belong to a different group"):
        gq.SyncReplicas(group, 1, num_workers=1, update=params)


def test_run_with_closed_parameters_raises(make):
    group = make.group(MEMBERS, expected_workers=1, max_per_worker=1)
    params = gq.Parameters(group, SGD())
    with gq.SyncReplicas(group, 1, num_workers=1, update=params) as sync:
        params.close()
        with pytest.raises(gq.InvalidArgumentError, match="Parameters passed as update= have been closed"):
            sync.run(1, timeout=TIMEOUT)


def test_update_adopts_a_step_that_was_set_through_the_group(group, params):
    group.set_global_step(100)
    with pytest.raises(gq.DeadlineExceededError):
        params.update(1, timeout=0)
    assert (params.lookup({}).step, group.published_step) == (100, 100)
    assert group.apply(ONE, local_step=params.step)
    assert (params.update(1).step, params.step) == (100, 101)
