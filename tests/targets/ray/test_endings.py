"""An accumulator shuts down and frees its name, even if its shards never start or never restart."""

import asyncio

import pytest

import gradquorum as gq
from gradquorum.core.inputs.specs import AccumulatorSpec, Options
from gradquorum.core.system.release import this_release
from gradquorum.ray import Target
from gradquorum.targets.ray.coordinator import actor, recovery
from gradquorum.targets.ray.coordinator.actor import Coordinator
from tests.support import TIMEOUT

pytestmark = [pytest.mark.ray, pytest.mark.slow]

SPEC = AccumulatorSpec("sparse", {"": gq.SparseSpec("float64", (100, 1), "SUM")}, Options())
TOKEN = b"me"


class Deserted(Coordinator):
    """An in-process coordinator whose shards do not respond."""

    def __init__(self, lifetime=None):
        super().__init__(this_release(), "round", SPEC, Target(lifetime=lifetime))
        self.recovery._beginning = asyncio.get_running_loop().create_future()
        self.killed = asyncio.Event()

    async def _kill(self):
        self.killed.set()


@pytest.fixture(autouse=True)
def _soon(monkeypatch):
    monkeypatch.setattr(actor, "make_shards", lambda *_: ())
    monkeypatch.setattr(recovery, "was_restarted", lambda: False)
    monkeypatch.setattr(actor, "_RESTART_SECONDS", 0.01)
    monkeypatch.setattr(actor, "_GRACE_SECONDS", 0.01)


def test_close_for_all_succeeds_if_a_shard_never_restarts():
    async def run():
        there = Deserted()
        there.recovery._has_begun = True
        await there.close(TOKEN, 0, True)
        await asyncio.wait_for(there.killed.wait(), TIMEOUT)

    asyncio.run(run())


@pytest.mark.parametrize("lifetime", [None, "detached"])
def test_coordinator_exits_with_its_creator_if_the_shards_never_started(lifetime):
    from ray.exceptions import RayError

    async def run():
        there, keepalive = Deserted(lifetime), asyncio.get_running_loop().create_future()
        opening = asyncio.ensure_future(there.open(this_release(), TOKEN, [keepalive], 0, SPEC, ()))
        await asyncio.sleep(0)
        keepalive.set_exception(RayError("its owner has died"))
        await asyncio.wait_for(there.killed.wait(), TIMEOUT)
        opening.cancel()

    asyncio.run(run())


@pytest.mark.parametrize(
    ("lifetime", "is_restarted", "ends"),
    [(None, False, True), (None, True, True), ("detached", False, True), ("detached", True, False)],
)
def test_unused_coordinator_exits_unless_it_is_detached_and_restarted(monkeypatch, lifetime, is_restarted, ends):
    monkeypatch.setattr(recovery, "was_restarted", lambda: is_restarted)

    async def run():
        there = Deserted(lifetime)
        await there._leaving
        assert there._is_over == ends

    asyncio.run(run())


def test_starting_accumulator_shuts_down_when_the_last_constructor_gives_up():
    async def run():
        there, tokens = Deserted(), (b"first", b"second")
        keepalive = asyncio.get_running_loop().create_future()
        opening = [
            asyncio.ensure_future(there.open(this_release(), token, [keepalive], 0, SPEC, ())) for token in tokens
        ]
        await asyncio.sleep(0)
        assert [(await there.abandon(this_release(), token, 0)).is_ending for token in tokens] == [False, True]
        for call in opening:
            call.cancel()

    asyncio.run(run())
