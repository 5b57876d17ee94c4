"""Tests of the Ray target's actors without Ray. They call the methods directly, in orders that Ray may choose."""

import asyncio
import math
import os
import sys
import threading
from types import SimpleNamespace

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.accumulator import control
from gradquorum.core.inputs.specs import AccumulatorSpec, Options
from gradquorum.core.rounds.records import ApplyOptions
from gradquorum.core.values.receipts import ApplyReceipt, ApplyStatus
from gradquorum.targets.ray.client import apply, session
from gradquorum.targets.ray.client.client import ActorClient
from gradquorum.targets.ray.client.in_flight import InFlight
from gradquorum.targets.ray.client.pipeline import SubmittingClient
from gradquorum.targets.ray.client.session import Session
from gradquorum.targets.ray.client.take import Taker
from gradquorum.targets.ray.coordinator.committed import CommittedState
from gradquorum.targets.ray.coordinator.reducers import RemoteCompactor, RemoteReducer, Shards, compacted
from gradquorum.targets.ray.coordinator.take import TakeQueue
from gradquorum.targets.ray.protocol.messages import (
    Aborted,
    ApplyReply,
    Entry,
    PartMetadata,
    Plan,
    Prepared,
    Resumed,
    RollbackPoint,
    Rows,
)
from gradquorum.targets.ray.shard import Shard
from tests.support import TIMEOUT, Call, cut_off
from tests.targets.ray.support import stand_in

SPEC = AccumulatorSpec("sparse", {"": gq.SparseSpec("float64", (1000, 1), "SUM")}, Options())
TOKEN = b"me"


def submit(method, *arguments):
    return method.remote(*arguments)


def recorded(incarnation):
    return RollbackPoint(incarnation, 0, 0, 0, {}, {}, (), {}, {}, {})


def put(shard, incarnation, number, *ids):
    """Put a gradient of ones on a shard."""
    rows = Rows(np.array(ids), np.ones((len(ids), 1)))
    return shard.put(incarnation, TOKEN, {number: {0: rows}})


def test_shard_ignores_a_late_begin_of_an_older_incarnation():
    async def run():
        shard = Shard(SPEC, 0, 1)
        await shard.begin(recorded(7))
        assert await put(shard, 7, 0, 1) is None
        await shard.begin(recorded(6))
        assert len(shard._held) == 1
        assert (await shard.rollback_point()).incarnation == 7
        assert await put(shard, 7, 1, 2) is None
        await shard.begin(recorded(8))
        assert len(shard._held) == 0

    asyncio.run(run())


def test_shard_drops_rows_that_arrive_after_they_were_withdrawn():
    async def run():
        shard = Shard(SPEC, 0, 1)
        await shard.begin(recorded(7))
        await shard.free([(TOKEN, 0)])
        for number in 0, 1:
            assert await put(shard, 7, number, 1) is None
        assert list(shard._held) == [(TOKEN, 1)]

    asyncio.run(run())


def test_compaction_keys_differ_between_incarnations():
    # Incarnation numbers are timestamps in nanoseconds, so these two are a millisecond apart.
    before, after = (Shards((), incarnation, None, None) for incarnation in (10**18, 10**18 + 10**6))
    assert not {before.new_key() for _ in range(1000)} & {after.new_key() for _ in range(1000)}


class Actor:
    """A fake Ray handle to a shard."""

    def __init__(self, shard):
        self._shard = shard
        self.asked = []

    def __getattr__(self, method):
        def remote(*arguments):
            self.asked.append(method)
            return getattr(self._shard, method)(*arguments)

        return SimpleNamespace(remote=remote)


@pytest.mark.parametrize(
    ("growth", "asked"),
    [
        pytest.param(1.2, [1, 2], id="more than the second shard's, less than that of both"),
        pytest.param(1.8, [1, 1], id="more than that of both, less than the first shard's"),
        pytest.param(0.9, [1, 1], id="less than that of each"),
        pytest.param(9.0, [1, 1], id="more than that of each"),
    ],
)
def test_log_is_compacted_on_all_shards_or_on_none(monkeypatch, growth, asked):
    """Every row on the first shard appears twice. The second shard has no duplicates, so its growth is 1.0."""
    shards = [Shard(SPEC, i, 2) for i in range(2)]
    actors = [Actor(shard) for shard in shards]

    def wait(calls):
        async def together():
            return await asyncio.gather(*calls)

        return asyncio.run(together())

    monkeypatch.setitem(sys.modules, "ray.exceptions", SimpleNamespace(RayActorError=RuntimeError))
    there = Shards(actors, 1, (500,), wait)
    wait([shard.begin(recorded(1)) for shard in shards])
    reducer, blocks, pins = RemoteReducer(SPEC, 0, there), [], []
    for number in range(2):
        low, high = range(100), range(500 + 100 * number, 600 + 100 * number)
        wait([put(shards[0], 1, number, *low), put(shards[1], 1, number, *high)])
        pins.append(there.offered((TOKEN, number), (0, 1)))
        blocks.append(reducer.block(((TOKEN, number), PartMetadata((0, 1), 200 * 16, True, (1,)), ())))
    num_bytes = sum(block.num_bytes for block in blocks)
    compact, distinct = compacted(there, [reducer], [blocks], num_bytes, growth)
    assert distinct == 300 * 16
    assert [actor.asked.count("compact") for actor in actors] == asked
    is_worth_it = num_bytes > growth * distinct
    assert (compact is not None) == is_worth_it
    if is_worth_it:
        plan = reducer.merge(compact, (1,), 2)
        merged = [result.members[0] for result in wait([shard.merge(1, [plan]) for shard in shards])]
        np.testing.assert_array_equal(
            np.concatenate([values for _, values, _ in merged]).ravel(), [2] * 100 + [1] * 200
        )
    else:
        assert [shards for _, shards in there.freed] == [(0, 1)]  # Either shard may hold a compacted block.


def lost(worker, *sequences):
    """Return an `InFlight` in which these gradients of a worker are lost, but not yet reported."""
    in_flight = InFlight()
    for sequence in sequences:
        receipt = ApplyReceipt(ApplyStatus.ACCEPTED, 0, 0, 1)
        in_flight.note(ApplyOptions(0, worker, sequence), ApplyReply(receipt, 0, 0, None), 7, 1)
    in_flight.roll_back(1, Resumed(2, "it died", {}, None, is_durable=False, has_parameters=False))
    return in_flight


class Sender(apply.Sender):
    """A sender without actors, which records the gradients that are submitted."""

    def __init__(self, client):
        self._session = client
        self.offered = []

    def prepare(self, gradients, options, *, keep):
        return Prepared(0, (), options, {})

    def renewed(self, prepared):
        return prepared

    def _send_rows(self, seen, prepared):
        self.offered.append([one.options.sequence for one in prepared])
        raise RuntimeError("no coordinator")

    def call_with_retry(self, prepared, thread):
        self._session.in_flight.report("it died", prepared.options.worker)
        self.offered.append(prepared.options.sequence)
        return ApplyReceipt(ApplyStatus.ACCEPTED, 0, 0, 1)


def test_pipeline_reports_losses_before_it_submits_newer_gradients():
    client = SimpleNamespace(incarnation=2, in_flight=lost("a", 3, 4), join=lambda worker: None)
    sender = Sender(client)
    pipeline = SubmittingClient(sender, client, 4, control=None)
    first = pipeline.apply((), ApplyOptions(0, "a", 5))
    with pytest.raises(gq.UnavailableError) as caught:
        first.result(30)
    assert caught.value.resend == (("a", 3), ("a", 4))
    assert sender.offered == []
    assert pipeline.apply((), ApplyOptions(0, "a", 3)).result(30).status is ApplyStatus.ACCEPTED
    pipeline.close()
    assert sender.offered == [[3], 3]


def test_ctrl_c_at_any_moment_of_a_submit_leaves_the_pipeline_usable():
    client = SimpleNamespace(incarnation=2, in_flight=InFlight(), join=lambda worker: None)
    pipeline = SubmittingClient(Sender(client), client, 1, control=None)
    entry = 0
    while cut_off(lambda: pipeline.apply((), ApplyOptions(0)), entry):
        assert Call(pipeline.apply, (), ApplyOptions(0)).result().result(TIMEOUT)
        entry += 1
    assert entry > 5
    pipeline.close()


@pytest.mark.parametrize("is_recorded", [True, False])
def test_retried_delivery_waits_until_the_first_is_recorded(is_recorded):
    async def run():
        may_record = asyncio.Event()

        async def record():
            await may_record.wait()
            return is_recorded

        committed = CommittedState(None)
        committed.commit([], 0, (TOKEN, 1), is_final=True)  # A first call is now waiting for the shards.
        queue = TakeQueue(SimpleNamespace(committed=committed, record=record, aborted_reply=lambda: "aborted"), {})
        again = asyncio.ensure_future(queue.deliver(TOKEN, 1, True))
        _, pending = await asyncio.wait([again], timeout=0)
        assert pending
        may_record.set()
        assert await again == (None if is_recorded else "aborted")

    asyncio.run(run())


@pytest.mark.parametrize(
    ("answers", "is_delivered"), [([Aborted(""), None], True), ([Aborted(""), Aborted("")], False)]
)
def test_delivery_interrupted_during_a_save_is_retried_in_the_next_incarnation(monkeypatch, answers, is_delivered):
    """The checkpoint may record the delivery, so a new take would lose that round and wait for another."""
    monkeypatch.setitem(sys.modules, "ray", SimpleNamespace())
    monkeypatch.setitem(sys.modules, "ray.exceptions", SimpleNamespace(RayError=RuntimeError))
    deliver = SimpleNamespace(remote=lambda *_: answers.pop(0))
    client = stand_in(
        coordinator=SimpleNamespace(deliver=deliver), get=lambda answer: answer, token=TOKEN, incarnation=1,
        is_durable=True, submit=submit,
    )  # fmt: skip

    def resume(seen):
        client.incarnation = 2

    client.resume = resume
    assert Taker(client, 0, SPEC)._deliver(1) is is_delivered
    assert answers == []


@pytest.mark.parametrize("is_held", [False, True])
def test_unnamed_gradient_is_resubmitted_only_if_its_rows_never_arrived(monkeypatch, is_held):
    """The client offers a gradient only if its calls to the shards have succeeded."""
    monkeypatch.setitem(sys.modules, "ray", SimpleNamespace())
    monkeypatch.setitem(sys.modules, "ray.exceptions", SimpleNamespace(RayError=RuntimeError))
    accepted = [ApplyReply(ApplyReceipt(ApplyStatus.ACCEPTED, 0, 0, 1), 0, 0, None)]
    puts, offers = (
        iter([None if is_held else RuntimeError("the shard has died"), None]),
        iter([RuntimeError() if is_held else accepted]),
    )

    def wait(answer):
        if isinstance(answer, RuntimeError):
            raise answer
        return answer

    sender = object.__new__(apply.Sender)
    sender._number = 0
    sender._session = stand_in(
        shards=[SimpleNamespace(put=SimpleNamespace(remote=lambda *_: next(puts)))],
        coordinator=SimpleNamespace(offer=SimpleNamespace(remote=lambda *_: next(offers))),
        wait=wait, get=wait, token=TOKEN, incarnation=1, reason="it died", in_flight=InFlight(), check=lambda: None,
        resume=lambda seen, error: None, new_number=lambda: 1, submit=submit,
    )  # fmt: skip
    prepared = Prepared(0, (), ApplyOptions(None), {0: {}})
    if is_held:
        with pytest.raises(gq.UnavailableError, match="the gradient may have been accepted"):
            sender.call_with_retry(prepared, 7)
    else:
        assert sender.call_with_retry(prepared, 7)


@pytest.mark.parametrize(
    ("what", "call", "is_asked_again"),
    [
        ("control", lambda target: target.control(control.Publish(None)), True),
        ("control", lambda target: target.control(control.Discard()), False),
        ("load_state", lambda target: target.load_state({}), False),
    ],
    ids=["publish", "discard", "load_state"],
)
def test_call_with_a_lost_reply_is_retried_only_if_idempotent(monkeypatch, what, call, is_asked_again):
    """A second discard would return a different count, and might drop newer gradients."""
    monkeypatch.setitem(sys.modules, "ray", SimpleNamespace())
    monkeypatch.setitem(sys.modules, "ray.exceptions", SimpleNamespace(RayError=RuntimeError))
    client, asked = object.__new__(Session), []

    def get(call):
        asked.append(call)
        if len(asked) == 1:
            raise RuntimeError("the coordinator has died")
        return 7

    client.coordinator = SimpleNamespace(**{what: SimpleNamespace(remote=lambda *_: what)})
    client.token, client.incarnation, client.reason = TOKEN, 1, "it was restarted"
    client.check, client.get, client.resume = lambda: None, get, lambda seen, error: None
    client.submit = submit
    target = object.__new__(ActorClient)
    target._session, target._number, target._closed = client, 0, False
    target._taker = SimpleNamespace(reclaim=lambda: None)
    if is_asked_again:
        assert call(target) == 7
    else:
        with pytest.raises(gq.UnavailableError, match="whether it took effect is not known") as caught:
            call(target)
        assert not caught.value.outcome_known
    assert asked == [what] * (1 + is_asked_again)


@pytest.mark.parametrize("found", [None, SimpleNamespace(_actor_id=b"2")], ids=["free", "in use again"])
def test_handle_is_closed_after_its_coordinator_ends_even_if_the_name_is_reused(monkeypatch, found):
    monkeypatch.setattr(session, "find_coordinator", lambda name: found)
    client = object.__new__(Session)
    client.shared_name, client.coordinator = "emb", SimpleNamespace(_actor_id=b"1")
    with pytest.raises(gq.ClosedError):
        client._check_restarting(RuntimeError("the actor is dead"), math.inf)
    assert client.over


def test_reconnect_interrupted_by_shutdown_does_not_restart_ray(monkeypatch):
    names = ("ObjectStoreFullError", "OutOfDiskError", "RayActorError", "RayError", "RayTaskError")
    monkeypatch.setitem(sys.modules, "ray", SimpleNamespace())
    monkeypatch.setitem(sys.modules, "ray.exceptions", SimpleNamespace(**dict.fromkeys(names, ConnectionError)))
    monkeypatch.setattr(session, "find_coordinator", lambda name: pytest.fail("this would call ray.init"))
    monkeypatch.setattr(Session, "_is_connected", True)

    def shut_down(seen):
        client._is_connected = False
        raise ConnectionError("the coordinator has died with the cluster")

    client = object.__new__(Session)
    client.shared_name, client.incarnation, client._register = "emb", 1, shut_down
    client._lock, client._pid, client._over = threading.RLock(), os.getpid(), False
    client._disconnect = lambda: None
    with pytest.raises(gq.UnavailableError, match="connection to Ray has ended"):
        client.resume(1)


def test_release_thread_survives_an_error_from_a_coordinator(monkeypatch):
    class EndOfTest(Exception):
        pass

    monkeypatch.setitem(sys.modules, "ray", SimpleNamespace())
    monkeypatch.setitem(sys.modules, "ray.exceptions", SimpleNamespace(RayError=RuntimeError))
    for error in (gq.InvalidArgumentError("a damaged checkpoint"), EndOfTest):

        def release(error=error):
            raise error

        session._dropping.put(SimpleNamespace(usable=True, release=release))
    with pytest.raises(EndOfTest):
        session._release()


def test_shard_reserves_for_all_rows_of_a_compacted_block(engine, monkeypatch):
    with gq.AccumulatorGroup({"emb": gq.SparseSpec("float32", (None, 1), keyed=True)}, engine=engine) as group:
        shard = Shard(group._spec, 0, 1)
    block = shard._reducers[0].block(np.arange(-50, 50), np.ones((100, 1), np.float32))
    monkeypatch.setattr(shard, "_find", lambda member, entry: block)
    monkeypatch.setattr(shard, "on_tables", lambda method, counts: asyncio.sleep(0, counts))
    plan = SimpleNamespace(member=0, entries=[None, None])
    assert asyncio.run(shard.reserve(shard._incarnation, [plan])) == {"emb": 200}


def test_failed_compaction_is_logged_and_tried_again_with_the_next_gradient(monkeypatch, caplog):
    def fail(state):
        raise gq.UnavailableError("a shard has died")

    compactor = RemoteCompactor(SPEC, [], None, SimpleNamespace(submit=lambda call, state: call(state)))
    monkeypatch.setattr(compactor, "compact", fail)
    state = SimpleNamespace(is_log_large=lambda: True, is_awaited=False, num_gradients=100)
    with caplog.at_level("INFO", "gradquorum"):
        compactor.compact_if_large(state)
        compactor.compact_if_large(state)
    assert caplog.messages.count("a round was not compacted: a shard has died") == 2


@pytest.mark.parametrize(
    ("is_awaited", "log_bytes", "compacts"), [(True, 2 << 20, False), (True, 64 << 20, True), (False, 2 << 20, True)]
)
def test_small_round_is_not_compacted_while_a_take_waits(is_awaited, log_bytes, compacts):
    started = []
    compactor = RemoteCompactor(SPEC, [], None, SimpleNamespace(submit=lambda call, state: started.append(call)))
    compactor.compact_large(SimpleNamespace(is_awaited=is_awaited, log_bytes=log_bytes, num_gradients=100))
    assert bool(started) == compacts


@pytest.mark.parametrize(("num_rows", "is_in_loop"), [(10, True), (1 << 20, False)])
def test_shard_uses_a_thread_only_for_many_rows(num_rows, is_in_loop):
    async def run():
        shard = Shard(SPEC, 0, 1)
        await shard.begin(recorded(7))
        await shard.put(7, TOKEN, {0: {0: Rows(np.zeros(num_rows, np.int64), np.ones((num_rows, 1)))}})
        plan = Plan(0, (Entry((TOKEN, 0), 1.0, None),), (1,), 1)
        return await shard._run_on_blocks(7, [plan], lambda logs: threading.get_ident())

    assert (asyncio.run(run()) == threading.get_ident()) == is_in_loop
