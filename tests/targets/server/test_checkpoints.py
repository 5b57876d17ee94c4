"""The state that a server restores from its checkpoint folder after a clean shutdown."""

import logging

import numpy as np
import pytest

import gradquorum as gq
from tests.support import TIMEOUT, GatedMerges, accept, apply, assert_rows, available_engines, cut_off, wait_until
from tests.targets.server.keeping import files, serving, sparse

DUPLICATE = gq.ApplyStatus.DUPLICATE


def test_accumulators_are_restored_when_the_server_starts(folder):
    with serving(folder) as server:
        accept(sparse(server), [2], [1.0])
        accept(sparse(server, "other"), [2], [1.0])
    with serving(folder) as server:
        assert [hosted.state.num_accumulated(hosted.own_handle) for hosted in server._service.registry.all()] == [1, 1]
        assert_rows(gq.attach("emb", server.address).take_grad(1), [2], [1.0])  # The client passes no spec.


def test_accumulators_with_any_name_are_restored(folder):
    names = ["", ".", "..", "a/b", "%2F", "é", "\ud800", "x.safetensors", "private-emb"]
    with serving(folder) as server:
        for name in names:
            accept(sparse(server, name), [2], [1.0])
    with serving(folder) as server:
        assert [gq.attach(name, server.address).num_accumulated() for name in names] == [1] * len(names)


def test_take_waits_for_workers_after_a_restart_if_all_had_left(folder):
    options = {"expected_workers": 2, "max_per_worker": 1}
    with serving(folder) as server:
        for name in "ab":
            sparse(server, **options).worker(name).leave()
    with serving(folder) as server:
        acc = sparse(server, **options)
        acc.worker("b")
        with pytest.raises(gq.DeadlineExceededError):
            acc.take_grad(2, timeout=0)


OPTIONS = [
    {"order": "worker", "num_threads": 1},
    {"compact": False, "accumulate_dtype": "float64", "on_nonfinite": "skip"},
    {"expected_workers": 3, "max_per_worker": 2, "max_bytes": 2**63 - 1, "on_full": "block"},
    {"staleness": gq.Window(2), "engine": "reference"},
    {"staleness": gq.Weighted("exponential", decay=0.3), "reduction_type": "SUM"},
    {"staleness": gq.Weighted("inverse", max_lag=5), "reduction_type": "MEAN_BY_WEIGHT"},
    {"staleness": gq.Defer()},
]


@pytest.mark.parametrize("options", OPTIONS, ids=str)
@pytest.mark.parametrize("shape", [(10, 1), (None, 1), None])
def test_restored_accumulator_keeps_its_spec_and_options(folder, options, shape):
    with serving(folder) as server:
        accept(sparse(server, shape=shape, **options), [2], [[1.0]], worker=0)
        (before,) = server._service.registry.all()
    with serving(folder) as server:
        (restored,) = server._service.registry.all()
        assert restored.spec == before.spec
        assert restored.core.engine_name == before.core.engine_name
        assert sparse(server, shape=shape, **options).num_accumulated() == 1


def test_accumulator_with_a_staleness_callback_is_restored_once_it_is_passed(folder, caplog):
    def half(lag):
        return 0.5

    def made(server):
        return server.accumulator("float32", (10, 1), "emb", staleness=gq.Weighted(half))

    with serving(folder) as server:
        accept(made(server), [2], [1.0])
    with caplog.at_level(logging.ERROR, "gradquorum"), serving(folder) as server:
        assert "'emb' is not restored" in caplog.text
        with pytest.raises(
            gq.InvalidArgumentError,
            match=r"emb\.safetensors cannot be loaded.*Use the spec it was saved with.*does not contain the acc",
        ):
            gq.attach("emb", server)
        assert made(server).num_accumulated() == 1
        assert gq.attach("emb", server).num_accumulated() == 1


def test_restart_restores_steps_gradients_and_sequence_numbers(folder):
    with serving(folder) as server:
        acc = sparse(server, staleness=gq.Defer())
        acc.set_global_step(4)
        acc.publish(3)
        accept(acc, [2], [1.0], worker="a", sequence=5)
        apply(acc, [2], [7.0], local_step=3, worker="b", sequence=0)
        assert server.close() == 0  # No gradient is discarded.
    assert files(folder) == ["emb.safetensors"]
    with serving(folder) as server:
        acc = sparse(server, staleness=gq.Defer())
        assert (acc.global_step, acc.published_step, acc.num_accumulated(), acc.num_deferred) == (4, 3, 1, 1)
        assert acc.last_sequence("a") == 5
        assert apply(acc, [2], [1.0], worker="a", sequence=5).status is DUPLICATE
        assert_rows(acc.take_grad(1), [2], [1.0])
        assert_rows(acc.take_grad(1), [2], [7.0])


def test_gradient_with_the_maximum_lag_is_restored(folder):
    with serving(folder) as server:
        acc = sparse(server, staleness=gq.Weighted())
        acc.set_global_step(2**63 - 1)
        assert apply(acc, [0], [1.0], local_step=-(2**63), worker="a", sequence=0).lag == 2**64 - 1
    with serving(folder) as server:
        assert sparse(server, staleness=gq.Weighted()).num_accumulated() == 1


def test_group_is_restored(folder):
    members = {"rows": gq.SparseSpec("float32", (5, 2)), "bias": gq.DenseSpec("float64", (2,))}
    with serving(folder) as server:
        gq.AccumulatorGroup(members, "g", target=server.address).apply({"rows": ([1], [[1.0, 2.0]])}, None)
    with serving(folder) as server:
        taken = gq.attach("g", server).take(1)
        np.testing.assert_array_equal(taken["rows"].values, [[1.0, 2.0]])


def test_accumulator_outlives_its_handles_until_it_is_closed_for_all(folder):
    with serving(folder) as server:
        acc = sparse(server)
        accept(acc, [0], [1.0])
        assert acc.close() == 0
        again = sparse(server)
        assert again.num_accumulated() == 1
        again.publish(0)
        assert files(folder) == ["emb.safetensors"]
        assert again.close(for_all=True) == 1
        assert files(folder) == []
        assert sparse(server).num_accumulated() == 0
    with serving(folder) as server:
        assert sparse(server).num_accumulated() == 0


def test_unnamed_accumulator_is_not_saved(folder):
    with serving(folder) as server:
        acc = sparse(server, None)
        accept(acc, [0], [1.0])
        acc.publish(0)
        assert server.close() == 1
    assert files(folder) == []


def test_shutdown_cancels_a_waiting_take_and_loses_nothing(folder):
    with serving(folder) as server:
        acc = sparse(server)
        accept(acc, [0], [1.0])
        waiting = acc.submit_take(2)
        server.close()
        with pytest.raises(gq.CancelledError):
            waiting.result(TIMEOUT)
    with serving(folder) as server:
        assert_rows(sparse(server).take_grad(1), [0], [1.0])


@pytest.mark.parametrize("here", ["of the server", "over the socket"])
def test_round_delivered_during_shutdown_is_not_redelivered(folder, run_thread, here):
    engine = available_engines()[-1]
    with serving(folder) as server:
        acc = sparse(server) if "socket" in here else server.accumulator("float32", (10, 1), "emb")
        accept(acc, [0], [1.0])
        with GatedMerges(engine) as merges:
            take = run_thread(acc.take_grad, 1)
            assert merges.begun.wait(TIMEOUT)
            closing = run_thread(server.close)
            wait_until(lambda: acc.closed or server._service._ended.is_set, "a server that closes")
        assert_rows(take.result(), [0], [1.0])
        closing.result()
    with serving(folder) as server:
        again = sparse(server)
        assert (again.global_step, again.num_undelivered, again.num_accumulated()) == (1, 0, 0)


@pytest.mark.parametrize("when", ["as it ends", "afterwards"])
def test_close_for_all_during_or_after_shutdown_keeps_the_checkpoint(folder, run_thread, when):
    def take():  # Like a chief, it closes for all at the end.
        with pytest.raises(gq.CancelledError):
            acc.take_grad(2)
        return acc.close(for_all=True)

    with serving(folder) as server:
        acc = server.accumulator("float32", (10, 1), "emb")
        accept(acc, [0], [1.0])
        if when == "as it ends":
            taking = run_thread(take)
            wait_until(lambda: server._service.registry.all()[0].state.view().takes, "the take")
            server.close()
            assert taking.result() == 0
    assert acc.close(for_all=True) == 0
    with serving(folder) as server:
        assert_rows(gq.attach("emb", server.address).take_grad(1), [0], [1.0])


def test_save_attempt_after_shutdown_logs_nothing(folder, caplog):
    with serving(folder) as server:
        acc = sparse(server)
        (hosted,) = server._service.registry.all()
    assert acc.closed
    hosted.try_to_save()  # Simulate a server thread that runs too late.
    assert caplog.text == ""


# Python only prints Ctrl-C in callbacks.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.slow
def test_second_close_finishes_a_server_close_interrupted_at_any_point(folder):
    moment, was_cut_off = 0, True
    while was_cut_off:
        with serving(folder) as server:
            acc = sparse(server)
            take = acc.submit_take(moment + 2)
            accept(acc, [0], [1.0])
            was_cut_off = cut_off(server.close, moment, events=("call", "c_return"))
        assert isinstance(take.exception(TIMEOUT), (gq.CancelledError, gq.ClosedError))
        with serving(folder) as server:
            acc = sparse(server)
            assert acc.num_accumulated() == 1
            acc.close(for_all=True)
        moment += 5
    assert moment > 200


def test_restart_remembers_which_workers_had_left(folder):
    options = {"expected_workers": 2, "max_per_worker": 1}
    with serving(folder) as server:
        acc = sparse(server, **options)
        acc.worker("gone").leave()
        acc.worker("live")
    with serving(folder) as server:
        acc = sparse(server, **options)
        acc.worker("live")
        with pytest.raises(gq.UnavailableError, match="left: 'gone'"):
            acc.take_grad(2, timeout=0)


def test_take_waits_for_a_remote_worker_after_a_clean_restart(folder):
    options = {"expected_workers": 2, "max_per_worker": 1}
    with serving(folder) as server:
        chief = server.accumulator("float32", (10, 1), "emb", **options)
        chief.worker("chief")
        worker = sparse(server, **options).worker("remote")
    del worker
    with serving(folder) as server:
        chief = server.accumulator("float32", (10, 1), "emb", **options)
        chief.worker("chief")
        with pytest.raises(gq.DeadlineExceededError):  # "remote" has not left, and may rejoin.
            chief.take_grad(2, timeout=0)
