"""A small actor with a real `Listener`, on an event loop in a thread. A fake handle plays Ray, without a cluster."""

import asyncio
import concurrent.futures
import socket
import threading
from types import SimpleNamespace

import numpy as np

from gradquorum.core.rounds.records import Summary
from gradquorum.targets.channel import Channel
from gradquorum.targets.ray.direct.handle import DirectCall, DirectHandle
from gradquorum.targets.ray.direct.listener import Listener
from gradquorum.targets.ray.protocol.messages import Failure, MergedRows
from tests.support import TIMEOUT, wait_until

METHODS = {
    "add": tuple[list[np.ndarray]],
    "ping": tuple[()],
    "hold": tuple[()],
    "rows": tuple[int],
    "echo": tuple[list[np.ndarray]],
    "update": tuple[int | str, bool],
    "fail": tuple[bool],
}
ADD, PING, HOLD, ROWS = range(4)


class Counter:
    """The actor. `runs` lists the calls that have begun, except for `ping`."""

    def __init__(self, is_enabled):
        self.listener = Listener(self, METHODS, is_enabled=is_enabled)
        self.total, self.runs = 0, []
        self.released = asyncio.Event()

    async def on_listener(self, method, *arguments):
        return await method(self.listener, *arguments)

    async def add(self, arrays):
        self.runs.append("add")
        self.total += sum(int(array.sum()) for array in arrays)
        return self.total

    async def ping(self):
        return True

    async def hold(self):
        self.runs.append("hold")
        await self.released.wait()
        return len(self.runs)

    async def rows(self, size):
        self.runs.append("rows")
        return MergedRows([(np.ones(size // 4, np.int32),)])

    async def echo(self, arrays):
        return MergedRows([tuple(arrays)])

    async def update(self, worker, is_skipped):
        self.runs.append("update")
        return Summary(3, 1, (chr(worker) if worker == 0xD800 else worker,), is_skipped=is_skipped)

    async def fail(self, raises):
        self.runs.append("fail")
        if raises:
            raise ZeroDivisionError("raised")
        return Failure(KeyError("returned"))

    async def unlisted(self):
        self.runs.append("unlisted")


class Reference:
    """Stands in for Ray's reference to a result."""

    def __init__(self, future):
        self._future = future

    def future(self):
        return self._future

    def __await__(self):
        return asyncio.wrap_future(self._future).__await__()


class ClientHandle:
    """A handle whose class is not Ray's `ActorHandle`, as on a Ray Client."""

    def __init__(self, stage):
        self._stage = stage

    def __getattr__(self, name):
        return SimpleNamespace(remote=lambda *arguments: self._stage.call_through_ray(name, arguments))


class Handle(ClientHandle):
    """A handle that passes for Ray's `ActorHandle`."""

    @property
    def __class__(self):
        import ray

        return ray.actor.ActorHandle


class Stage:
    """Runs a `Counter`. `ray_calls` has the name of each call through Ray, and `errors` what the loop has caught."""

    def __init__(self, is_enabled=True):
        self.ray_calls, self.errors = [], []
        self._is_enabled = is_enabled
        self._start()

    def _start(self):
        self.actor = Counter(self._is_enabled)
        self.loop = asyncio.new_event_loop()
        self.loop.set_exception_handler(self._note)
        self.thread = threading.Thread(target=self.loop.run_forever, daemon=True)
        self.thread.start()

    def _note(self, loop, context):
        self.errors.append(f"{context['message']}: {context.get('exception')!r}")

    def stop(self):
        """End the actor, and close its sockets as the end of a process would."""

        async def end():
            for link in self.actor.listener._links.values():
                if link._connection is not None:
                    link._connection._channel.shut_down()
                link._close()
            tasks = asyncio.all_tasks() - {asyncio.current_task()}
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

        self.run(end())
        self.loop.call_soon_threadsafe(self.loop.stop)
        self.thread.join()
        self.loop.close()

    def restart(self):
        self.stop()
        self._start()

    def run(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result(TIMEOUT)

    def call_through_ray(self, name, arguments):
        self.ray_calls.append(arguments[0].__name__ if name == "on_listener" else name)
        return Reference(asyncio.run_coroutine_threadsafe(getattr(self.actor, name)(*arguments), self.loop))

    def release(self):
        """Let the calls to `hold` return."""
        self.loop.call_soon_threadsafe(self.actor.released.set)

    def announce(self):
        return self.run(self.actor.listener.announce())

    @property
    def num_connections(self):
        async def count():
            return self.actor.listener.num_connections

        return self.run(count())

    def handle(self):
        return DirectHandle(Handle(self), METHODS)

    def connected(self, handle=None):
        """Return a handle with one idle connection, and clear `ray_calls`."""
        handle = handle or self.handle()
        wait_until(lambda: handle.pool.carries(0), "a connection")
        wait_for_connecting()
        self.ray_calls.clear()
        return handle

    def stranger(self):
        """Return a socket that has not authenticated."""
        return socket.create_connection(self.announce()[:2], TIMEOUT)

    def peer(self):
        """Return a socket that has authenticated, for hand-made frames."""
        with self.stranger() as sock:
            channel = Channel(sock, TIMEOUT)
            channel.authenticate(*self.announce().keys)
            channel.receive()
            peer = sock.dup()
        peer.settimeout(TIMEOUT)
        return peer


def is_connecting():
    return any(thread.name == "gradquorum-connect" for thread in threading.enumerate())


def wait_for_connecting():
    wait_until(lambda: not is_connecting(), "the end of all attempts to connect")


def get(reference, timeout):
    """Do the same as `ray.get`."""
    from ray.exceptions import GetTimeoutError

    if not concurrent.futures.wait([reference.future()], timeout).done:
        raise GetTimeoutError
    return reference.future().result()


def result(call, timeout=TIMEOUT, patience=TIMEOUT):
    """Return the result of a call on either path."""
    return call.result(get, timeout, patience) if isinstance(call, DirectCall) else get(call, timeout)


def ones(size=1):
    """Return the argument of `add` that adds `size`."""
    return [np.ones(size, np.int32)]
