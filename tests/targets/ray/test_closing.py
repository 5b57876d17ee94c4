"""Closing a group on Ray does not lose an update that is still on its way to the shards."""

import asyncio
from types import SimpleNamespace

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.ray import Target
from gradquorum.targets.ray.coordinator import actor
from tests.support import look_into, wait_until

pytestmark = [pytest.mark.ray, pytest.mark.slow]


def delay_updates_until_after_the_close(coordinator):
    """Simulate a slow link: an update leaves the coordinator well after an idle coordinator would have exited."""

    def patch(self):
        class Distant:
            def __init__(self, shard):
                self._shard = shard
                self.update = SimpleNamespace(remote=self._update_late)

            def __getattr__(self, method):
                return getattr(self._shard, method)

            async def _update_late(distant, *arguments):
                while not self._is_over:
                    await asyncio.sleep(0.01)
                await asyncio.sleep(5 * actor._END_SECONDS)
                return await distant._shard.update.remote(*arguments)

        self.recovery.actors = [Distant(shard) for shard in self.recovery.actors]

    look_into(coordinator, patch)


@pytest.mark.parametrize("num_shards", [1, 2])
@pytest.mark.parametrize("for_all", [False, True])
def test_close_waits_for_a_published_update(ray_cluster, run_thread, num_shards, for_all):
    group = gq.AccumulatorGroup({"emb": gq.SparseSpec("float64", (6, 1))}, target=Target(num_shards))
    with gq.Parameters(group, gq.optim.SGD(1.0), init=np.zeros((6, 1))) as params:
        client = group._client._session
        delay_updates_until_after_the_close(client.coordinator)
        group.apply({"emb": (range(6), np.ones((6, 1)))})
        update = run_thread(lambda: params.update(1))
        wait_until(lambda: group.published_step == 1, "the announcement of the update")
        group.close(for_all=for_all)
        steps = [look_into(shard, lambda self: self._tables.status.version.step) for shard in client.shards]
        assert steps == [1] * num_shards
        assert update.result().step == 0
        np.testing.assert_array_equal(params.export("emb"), -np.ones((6, 1)))
