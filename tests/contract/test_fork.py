"""A local accumulator used in a forked child raises (docs/guarantees.md, "Construction")."""

import os
import subprocess
import sys

import pytest

pytestmark = pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")

SCRIPT = """
import os, sys
import gradquorum as gq
acc = gq.SparseConditionalAccumulator("float32", (5, 1), engine=sys.argv[1], shared_name="s")
acc.apply_grad([0], [[1.0]])
group = gq.SparseConditionalAccumulator("float32", expected_workers=1, max_per_worker=1)
worker = gq.SyncReplicas(group, 1, num_workers=1, update=print).worker(0)
future = acc.submit_take(2)
begun = gq.SparseConditionalAccumulator("float32", engine=sys.argv[1])
begun.apply_grad([0], [[1.0]])
rounds = begun.rounds(1, timeout=0)
next(rounds)
child = os.fork()
if child == 0:
    status = 0
    calls = [lambda: acc.apply_grad([0], [[1.0]]), lambda: acc.take_grad(1, timeout=0), acc.num_accumulated,
             lambda: acc.set_global_step(3), lambda: acc.submit_take(1), acc.publish, acc.discard,
             lambda: acc.wait_published(1, timeout=0), lambda: list(worker),
             lambda: list(acc.rounds(1, timeout=0)), lambda: next(rounds)]
    for number, call in enumerate(calls):
        try:
            call()
            status = 10 + number
        except gq.ClosedError as error:
            if "forked child" not in str(error) or "target=gradquorum.Server()" not in str(error):
                status = 30
    mine = gq.SparseConditionalAccumulator("float64", (5, 1), engine=sys.argv[1], shared_name="s")
    late = mine.submit_take(1)
    mine.apply_grad([0], [[2.0]])
    if late.result(10).values[0, 0] != 2.0:
        status = 50
    os._exit(status)
status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
acc.apply_grad([0], [[3.0]])
print(status, future.result(10).values[0, 0], acc.global_step)
"""


ENDS_WHILE_LOCKED = """
import asyncio, os, signal, threading
import gradquorum as gq

acc = gq.SparseConditionalAccumulator("float32")
future = acc.submit_take(2)
held, over = threading.Event(), threading.Event()

def hold():
    with acc._client._state._lock:
        held.set()
        over.wait()

async def fork_beside_a_take():
    take = asyncio.ensure_future(acc.take_grad_async(2))
    await asyncio.sleep(0)
    holder = threading.Thread(target=hold)
    holder.start()
    held.wait()
    child = os.fork()
    if child == 0:
        signal.alarm(20)
        ended = future.cancel()
        take.get_coro().close()
        os._exit(1 if ended else 0)
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    over.set()
    holder.join()
    take.cancel()
    print(status, future.cancel())

asyncio.run(fork_beside_a_take())
"""


ENDS_INSIDE = """
import contextlib, os, sys
import gradquorum as gq

def make(target):
    return gq.SparseConditionalAccumulator("float32", (5, 1), "s", target=target)

with contextlib.ExitStack() as stack:
    target = stack.enter_context(gq.Server()) if sys.argv[1] != "local" else None
    acc = stack.enter_context(make(target.address if sys.argv[1] == "process" else target))
    stack.enter_context(acc.worker("w"))
    child = os.fork()
    if child == 0:
        sys.exit(7)
    print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), acc.closed, acc.num_workers)
"""


@pytest.mark.parametrize(
    "house", ["local", *(pytest.param(one, marks=pytest.mark.linux) for one in ("hosted", "process"))]
)
@pytest.mark.slow
def test_forked_child_exiting_inside_with_blocks_keeps_its_status_and_closes_nothing(house):
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", ENDS_INSIDE, house]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.stdout.split() == ["7", "False", "1"], done.stderr


@pytest.mark.slow
def test_forked_child_can_drop_inherited_takes_while_the_lock_is_held():
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", ENDS_WHILE_LOCKED]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.stdout.split() == ["0", "True"], done.stderr


def test_local_accumulator_in_a_forked_child_raises_and_the_parent_continues(engine):
    # The script forks on purpose while the library's threads run, which causes a DeprecationWarning.
    command = [sys.executable, "-W", "ignore::DeprecationWarning", "-c", SCRIPT, engine]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.stdout.split() == ["0", "2.0", "1"], done.stderr
