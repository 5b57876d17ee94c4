"""What there is to see of a server's rounds, as a message, and back."""

from __future__ import annotations

import os
from collections.abc import Iterable

from msgspec.structs import astuple

from gradquorum.core.rounds.records import Overview
from gradquorum.targets.codec import from_text, from_worker, to_text, to_worker
from gradquorum.targets.process.client.session import client_of
from gradquorum.targets.process.protocol import messages as m
from gradquorum.targets.process.server.registry import HostedRound


def to_overviews(rounds: Iterable[HostedRound]) -> m.Overviews:
    """Return what a server tells an onlooker."""
    found = [(to_text(hosted.shared_name), hosted.round.overview()) for hosted in rounds]
    return m.Overviews(
        tuple(
            m.Overview(name, *seen[:-2], tuple(map(to_worker, seen.workers)), tuple(map(to_worker, seen.missing)))
            for name, seen in found
        )
    )


def look(address: str | os.PathLike[str]) -> dict[str, Overview]:
    """Return what there is to see of the rounds of a server, by name.

    Raises:
        UnavailableError: there is no server, or it does not know us.
        ClosedError: the server has been closed.
    """
    answer = client_of(address).call(m.GetOverviews())
    return {
        from_text(name): Overview._make([*numbers, tuple(map(from_worker, workers)), tuple(map(from_worker, missing))])
        for name, *numbers, workers, missing in map(astuple, answer.rounds)
    }
