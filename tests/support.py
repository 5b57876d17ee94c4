"""Shared test helpers: threads with deadlines, comparisons, and access to a few private attributes."""

import contextlib
import ctypes
import gc
import importlib.util
import pickle
import platform
import signal
import sys
import threading
import time
import traceback

import numpy as np
import pytest

import gradquorum as gq
import gradquorum.core.engine
from gradquorum.core.engine import get_engine
from gradquorum.core.engine.records import ReducerSpec
from gradquorum.core.system.support import is_linux
from gradquorum.targets.local import LocalClient

TARGETS = ["local", "process"] if is_linux() else ["local"]
"""The targets that the tests run on. A new target adds its name here."""
if is_linux() and importlib.util.find_spec("ray") is not None:
    TARGETS.append("ray")

servers = {}
"""The servers in this process by address, so that tests can inspect their private state."""

TIMEOUT = 60.0
"""The timeout of every wait in a test, in seconds."""

TEXT = " ".join(f"word{i:02d}" for i in (50 * np.random.default_rng(0).random(3000) ** 2).astype(int))
"""A corpus that `gradquorum demo` can learn from, because some words are more frequent than others."""

INVALID_GRADIENTS = [
    ([77], [[1.0]], "exceeded limits of shape; index is 77 exceeded 5"),
    ([[1]], [[1.0]], "Input indices should be vector"),
    ([1, 2], [[1.0]], "Expected 2 non-empty input values, got 1"),
    ([1], [[1.0, 2.0]], "expected values dim 1 to be 1, got 2"),
]
"""Ids and rows that an accumulator of shape `[5, 1]` rejects, and the words of its error."""

STRICT_PYTHON = [
    sys.executable,
    "-W",
    "error",
    "-W",
    "ignore:gradquorum was installed without its native engine:RuntimeWarning",
]
"""A Python command that turns warnings into errors, except for the warning that the native engine is missing."""


def available_engines():
    """Return the names of the available engines, with the reference engine first."""
    return sorted(gradquorum.core.engine.available_engines(), key="native".__eq__)


def only_local(reason):
    """Return a marker that runs a test only on the local target. `reason` documents why."""
    assert reason
    return pytest.mark.parametrize("target", ["local"], indirect=True)


slow_beyond_local = pytest.mark.parametrize(
    "target",
    ["local", *(pytest.param(name, marks=pytest.mark.slow) for name in TARGETS[1:] if name != "ray")],
    indirect=True,
)
"""Marks a test that makes thousands of calls. It is slow on a server, and does not run on Ray."""


@contextlib.contextmanager
def flushed_subnormals():
    """Flush subnormal numbers to zero in this thread, as `torch.set_flush_denormal(True)` does."""
    places = {"x86_64": (7, 0x8040), "aarch64": (0, 1 << 24)}  # The 32-bit word of glibc's fenv_t, and its flags.
    if sys.platform != "linux" or platform.machine() not in places or platform.libc_ver()[0] != "glibc":
        pytest.skip("cannot set flush-to-zero on this platform")
    if "native" not in available_engines():
        pytest.skip("only the native module can suspend flush-to-zero")
    word, flags = places[platform.machine()]
    libm, modes = ctypes.CDLL("libm.so.6"), (ctypes.c_uint32 * 8)()
    libm.fegetenv(modes)
    before = type(modes)(*modes)
    modes[word] |= flags
    libm.fesetenv(modes)
    try:
        assert np.ldexp(1.0, -1022) / 2 == 0
        yield
    finally:
        libm.fesetenv(before)


def again(value):
    """Return a value after a round trip through pickle."""
    return pickle.loads(pickle.dumps(value))


def times(number, target):
    """Return how often a test should repeat: less often on Ray, where each call goes to an actor."""
    return max(number // 20, 10) if target == "ray" else number


class Call:
    """A call that starts at once in its own thread."""

    def __init__(self, function, *args, **kwargs):
        self._outcome = None
        self._thread = threading.Thread(target=self._run, args=(function, args, kwargs), daemon=True)
        self._thread.start()

    def _run(self, function, args, kwargs):
        try:
            self._outcome = (function(*args, **kwargs), None)
        except BaseException as error:  # `result` raises it again in the caller's thread.
            self._outcome = (None, error)

    @property
    def running(self):
        return self._thread.is_alive()

    @property
    def waiting(self):
        """Whether the call is blocked, judging by whether its innermost Python function is named `wait`."""
        frame = sys._current_frames().get(self._thread.ident)
        return frame is not None and frame.f_code.co_name == "wait"

    def join(self):
        self._thread.join(TIMEOUT)
        assert not self._thread.is_alive(), "the call is still blocked"

    def result(self):
        """Return what the call returned, or raise what it raised."""
        self.join()
        value, error = self._outcome
        if error is not None:
            raise error
        return value

    def error(self):
        """Return what the call raised, or None."""
        self.join()
        return self._outcome[1]


def wait_for_servers():
    """Wait until no server holds a delivered round. A server holds one briefly, in case the client returns it."""
    wait_until(
        lambda: all(server._service.budget.retractable_since == float("inf") for server in servers.values()),
        "earlier takes' end",
    )


def wait_until(condition, what="the condition"):
    """Wait until `condition()` is true, and fail after `TIMEOUT` seconds."""
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, f"{what} did not come true in {TIMEOUT} s"
        time.sleep(1e-4)  # Sleeping leaves the CPU to the code that we wait for.


def round_of(acc):
    """Return an accumulator's private `AccumulatorState`. A test that calls this must be marked `no_ray`."""
    client = acc._client
    if isinstance(client, LocalClient):
        return client._state
    return servers[client.address]._service.registry._accumulators[client.shared_name].state


def is_on_ray(acc):
    """Return whether the accumulator's state lives in a Ray actor."""
    return type(acc._client).__name__ == "ActorClient"


def look_into(actor, look):
    """Run the lambda `look` on the object inside a Ray actor, and return its result."""
    import ray

    return ray.get(actor.__ray_call__.remote(look))


def num_waiting(acc):
    """Return the number of takes that wait in the accumulator's private queue."""
    if is_on_ray(acc):
        return look_into(acc._client._session.coordinator, lambda self: len(self.recovery.core.state._queue))
    return len(round_of(acc)._queue)


def num_blocked(acc):
    """Return the number of applies that are blocked until memory is free."""
    if is_on_ray(acc):
        return look_into(acc._client._session.coordinator, lambda self: len(self.recovery.core.state.budget._line))
    return len(round_of(acc).budget._line)


def wait_for_waiters(acc, count):
    wait_until(lambda: num_waiting(acc) >= count, f"{count} waiting take(s)")


def blocks_until(acc, blocking, trigger):
    """Run `blocking()` here; once it waits, run `trigger()` in a thread. Return the results of both.

    Fails if `blocking` did not wait for the trigger.
    """
    triggered = threading.Event()

    def when_waiting():
        wait_for_waiters(acc, 1)
        triggered.set()
        return trigger()

    call = Call(when_waiting)
    try:
        result = blocking()
    finally:
        seen = triggered.is_set()
        triggering = call.result()
    assert seen, "the call did not wait for its trigger"
    return result, triggering


def _is_in_finalizer(frame):
    """Return whether the frame runs under a `__del__` method, where Python would swallow an interrupt."""
    return any(outer.f_code.co_name == "__del__" for outer, _ in traceback.walk_stack(frame))


def are_signals_held():
    """Return whether `HeldSignals` defers the handlers, so that none can run at this line."""
    return "HeldSignals" in getattr(signal.getsignal(signal.SIGINT), "__qualname__", "")


def cut_off(call, entry, events=("call",)):
    """Run `call`, and raise KeyboardInterrupt as it enters its `entry`-th function. Return whether that happened.

    If `events` includes "c_return", each return from a C function also counts as a point of interruption.
    """
    left, came = [entry], []
    handler = signal.getsignal(signal.SIGINT)

    def interrupt(frame, event, _):
        # From Python 3.14 on, our calls to Ray defer signals, so Ctrl-C cannot arrive during them.
        is_held = sys.version_info >= (3, 14) and signal.getsignal(signal.SIGINT) is not handler
        if event in events and not is_held:
            left[0] -= 1
            if left[0] < 0 and not _is_in_finalizer(frame):
                sys.setprofile(None)
                came.append(True)
                raise KeyboardInterrupt

    gc.disable()  # A finalizer from an earlier test might run here, and Python would swallow the interrupt.
    sys.setprofile(interrupt)
    try:
        call()
    except KeyboardInterrupt:
        assert came, "the KeyboardInterrupt came from elsewhere"
    finally:
        sys.setprofile(None)
        gc.enable()
    return bool(came)


def column(*values, dtype=np.float32):
    """Return the values as an array of shape `[n, 1]`."""
    return np.array(values, dtype).reshape(-1, 1)


def apply(acc, indices, values, **options):
    """Apply an array, or a list with one element per row. `local_step` defaults to the current step."""
    options.setdefault("local_step", None)
    if isinstance(values, list):
        values = column(*values, dtype=acc.dtype)
    return acc.apply_grad(np.asarray(indices, np.int64), values, **options)


def accept(acc, indices, values, **options):
    receipt = apply(acc, indices, values, **options)
    assert receipt.status is gq.ApplyStatus.ACCEPTED
    return receipt


def accept_many(acc, number, indices, values):
    """Apply the same gradient `number` times, and assert that each is accepted. On Ray, the calls are pipelined."""
    if not is_on_ray(acc):
        for _ in range(number):
            accept(acc, indices, values)
        return
    from gradquorum.ray import Pipeline

    with Pipeline(acc, 64) as pipeline:
        rows = column(*values, dtype=acc.dtype)
        futures = [pipeline.submit_apply(indices, rows, local_step=None) for _ in range(number)]
    assert {future.result(0).status for future in futures} == {gq.ApplyStatus.ACCEPTED}


def assert_rows(grad, indices, values):
    """Assert that a `SparseGradient` with one element per row has exactly these ids and values."""
    np.testing.assert_array_equal(grad.indices, np.array(indices, np.int64))
    assert grad.indices.dtype == np.int64
    np.testing.assert_array_equal(np.asarray(grad.values, np.float64).reshape(-1), np.array(values, np.float64))


def bits(array):
    """Return the array's bytes as unsigned integers, so that -0, NaN and 0 differ."""
    array = np.ascontiguousarray(array)
    if array.dtype.kind == "c":
        array = array.view(np.float32 if array.dtype == np.complex64 else np.float64)
    return array.view(f"u{array.dtype.itemsize}")


def assert_same_bits(actual, expected):
    assert np.asarray(actual).dtype == np.asarray(expected).dtype
    assert np.asarray(actual).shape == np.asarray(expected).shape
    np.testing.assert_array_equal(bits(actual), bits(expected))


def state(acc):
    """Return the state that a failed call must leave unchanged."""
    return acc.num_accumulated(), acc.global_step, acc.published_step, acc.num_undelivered, acc.num_workers


@contextlib.contextmanager
def unchanged(acc):
    """Check that the block changes neither counts nor steps."""
    before = state(acc)
    yield
    assert state(acc) == before


def drain(acc):
    """Take all remaining rounds, the undelivered ones first, and return the results."""
    results = []
    while acc.num_undelivered or acc.num_accumulated():
        results.append(acc.take_grad(1, timeout=0))
    return results


def reducer_class(engine, kind="sparse"):
    """Return the private class whose `merge` this engine's takes call. Mark a test that uses it `no_ray`."""
    spec = ReducerSpec(np.dtype(np.float32), np.dtype(np.float32), "MEAN")
    return type(getattr(get_engine(engine), f"{kind}_reducer")(spec))


@contextlib.contextmanager
def _failing_joins(error, left):
    """Inject the error into takes on Ray. The shards merge in other processes, so the client's last step fails."""
    take = sys.modules.get("gradquorum.targets.ray.client.take")
    if take is None:
        yield
        return

    def failing(own):
        def fail(*args):
            if left[0]:
                left[0] -= 1
                raise error("injected")
            return own(*args)

        return fail

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(take, "join_results", failing(take.join_results))
        patch.setattr(take, "owned", failing(take.owned))
        yield


@contextlib.contextmanager
def failing_merges(engine, error=MemoryError, times=1, kind="sparse"):
    """Let the next `times` merges raise `error`, and check at the end that they did."""
    owner = reducer_class(engine, kind)
    merge, left = owner.merge, [times]

    def failing(self, *args, **kwargs):
        if left[0]:
            left[0] -= 1
            raise error("injected")
        return merge(self, *args, **kwargs)

    owner.merge = failing
    try:
        with _failing_joins(error, left):
            yield
    finally:
        owner.merge = merge
    assert not left[0], "fewer merges ran than were meant to fail"


class GatedMerges:
    """A context manager in which each merge sets `begun`, and then waits for `gate`. Mark its tests `no_ray`."""

    def __init__(self, engine, kind="sparse"):
        self._owner = reducer_class(engine, kind)
        self._merge = self._original = self._owner.merge  # A test may replace `_merge`.
        self.begun = threading.Event()
        self.gate = threading.Event()

    def __enter__(self):
        def gated(reducer, *args, **kwargs):
            self.begun.set()
            assert self.gate.wait(TIMEOUT), "nobody opened the gate"
            return self._merge(reducer, *args, **kwargs)

        self._owner.merge = gated
        return self

    def __exit__(self, *exception):
        self.gate.set()
        self._owner.merge = self._original
