"""Finds the actors of an accumulator on Ray. No other file of the benchmarks knows how they are named."""

from __future__ import annotations

import itertools
from typing import Any

from gradquorum.targets.ray._compat import actor_id
from gradquorum.targets.ray.cluster import find_actor, shard_name

COORDINATOR, SHARD = "coordinator", "shard"


def actors_of(shared_name: str) -> dict[str, list[Any]]:
    """Return the actors of an open accumulator, by their role."""
    coordinator = find_actor(shared_name)
    shards = (find_actor(shard_name(shared_name, index, actor_id(coordinator))) for index in itertools.count())
    return {SHARD: list(itertools.takewhile(lambda shard: shard is not None, shards)), COORDINATOR: [coordinator]}
