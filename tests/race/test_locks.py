"""Ctrl-C at any moment leaves no lock held, on any version of Python (core/system/locks.py)."""

import ast
import concurrent.futures
import contextlib
import dis
import pathlib
import re
import signal
import threading
import types

import pytest

import gradquorum as gq
from gradquorum.core.system.locks import Condition, new_lock, new_rlock, try_acquire
from gradquorum.core.system.threads import Daemon, KeyLocks
from tests.race.test_interrupt import interrupted_takes as interrupted
from tests.support import TIMEOUT, Call, accept

pytestmark = [
    pytest.mark.skipif(not hasattr(signal, "setitimer"), reason="needs setitimer"),
    pytest.mark.timeout(method="thread"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]


def interrupt(call, times=600):
    assert interrupted(times, 1, call, longest=1e-4)[1] >= times


def is_free(lock):
    return Call(lock.acquire, False).result()


@pytest.mark.parametrize("new", [new_lock, new_rlock, Condition], ids=["lock", "reentrant", "condition"])
def test_ctrl_c_in_a_with_statement_leaves_the_lock_free(new):
    lock, leaks = new(), []

    def enter():
        try:
            with lock:
                pass
        except KeyboardInterrupt:
            with contextlib.suppress(RuntimeError):
                leaks.append(lock.release())
            raise

    interrupt(enter)
    assert not leaks
    assert is_free(lock)


def test_ctrl_c_during_try_acquire_leaves_the_lock_free():
    lock = new_lock()

    def enter():
        [acquired] = try_acquire(lock)
        if acquired:
            lock.release()

    interrupt(enter)
    assert is_free(lock)


def test_future_still_completes_after_ctrl_c_during_polling(make):
    acc = make.sparse("float64", (2, 1))
    future = acc.submit_take(1)

    def poll():
        future.done()
        with contextlib.suppress(concurrent.futures.TimeoutError):
            future.result(0)

    interrupt(poll)
    accept(acc, [0], [1.0])
    assert Call(future.result, TIMEOUT).result().num_gradients == 1


def test_timeouts_still_work_after_ctrl_c_during_submit_and_cancel(make):
    acc = make.sparse("float64", (2, 1))
    interrupt(lambda: acc.submit_take(1, timeout=0.05).cancel(), 100)
    error = Call(lambda: acc.submit_take(1, timeout=0.001).exception(TIMEOUT)).result()
    assert isinstance(error, gq.DeadlineExceededError)


def test_ctrl_c_while_using_a_handle_does_not_block_other_threads(make):
    kept = [make.sparse("float64", (2, 1), shared_name="busy") for _ in range(8)]

    def work():
        with make.sparse("float64", (2, 1), shared_name="busy") as acc, acc.worker("w") as worker:
            worker.begin()
            acc.apply_grad([0], [[1.0]], local_step=None)
            return acc.take_grad(1, timeout=TIMEOUT).num_gradients

    assert interrupted(300, 2, work, longest=1e-3)[1] >= 300
    assert Call(work).result() >= 1
    assert not kept[0].closed


def test_sync_replicas_can_run_again_after_ctrl_c():
    acc = gq.SparseConditionalAccumulator("float64", (2, 1), expected_workers=1, max_per_worker=1)
    with gq.SyncReplicas(acc, 1, num_workers=1, update=lambda gradient, step: None) as sync:
        interrupt(lambda: sync.run(0))
        assert Call(sync.run, 0).result() == 0


def test_ctrl_c_during_thread_registration_releases_the_threading_lock(monkeypatch):
    def leak(thread):  # CPython 3.14 leaks this lock in a few of every thousand interrupted thread starts.
        threading._active_limbo_lock.acquire()
        raise KeyboardInterrupt

    with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setattr(threading.Thread, "start", leak)
        Daemon(int, "test").start()
    with pytest.raises(RuntimeError, match="un-acquired"):
        threading._active_limbo_lock.release()


def test_key_lock_is_exclusive_while_only_the_with_block_references_it():
    locks = KeyLocks()
    with locks["a"]:
        assert not Call(lambda: locks["a"].acquire(False)).result()


# Loops

PACKAGE = pathlib.Path(gq.__file__).parent
NEVER_IN_THE_MAIN_THREAD = ("service/budget.py", "service/buffers.py")
LOCK = re.compile(r"(\b|_)lock\b|_changed|_condition|_connecting")


def locked_blocks(tree):
    for node in ast.walk(tree):
        if isinstance(node, ast.With) and any(LOCK.search(ast.unparse(item)) for item in node.items):
            yield node


def may_jump_back_conditionally(node):
    if isinstance(node, (ast.ListComp, ast.SetComp, ast.DictComp)):
        return any(generator.ifs for generator in node.generators)
    if isinstance(node, ast.While) and not isinstance(node.test, ast.Constant):
        return True
    return isinstance(node, (ast.For, ast.While)) and isinstance(node.body[-1], ast.If)


def unprotected_jumps(code):
    """Yield the lines where this Python's bytecode jumps backward from unprotected code into a protected block."""
    bytecode = dis.Bytecode(code)
    protected = {offset for entry in bytecode.exception_entries for offset in range(entry.start, entry.end)}
    for jump in bytecode:
        if jump.opname == "JUMP_BACKWARD" and jump.offset not in protected and jump.argval in protected:
            yield jump.positions.lineno
    for inner in code.co_consts:
        if isinstance(inner, types.CodeType) and not inner.co_name.startswith("<"):
            yield from unprotected_jumps(inner)


@pytest.mark.slow
def test_no_loop_under_a_lock_jumps_back_from_outside_its_with_block():
    found, num_blocks = [], 0
    for path in PACKAGE.rglob("*.py"):
        source = path.read_text()
        if str(path).endswith(NEVER_IN_THE_MAIN_THREAD) or not LOCK.search(source):
            continue
        tree = ast.parse(source)
        blocks = list(locked_blocks(tree))
        jumps = set(unprotected_jumps(compile(tree, path, "exec"))) if blocks else set()
        for block in blocks:
            lines = {node.lineno for node in ast.walk(block) if may_jump_back_conditionally(node)}
            lines |= jumps.intersection(range(block.lineno + 1, block.end_lineno + 1))
            found += [f"{path.relative_to(PACKAGE)}:{line}" for line in sorted(lines)]
        num_blocks += len(blocks)
    assert num_blocks > 50
    assert not found, "core/system/locks.py says how to write these loops"
