"""Offers and their answers arrive unchanged on both paths, even with values that msgpack cannot hold."""

import pickle

import pytest
from msgspec.structs import astuple

import gradquorum as gq
from gradquorum.core.rounds.dedup import NO_MARKS, Marks
from gradquorum.core.rounds.records import ApplyOptions, Hold, Quota
from gradquorum.core.system.clock import Deadline
from gradquorum.core.values.receipts import ApplyReceipt, ApplyStatus
from gradquorum.targets.codec import unpack_hold
from gradquorum.targets.ray.client.apply import offer_of
from gradquorum.targets.ray.coordinator.reducers import offered_parts
from gradquorum.targets.ray.direct.frames import REPLIES, encode
from gradquorum.targets.ray.protocol.messages import ApplyReply, Failure, Offer, PartMetadata, Prepared, Published
from tests.targets.ray.direct.test_frames import again

LAST = 2**63 - 1
METADATA = PartMetadata((0, 2), 96, False, (4, 0)), PartMetadata((), 0, True, None)
KEY = b"me", 3


def pickled(message, wire_type):
    return pickle.loads(pickle.dumps(message))


both_paths = pytest.mark.parametrize("send", [again, pickled], ids=["direct", "through Ray"])


def offer_with(options):
    return offer_of(Prepared(3, METADATA, options, {0: {}, 2: {}}))


@both_paths
@pytest.mark.parametrize("worker", [0, -5, "7", "", "\N{SNOWMAN}"], ids=ascii)
def test_offer_keeps_its_worker_options_and_metadata(send, worker):
    options = ApplyOptions(-LAST - 1, worker, LAST, 1e-320, True, 0.25, None, 4, {"loss": 0.5})
    offer = send(offer_with(options), Offer)
    assert (offer.number, offer.shards, astuple(offer.options)) == (3, (0, 2), astuple(options))
    parts = offered_parts(KEY, offer)
    assert parts[0].value == (KEY, METADATA[0], ((worker, LAST),))
    assert [part.row_shape for part in parts] == [(4, 0), None]


@pytest.mark.parametrize("worker", [10**30, "\udc80"], ids=ascii)
def test_offer_whose_worker_has_no_wire_form_goes_through_ray(worker):
    offer = offer_with(ApplyOptions(0, worker))
    assert encode(0, offer) is None
    assert pickled(offer, Offer).options.worker == worker


@pytest.mark.parametrize("options", [ApplyOptions(None), ApplyOptions(0, "without a sequence")])
def test_offer_without_a_sequence_lists_nothing_to_resend(options):
    assert offered_parts(KEY, offer_with(options))[0].value == (KEY, METADATA[0], ())


@both_paths
def test_hold_carries_the_time_that_is_left(send):
    offer = send(offer_with(ApplyOptions(5, "w", 7, hold=Hold(Quota(LAST, 2), Deadline(3600)))), Offer)
    hold = unpack_hold(*offer.hold)
    assert (hold.quota, hold.start) == (Quota(LAST, 2), None)
    assert 0 < hold.deadline.timeout <= 3600


@both_paths
@pytest.mark.parametrize("status", ApplyStatus)
@pytest.mark.parametrize("marks", [None, NO_MARKS, Marks(LAST, bytes(range(65)))], ids=["none", "empty", "full"])
def test_answers_keep_all_their_fields(send, status, marks):
    replies = [
        ApplyReply(ApplyReceipt(status, LAST, 2**64 - 1, 0), 7, 6, marks),
        ApplyReply(ApplyReceipt(ApplyStatus.DUPLICATE, 0, 0, 5, status), 7, 6, marks, Published(LAST, (3, 4))),
    ]
    *received, undone = send([*replies, None], REPLIES[list])
    assert undone is None
    for got, sent in zip(received, replies, strict=True):
        assert (astuple(got.receipt), *got[1:]) == (astuple(sent.receipt), *sent[1:])


def test_answers_with_an_error_go_through_ray():
    reply = ApplyReply(ApplyReceipt(ApplyStatus.ACCEPTED, 0, 0, 1), 0, 0, None)
    assert encode(0, [reply, Failure(gq.DeadlineExceededError("full", have=1, need=2))]) is None
