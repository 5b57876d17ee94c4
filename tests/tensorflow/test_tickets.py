"""`TicketStore` holds each gradient under its ticket for exactly as long as a take may need it.

See `gradquorum.tensorflow.session.tickets` for the terms *gate*, *ticket* and *run token*.
"""

import gc
import threading
import weakref

import numpy as np
import pytest

import gradquorum as gq
from tests.support import TIMEOUT, cut_off
from tests.tensorflow.adapters import mark
from tests.tensorflow.stores import num_held_in

GATE = 1


@pytest.fixture
def store(gqtf):
    from gradquorum.tensorflow.session.tickets import TicketStore

    return TicketStore(gq.SparseSpec("float32", (None, 1)))


def offer(store, value, gate=GATE):
    """Store a gradient as if its gate had accepted it, and return its ticket."""
    offered = store.offer(gate, np.array([1]), np.float32([[value]]), None, 0)
    assert offered.row.shape == (1, 1)
    mark(offered.token)
    return offered.ticket


class Take:
    """A simulated take. The test chooses the tickets that its gate returns."""

    def __init__(self, store, gate=GATE, num_required=1):
        self._store, self._gate = store, gate
        self.number, self.has_round, self._token = store.begin_take(gate, num_required)

    def merge(self, *tickets):
        return self._store.merge_take(self._gate, self.number, np.array(tickets, np.int64))[1].tolist()

    def mark(self):
        """Mark the run token, as the graph does once the round is delivered."""
        mark(self._token)

    def cut(self):
        self._token = None

    def fetch(self, *tickets):
        """Merge the tickets, end the run successfully, and return the result."""
        result = self.merge(*tickets)
        self.mark()
        self.cut()
        return result


def test_take_merges_exactly_its_tickets(store):
    one, _, three = (offer(store, value) for value in (1.0, 100.0, 5.0))
    assert Take(store).fetch(one, three) == [[3.0]]


def test_dropped_gradient_is_freed_immediately_if_no_take_is_running(store):
    offer(store, 1.0)
    stale = store.offer(GATE, np.array([1]), np.float32([[7.0]]), None, 0)
    store.drop(GATE, stale.ticket)
    assert num_held_in(store) == 1


@pytest.mark.parametrize("began", ["before", "meanwhile"])
def test_gradient_is_kept_if_a_concurrent_take_may_need_it(store, began):
    """The gate's count did not increase, but the reason may be that a take emptied the gate."""
    take = Take(store) if began == "before" else None
    offered = store.offer(GATE, np.array([1]), np.float32([[7.0]]), None, 0)
    take = take or Take(store)
    store.drop(GATE, offered.ticket)
    assert take.fetch(offered.ticket) == [[7.0]]
    assert num_held_in(store) == 0


def is_freed_during_a_wait(store, step):
    before, _waiting = num_held_in(store), Take(store)
    store.drop(GATE, store.offer(GATE, np.array([1]), np.float32([[7.0]]), None, step).ticket)
    return num_held_in(store) == before


def test_late_gradient_is_kept_if_the_step_is_set_on_its_way_to_the_gate(store, gqtf):
    take = Take(store)
    offered = store.offer(GATE, np.array([1]), np.float32([[7.0]]), None, -1)
    store.note_step(GATE, gqtf.session.gates.UNKNOWN_STEP)
    store.drop(GATE, offered.ticket)
    assert take.fetch(offered.ticket) == [[7.0]]


def test_take_that_may_have_been_served_before_the_step_was_set_does_not_advance_it(store):
    early, late, ticket = Take(store), Take(store), offer(store, 1.0)
    store.note_step(GATE, 5)
    early.fetch(ticket)
    assert not is_freed_during_a_wait(store, 5)
    late.fetch(offer(store, 1.0))
    assert is_freed_during_a_wait(store, 5)


@pytest.mark.parametrize("step", [-(2**63), 2**63 - 1])
def test_step_is_unknown_after_a_take_from_an_unknown_or_the_highest_step(store, step):
    store.note_step(GATE, step)
    Take(store).fetch(offer(store, 1.0))
    assert not is_freed_during_a_wait(store, -(2**63))


def test_stale_gradient_is_freed_by_the_first_take_that_starts_after_it(store):
    waiting = Take(store)
    offer(store, 100.0)
    assert waiting.fetch(offer(store, 1.0)) == [[1.0]]
    assert num_held_in(store) == 1  # The stale gradient might have arrived after that take.
    assert Take(store).fetch(offer(store, 2.0)) == [[2.0]]
    assert num_held_in(store) == 0


def test_gradient_is_kept_for_a_slow_take(store):
    """The gate has served the take, but many other takes reach the store first."""
    late, ticket = Take(store), offer(store, 7.0)
    for _ in range(100):
        assert Take(store).fetch(offer(store, 1.0)) == [[1.0]]
    assert late.fetch(ticket) == [[7.0]]
    assert num_held_in(store) == 0


def test_interrupted_take_does_not_leak_gradients(store):
    waiting = Take(store)
    offer(store, 100.0)
    assert Take(store).fetch(offer(store, 1.0)) == [[1.0]]
    assert num_held_in(store) == 1
    waiting.cut()
    assert num_held_in(store) == 0


def test_takes_in_another_session_do_not_free_a_gradient(store):
    mine = offer(store, 7.0)
    for _ in range(3):
        Take(store, gate=2).fetch(offer(store, 1.0, gate=2))
    assert Take(store).fetch(mine) == [[7.0]]


def test_rejected_gradient_is_freed_after_its_run_ends(store):
    offered = store.offer(GATE, np.array([1]), np.float32([[7.0]]), None, 0)
    Take(store).fetch(offer(store, 1.0))
    assert num_held_in(store) == 1  # The gradient may still be on its way to the gate.
    del offered
    Take(store).fetch(offer(store, 1.0))
    assert num_held_in(store) == 0


def test_unknown_ticket_raises_instead_of_giving_a_wrong_mean(store):
    with pytest.raises(RuntimeError, match="1 of 2 gradients are missing from this process"):
        Take(store).fetch(offer(store, 1.0), 2**60)


def test_rounds_of_interrupted_takes_go_to_the_next_takes_oldest_first(store):
    takes = [Take(store) for _ in range(3)]
    for value, take in enumerate(takes):
        take.merge(offer(store, float(value)))
    for take in (takes[1], takes[2], takes[0]):
        take.cut()
    refused = Take(store, num_required=0)
    assert not refused.has_round
    again = [Take(store) for _ in range(3)]
    assert [take.has_round for take in again] == [True] * 3
    assert [take.fetch() for take in again] == [[[0.0]], [[1.0]], [[2.0]]]
    assert not Take(store).has_round


def test_round_is_not_delivered_again_after_its_token_is_marked(store):
    take = Take(store)
    take.merge(offer(store, 1.0))
    take.mark()
    take.cut()
    assert not Take(store).has_round


def test_rolled_back_round_goes_to_only_one_of_two_concurrent_takes(store):
    cut = Take(store)
    cut.merge(offer(store, 1.0))
    cut.cut()
    takes = [Take(store) for _ in range(2)]
    assert [take.has_round for take in takes] == [True, False]


def test_rolled_back_round_goes_to_a_take_that_is_already_waiting(store):
    cut, waiting = Take(store), Take(store)
    cut.merge(offer(store, 1.0))
    cut.cut()
    assert waiting.fetch(offer(store, 2.0)) == [[1.0]]
    assert Take(store).fetch() == [[2.0]]


def test_round_is_kept_if_its_merge_fails(store, monkeypatch):
    def failing(*_):
        raise MemoryError("injected")

    take, ticket = Take(store), offer(store, 7.0)
    monkeypatch.setattr(type(store._reducer), "merge", failing)
    with pytest.raises(MemoryError):
        take.merge(ticket)
    monkeypatch.undo()
    take.cut()
    assert Take(store).fetch() == [[7.0]]


def test_releasing_a_token_under_the_stores_lock_does_not_deadlock(store):
    take = Take(store)
    take.merge(offer(store, 7.0))
    with store._lock:
        take.cut()  # This thread holds the lock.
        cutting = threading.Thread(target=Take.cut, args=(take,))
        cutting.start()
        cutting.join(10)
        assert not cutting.is_alive()
    assert Take(store).fetch() == [[7.0]]


def test_marked_gradient_has_arrived_although_its_run_goes_on(store):
    offered = store.offer(GATE, np.array([1]), np.float32([[7.0]]), None, 0)
    mark(offered.token)
    Take(store).fetch(offer(store, 1.0))  # The gate no longer has the first ticket.
    assert num_held_in(store) == 0


@pytest.mark.usefixtures("gqtf")
def test_finalizer_that_has_begun_is_awaited(run_thread):
    from gradquorum.tensorflow.callbacks import run_finalizers

    has_begun, go_on, ended = threading.Event(), threading.Event(), []

    def finalize(_is_marked):
        has_begun.set()
        ended.append(go_on.wait(TIMEOUT))

    run_finalizers.run_token(finalize)
    assert has_begun.wait(TIMEOUT)
    waiting = run_thread(lambda: run_finalizers.wait_for_finalizers() or ended.copy())
    is_idle = run_finalizers._finalizer_thread.is_idle()
    go_on.set()
    assert (is_idle, waiting.result()) == (False, [True])


@pytest.mark.usefixtures("gqtf")
def test_ctrl_c_while_waiting_for_finalizers_does_not_block_other_threads(run_thread, monkeypatch):
    from gradquorum.tensorflow.callbacks.run_finalizers import _finalizer_thread, wait_for_finalizers

    is_idle = _finalizer_thread.is_idle
    monkeypatch.setattr(_finalizer_thread, "is_idle", lambda: is_idle() and False)  # Always go on to the wait.
    entry = 0
    while cut_off(wait_for_finalizers, entry, ("call", "c_return")):
        run_thread(wait_for_finalizers).result()
        entry += 1
    assert entry


def test_store_does_not_outlive_its_owner(gqtf):
    from gradquorum.tensorflow.session.tickets import TicketStore

    store = TicketStore(gq.SparseSpec("float32", (None, 1)))
    reference, take, _ = weakref.ref(store), Take(store), offer(store, 1.0)
    assert num_held_in(store) == 1  # The gradient's run token has been released.
    take._store = store = None
    gc.collect()
    assert reference() is None
    take.cut()
