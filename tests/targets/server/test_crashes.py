"""The state that a server restores from its checkpoint folder after a crash at any moment."""

import logging
import shutil
import threading

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.rounds.state import AccumulatorState
from gradquorum.targets.server.service import checkpoints
from gradquorum.targets.server.service.registry import HostedAccumulator
from tests.support import TIMEOUT, GatedMerges, accept, apply, assert_rows, available_engines, wait_until
from tests.targets.server import children
from tests.targets.server.keeping import after_a_crash_now, copied, files, serving, sparse
from tests.targets.server.running import exit_code, kill, start

DUPLICATE = gq.ApplyStatus.DUPLICATE


def test_every_change_is_saved_before_the_reply(folder):
    with serving(folder, every=0) as server:
        acc = sparse(server, expected_workers=3, max_per_worker=2)
        accept(acc, [3], [1.0], worker=0, sequence=0)
        with after_a_crash_now(folder) as other:
            again = sparse(other, expected_workers=3, max_per_worker=2)
            assert apply(again, [3], [1.0], worker=0, sequence=0).status is DUPLICATE
            assert_rows(again.take_grad(1), [3], [1.0])
        apply(acc, [3], [1.0], worker=1, sequence=9, local_step=-1)  # It is stale, so only the sequence number changes.
        acc.worker(2).leave()
        acc.set_global_step(7)
        with after_a_crash_now(folder) as other:
            again = sparse(other, expected_workers=3, max_per_worker=2)
            assert (again.last_sequence(1), again.global_step, again.num_accumulated()) == (9, 7, 1)
        acc.discard()
        with after_a_crash_now(folder) as other:
            assert sparse(other, expected_workers=3, max_per_worker=2).num_accumulated() == 0


def test_only_gradients_since_the_last_save_must_be_resent_after_a_crash(folder):
    with serving(folder) as server:
        acc = sparse(server)
        for sequence in range(3):
            accept(acc, [sequence], [1.0], worker="a", sequence=sequence)
            if sequence == 1:
                acc.publish(0)  # This triggers a save.
        with after_a_crash_now(folder) as other:
            again = sparse(other)
            assert again.last_sequence("a") == 1
            accept(again, [2], [1.0], worker="a", sequence=2)
            assert_rows(again.take_grad(3), [0, 1, 2], [1.0] * 3)


@pytest.mark.parametrize("kind", ["take_grad", "submit_take", "take_grad_async"])
def test_delivered_round_is_not_redelivered_after_a_crash(folder, kind):
    import asyncio

    takes = {
        "take_grad": lambda acc: acc.take_grad(2),
        "submit_take": lambda acc: acc.submit_take(2).result(TIMEOUT),
        "take_grad_async": lambda acc: asyncio.run(acc.take_grad_async(2)),
    }
    with serving(folder) as server:
        acc = sparse(server)
        for worker in range(2):
            accept(acc, [0], [1.0], worker=worker, sequence=0)
        takes[kind](acc)

        def is_saved():
            with after_a_crash_now(folder) as other:
                again = sparse(other)
                assert (again.global_step, again.num_accumulated(), again.last_sequence(1)) == (1, 0, 0)
                return again.num_undelivered == 0

        if kind == "take_grad_async":
            wait_until(is_saved, "a delivered round")  # An async take does not wait for the save.
        assert is_saved()


def test_published_steps_and_discarded_gradients_are_saved_at_once(folder):
    with serving(folder) as server:
        acc = sparse(server)
        acc.publish(3)
        accept(acc, [0], [1.0])
        acc.publish(4)
        with after_a_crash_now(folder) as other:
            assert (sparse(other).published_step, sparse(other).num_accumulated()) == (4, 1)
        acc.discard()
        with after_a_crash_now(folder) as other:
            assert sparse(other).num_accumulated() == 0
        acc.set_global_step(7)
        with after_a_crash_now(folder) as other:
            assert sparse(other).global_step == 7


def test_in_flight_round_is_redelivered_unchanged_after_a_crash(folder, run_thread, caplog):
    engine = available_engines()[-1]
    with serving(folder) as server:
        acc = sparse(server)
        acc.set_global_step(6)
        accept(acc, [0], [1.0], worker="a", sequence=0)
        with GatedMerges(engine) as merges:
            take = run_thread(acc.take_grad, 1)
            assert merges.begun.wait(TIMEOUT)
            then = copied(folder, "then")
        assert take.result().step == 6
    with serving(then) as server, caplog.at_level(logging.WARNING, "gradquorum"):
        again = sparse(server)
        assert "may already have been delivered" in caplog.text
        accept(again, [0], [5.0], worker="b", sequence=0)
        assert apply(again, [0], [1.0], worker="a", sequence=0).status is DUPLICATE
        taken = again.take_grad(1)
        assert (taken.step, taken.workers, again.global_step) == (6, ("a",), 7)
        assert_rows(taken, [0], [1.0])


def test_take_retracted_after_its_acknowledgment_is_saved_as_undelivered(folder, monkeypatch):
    from gradquorum.targets.server.client.session import Session

    with serving(folder) as server:
        acc = sparse(server)
        accept(acc, [0], [1.0])

        def interrupted(self, connection):
            raise KeyboardInterrupt  # The server has already received the acknowledgment.

        with monkeypatch.context() as patch:
            patch.setattr(Session, "check_in", interrupted)
            with pytest.raises(KeyboardInterrupt):
                acc.take_grad(1)
        wait_until(lambda: acc.num_undelivered == 1, "a round that was given back")
        with after_a_crash_now(folder) as other:
            assert sparse(other).num_undelivered == 1


def saves_that_wait(monkeypatch):
    """Gate the saves of deliveries. Return two events: one signals that a save is pending, the other allows it."""
    save = HostedAccumulator.try_to_save
    saving, may_save = threading.Event(), threading.Event()

    def save_when_told(self):
        saving.set()
        assert may_save.wait(TIMEOUT)
        return save(self)

    monkeypatch.setattr(HostedAccumulator, "try_to_save", save_when_told)
    return saving, may_save


@pytest.mark.slow
def test_round_is_redelivered_if_the_taker_dies_while_the_delivery_is_saved(folder, monkeypatch):
    """The take never returned, because it waits for the server to confirm that the delivery is on disk."""
    with serving(folder) as server:
        acc = sparse(server)
        accept(acc, [0], [1.0])
        saving, is_dead = saves_that_wait(monkeypatch)
        taker = start(children.take_and_die, server.address, "emb", "nothing that it says")
        assert saving.wait(TIMEOUT)
        kill(taker)
        is_dead.set()
        assert_rows(acc.take_grad(1, timeout=TIMEOUT), [0], [1.0])
        assert acc.global_step == 1


def test_async_take_is_not_redelivered_if_its_process_exits_before_the_save(folder, monkeypatch):
    with serving(folder) as server:
        acc = sparse(server)
        accept(acc, [0], [1.0])
        _, is_over = saves_that_wait(monkeypatch)
        assert exit_code(start(children.take_by_coroutine, server.address, "emb")) == 0
        is_over.set()
        with pytest.raises(gq.DeadlineExceededError):
            acc.take_grad(1, timeout=0.2)


def test_server_does_not_save_to_a_replaced_folder(folder):
    with serving(folder, every=0) as server:
        acc = sparse(server)
        accept(acc, [0], [1.0])
        shutil.rmtree(folder)
        with serving(folder, every=0) as other:
            with pytest.raises(gq.UnavailableError, match="replaced with another folder"):
                apply(acc, [1], [1.0])
            accept(sparse(other), [7], [1.0])
            with after_a_crash_now(folder) as restored:
                assert_rows(sparse(restored).take_grad(1), [7], [1.0])
        with pytest.raises(gq.GradQuorumError, match="replaced with another folder"):
            server.close()


def test_close_for_all_does_not_delete_from_a_replaced_folder(folder):
    with serving(folder, every=0) as server:
        acc = sparse(server)
        accept(acc, [0], [1.0])
        shutil.rmtree(folder)
        with serving(folder, every=0) as other:
            accept(sparse(other), [7], [1.0])
            assert acc.close(for_all=True) == 1
            with after_a_crash_now(folder) as restored:
                assert_rows(gq.attach("emb", restored.address).take_grad(1), [7], [1.0])


def test_changed_accumulator_is_saved_periodically(folder):
    with serving(folder, every=0.02) as server:
        acc = sparse(server)
        for sequence in range(2):
            accept(acc, [0], [1.0], worker="a", sequence=sequence)

            def is_saved(want=sequence):
                with after_a_crash_now(folder) as other:
                    return sparse(other).last_sequence("a") == want

            wait_until(lambda: files(folder) == ["emb.safetensors"] and is_saved(), "a saved round")


@pytest.mark.slow
def test_failed_save_of_a_delivery_is_retried_without_further_changes(folder, monkeypatch):
    def write_checkpoint(*arguments, **options):
        monkeypatch.undo()
        raise OSError("no space")

    def is_saved():
        with after_a_crash_now(folder) as other:
            return sparse(other).num_undelivered == 0

    with serving(folder, every=0) as server:
        acc = sparse(server)
        accept(acc, [0], [1.0])
        deliver = AccumulatorState.deliver

        def failing(*arguments):
            monkeypatch.setattr(checkpoints, "write_checkpoint", write_checkpoint)
            deliver(*arguments)

        monkeypatch.setattr(AccumulatorState, "deliver", failing)
        acc.take_grad(1)
        wait_until(is_saved, "the second attempt")


def test_unchanged_accumulator_is_not_saved_again(folder, monkeypatch):
    written = []
    write = checkpoints.write_checkpoint
    monkeypatch.setattr(
        checkpoints, "write_checkpoint", lambda path, state, **_: (written.append(path), write(path, state))
    )
    with serving(folder, every=0) as server:
        acc = sparse(server)
        accept(acc, [0], [1.0])
        count = len(written)
        assert (acc.num_accumulated(), acc.global_step, acc.last_sequence("a")) == (1, 0, -1)
        server._service.registry.all()[0].save()
        assert len(written) == count


def test_after_a_crash_live_workers_must_rejoin_and_departed_ones_stay_gone(folder):
    options = {"expected_workers": 2, "max_per_worker": 1}
    with serving(folder) as server:
        acc = sparse(server, **options)
        accept(acc, [0], [1.0], worker="live", sequence=0)
        acc.worker("gone").leave()
        acc.publish(0)
        with after_a_crash_now(folder) as other:
            again = sparse(other, **options)
            assert again.num_workers == 0
            with pytest.raises(gq.DeadlineExceededError):  # The quorum is not yet known to be unreachable.
                again.take_grad(2, timeout=0)
            again.worker("live")
            with pytest.raises(gq.UnavailableError, match=r"1 workers live, 2 gradients needed.*left: 'gone'"):
                again.take_grad(2, timeout=0)


@pytest.mark.parametrize("why", ["worker", "disk"])
def test_applies_failing_on_a_checkpoint_error_leak_no_memory(folder, monkeypatch, why):
    def write_checkpoint(*arguments, **options):
        raise OSError("no space")

    with serving(folder, every=0) as server:
        acc = sparse(server, shape=(None, 16))
        gradient = np.arange(1000), np.ones((1000, 16), np.float32)
        accept(acc, *gradient)
        acc.take_grad(1)
        held = []
        if why == "disk":
            monkeypatch.setattr(checkpoints, "write_checkpoint", write_checkpoint)
            monkeypatch.setattr(checkpoints.Journal, "append", write_checkpoint)
        for _ in range(5):
            with pytest.raises(gq.UnavailableError if why == "disk" else gq.InvalidArgumentError):
                apply(acc, *gradient, worker="a" if why == "disk" else "\ud800")
            held.append(server._service.budget.memory.num_bytes)
        monkeypatch.undo()
    assert held == held[:1] * 5
