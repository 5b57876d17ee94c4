"""Finds out which release of gradquorum another process on Ray runs.

The question must work in every release, so it uses no method or class of ours. It is a nested function, which Ray
pickles by value. A method would not do: Ray rebuilds an actor's class from the caller's own code, so the caller cannot
tell which methods the actor has.

A client asks the coordinator once for each session. An actor refuses to start under another release than its creator's,
so the answer also holds for the shards, and after a restart.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from gradquorum.core.system.release import check_release
from gradquorum.targets.ray.shutdown import while_connected

if TYPE_CHECKING:
    from ray import ObjectRef


def _question() -> Callable[[object], str]:
    def release(actor: object) -> str:
        return str(importlib.import_module("gradquorum").__version__)

    return release


@while_connected
def ask_actor(actor: Any) -> ObjectRef:
    """Ask an actor for its release, and return the reference to the answer."""
    # If Ray cannot rebuild the actor's class, it substitutes one whose methods accept only keyword arguments.
    return actor.__ray_call__.remote(fn=_question())


@while_connected
def ask_node(strategy: object) -> ObjectRef:
    """Ask a worker on the node that `strategy` schedules for its release, and return the reference to the answer."""
    import ray

    return ray.remote(num_cpus=0, scheduling_strategy=strategy)(_question()).remote(None)


def check_sender(first_argument: object, *, peer: str, here: str = "this process") -> None:
    """Check the release that leads a call's arguments. Releases up to 0.12.0 have something else in that place."""
    check_release(first_argument if isinstance(first_argument, str) else None, peer=peer, here=here)
