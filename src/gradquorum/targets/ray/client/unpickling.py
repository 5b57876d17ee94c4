"""Attaches an accumulator object to its Ray actors while Ray is unpickling the object.

Waiting for the coordinator during unpickling would deadlock. Ray holds a global lock while it unpickles, and needs the
same lock to unpickle the coordinator's reply. So another thread attaches, while the unpickling thread releases the
lock and waits. The wait has a time limit, because the unpickling thread may be the one that must receive the reply.
If the time runs out, unpickling finishes with a `PendingClient`, and attaching continues in the background.
"""

from __future__ import annotations

import concurrent.futures
import threading
from collections.abc import Callable
from typing import Any

from gradquorum.core.system.threads import Daemon
from gradquorum.targets.interface import AbstractClient
from gradquorum.targets.pending import PendingClient
from gradquorum.targets.ray._compat import held_unpickling_lock

_WAIT_SECONDS = 2.0
"""How long unpickling waits for the object to attach.

The accumulator is freed when its last attached object closes. Without the wait, that could happen before the unpickled
object has attached.
"""


def attach_unpickled(attach: Callable[[], AbstractClient], address: Any, shared_name: str) -> Any:
    """Call `attach` and return its client.

    If Ray's unpickling lock is held, wait at most `_WAIT_SECONDS` for the client, and return a `PendingClient` on
    timeout.
    """
    lock = held_unpickling_lock()
    if lock is None:
        return attach()
    attached: concurrent.futures.Future[AbstractClient] = concurrent.futures.Future()
    ended = threading.Condition(lock)  # noqa: TID251  # The wait must release Ray's lock.

    def run() -> None:
        try:
            attached.set_result(attach())
        except BaseException as error:
            attached.set_exception(error)
        with ended:
            ended.notify()

    Daemon(run, "attach").start()
    if ended.wait_for(attached.done, _WAIT_SECONDS):
        return attached.result()
    return PendingClient(attached.result, address, shared_name)
