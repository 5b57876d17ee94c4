"""A round ends, and its name is free again, also when its shards do not come back or never came."""

import asyncio

import pytest

import gradquorum as gq
from gradquorum.core.inputs.specs import Options, RoundSpec
from gradquorum.ray import Target
from gradquorum.targets.ray.coordinator import actor
from gradquorum.targets.ray.coordinator.actor import Coordinator
from tests.support import TIMEOUT

pytestmark = [pytest.mark.ray, pytest.mark.slow]

SPEC = RoundSpec("sparse", {"": gq.SparseSpec("float64", (100, 1), "SUM")}, Options())
TOKEN = b"me"


class Deserted(Coordinator):
    """A coordinator, in this process, whose shards do not answer."""

    def __init__(self):
        super().__init__("round", SPEC, Target())
        self.recovery._beginning = asyncio.get_running_loop().create_future()
        self.killed = asyncio.Event()

    async def _kill(self):
        self.killed.set()


@pytest.fixture(autouse=True)
def _soon(monkeypatch):
    monkeypatch.setattr(actor, "make_shards", lambda *_: ())
    monkeypatch.setattr(actor, "_RESTART_SECONDS", 0.01)
    monkeypatch.setattr(actor, "_GRACE_SECONDS", 0.01)


def test_close_for_all_ends_a_round_whose_shard_does_not_come_back():
    async def run():
        there = Deserted()
        there.recovery._has_begun = True
        await there.close(TOKEN, 0, True)
        await asyncio.wait_for(there.killed.wait(), TIMEOUT)

    asyncio.run(run())


def test_round_whose_shards_never_came_ends_with_the_process_that_asked_for_it():
    from ray.exceptions import RayError

    async def run():
        there, keepalive = Deserted(), asyncio.get_running_loop().create_future()
        opening = asyncio.ensure_future(there.open(TOKEN, [keepalive], 0, SPEC))
        await asyncio.sleep(0)
        keepalive.set_exception(RayError("its owner has died"))
        await asyncio.wait_for(there.killed.wait(), TIMEOUT)
        opening.cancel()

    asyncio.run(run())
