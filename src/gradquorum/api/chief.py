"""The chief's loop, which `rounds` and `SyncReplicas.run` share."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Generator
from typing import TypeVar

from gradquorum.core.accumulator.control import GlobalStep, NumUndelivered, Publish, PublishedStep
from gradquorum.core.errors import CancelledError, ClosedError
from gradquorum.targets.interface import AbstractClient

R = TypeVar("R")


def chief_loop(
    client: AbstractClient, take: Callable[[], tuple[R, int | None]], num_rounds: int | None, *, resumes: bool = True
) -> Generator[R, None, None]:
    """Yield each round, and publish the next step once the loop's body has finished. A close ends the loop.

    Args:
        client: the handle to the accumulator.
        take: returns a round and its step. The step is None if `take` has already published the next one.
        num_rounds: the number of rounds, or None for no limit.
        resumes: whether the parameters are up to date, so that the loop first publishes the global step.
    """
    try:
        if resumes:
            _publish_global_step(client)
        for _ in itertools.count() if num_rounds is None else range(num_rounds):
            result, step = take()
            yield result
            del result  # The next round can then reuse the memory.
            if step is not None:  # The body may have moved on to a later step, which must stay published.
                client.control(Publish(step + 1, only_increase=True))
    except CancelledError:
        return
    except ClosedError:
        if not client.closed:  # The handle is open, so this is a forked child using a local accumulator.
            raise


def _publish_global_step(client: AbstractClient) -> None:
    """Release the workers, unless the parameters still lack an undelivered round.

    An earlier loop may have stopped right after a take, or the state may come from a checkpoint of that moment.
    """
    step = client.control(GlobalStep())
    if client.control(PublishedStep()) != step and not client.control(NumUndelivered()):
        client.control(Publish(step, only_increase=True))
