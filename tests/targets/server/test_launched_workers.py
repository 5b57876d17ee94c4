"""Workers that a launcher or a pool starts: finding the server and the tables, and errors that reach the task."""

import asyncio
import contextlib
import multiprocessing
import operator
import pickle
import subprocess
import sys
import threading
from multiprocessing.reduction import ForkingPickler
from types import SimpleNamespace

import pytest

import gradquorum as gq
from gradquorum.core.accumulator import control
from gradquorum.core.rounds.hosting import _MAX_TABLE_ADDRESSES
from gradquorum.core.rounds.state import AccumulatorState
from gradquorum.pool.pickling import Packer
from gradquorum.tables.settings import check_tables
from gradquorum.tables.view import TableView
from gradquorum.targets.local_store import LocalStore
from gradquorum.targets.server.client.session import Session
from tests.interpreters import run_python
from tests.manual import block
from tests.support import STRICT_PYTHON, TIMEOUT, round_of, wait_until
from tests.targets.server import launched
from tests.targets.server.running import exit_code, hear, kill, start_connected

MEMBERS = {"emb": gq.SparseSpec("float32", (4, 1))}
SGD = gq.optim.SGD(1.0)


@pytest.fixture
def group(server, name):
    with gq.AccumulatorGroup(MEMBERS, name, target=server.address) as group:
        yield group


@pytest.fixture
def other_chief(server, name, group):
    """Return a process whose `Parameters` for the group hold 3, and a pipe that ends it."""
    process, connection = start_connected(launched.chief, server.address, name, 3.0)
    assert hear(connection) == "ready"
    yield process, connection
    process.kill()


@pytest.fixture
def pool():
    with multiprocessing.get_context("forkserver").Pool(1) as pool:
        yield pool


# Finding the server


def test_manual_snippet_waits_for_the_server_the_name_and_the_tables(tmp_path, run_thread):
    names = {"gq": gq, "address": tmp_path / "server"}
    attaching = run_thread(exec, block("server-attach"), names)
    with gq.Server(names["address"]) as server, gq.Parameters(server.group(MEMBERS, "model"), SGD, init=[[3.0]] * 4):
        attaching.result()
        assert launched.look_up(names["params"]) == 3.0


def test_timeout_says_that_the_server_is_missing(tmp_path):
    with pytest.raises(gq.DeadlineExceededError, match=r"attach: the server is still missing after 0\.05 s"):
        gq.attach("model", tmp_path / "server", timeout=0.05)


def test_files_of_a_killed_server_do_not_end_the_wait(tmp_path):
    address = tmp_path / "server"
    program = "import os, sys, gradquorum as gq; server = gq.Server(sys.argv[1]); os._exit(0)"
    subprocess.run([sys.executable, "-c", program, address], check=True, timeout=TIMEOUT)
    assert address.is_socket()
    with pytest.raises(gq.DeadlineExceededError, match="the server is still missing"):
        gq.attach("model", address, timeout=0.2)


@pytest.mark.parametrize(("key", "words"), [(b"another key, as long", "key is wrong"), (b"", "requires a key")])
def test_wrong_key_ends_the_wait_at_once(tmp_path, key, words):
    program = "import sys, gradquorum as gq; gq.attach('model', sys.argv[1], timeout=float('inf'))"
    with gq.Server(tmp_path / "server") as server:
        (tmp_path / "server.key").write_bytes(key)
        command = [sys.executable, "-c", program, server.address]
        done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT)
    assert words in done.stderr.splitlines()[-1]


def test_connect_waits_for_a_server_that_has_a_key(tmp_path, run_thread, monkeypatch):
    address, key, has_failed = tmp_path / "server", b"a key that is long enough", threading.Event()

    def handshake(client, token, handshake=Session._handshake):
        try:
            return handshake(client, token)
        finally:
            has_failed.set()

    monkeypatch.setattr(Session, "_handshake", handshake)
    monkeypatch.setattr("gradquorum.targets.factory._default", None)
    connecting = run_thread(gq.connect, address, key, timeout=TIMEOUT)
    assert has_failed.wait(TIMEOUT)
    program = "import sys, gradquorum as gq\nwith gq.Server(sys.argv[1], authkey=sys.argv[2].encode()): input()"
    with subprocess.Popen([sys.executable, "-c", program, address, key], stdin=subprocess.PIPE) as core:
        connecting.result()
        with gq.SparseConditionalAccumulator("float32") as acc:
            assert acc._client.address == str(address)
        core.communicate(b"\n", TIMEOUT)


def test_connect_gives_up_at_its_timeout_or_on_a_wrong_key(tmp_path):
    address = tmp_path / "server"
    with pytest.raises(gq.DeadlineExceededError, match="connect: the server is still missing"):
        gq.connect(address, timeout=0.05)
    program = "import sys, gradquorum as gq; gq.connect(sys.argv[1], b'another key, as long', timeout=float('inf'))"
    with gq.Server(address, authkey=b"a key that is long enough"):
        done = run_python("-c", program, address, timeout=TIMEOUT, status=1)
    assert "key is wrong" in done.stderr.splitlines()[-1]


# Finding the tables


def test_worker_that_attaches_before_the_chief_is_replaced_reaches_the_new_chief(tmp_path, run_thread, monkeypatch):
    has_looked = threading.Event()
    monkeypatch.setattr("gradquorum.api.waiting.time", SimpleNamespace(sleep=lambda seconds: has_looked.set()))
    with gq.Server(tmp_path / "server") as server, server.group(MEMBERS, "model") as old:
        gq.Parameters(old, SGD).close()  # The tables of a dead chief are gone in the same way.
        early = gq.attach("model", server.address)
        attaching = run_thread(gq.Parameters.attach, early, timeout=TIMEOUT)
        assert has_looked.wait(TIMEOUT)
        exec(block("backups-end-old-round"), {"gq": gq, "contextlib": contextlib, "address": server.address})
        has_looked.clear()
        assert has_looked.wait(TIMEOUT)
        with server.group(MEMBERS, "model") as group, gq.Parameters(group, SGD, init=[[3.0]] * 4):
            assert launched.look_up(attaching.result()) == 3.0
            assert early.worker(0).apply({"emb": ([0], [[1.0]])})
            assert group.take(1, timeout=0).workers == (0,)


def test_tables_are_not_found_before_they_are_initialized(group, monkeypatch):
    def start(store, *arguments, start=LocalStore.start):
        with pytest.raises(gq.UnavailableError, match="no live chief"):
            gq.Parameters.attach(group)
        return start(store, *arguments)

    monkeypatch.setattr(LocalStore, "start", start)
    with gq.Parameters(group, SGD, init=[[3.0]] * 4):
        assert launched.look_up(gq.Parameters.attach(group)) == 3.0


def test_constructor_raises_while_another_process_has_parameters(group, other_chief):
    kept = []  # The tracebacks keep the rejected objects alive.
    for _ in range(_MAX_TABLE_ADDRESSES + 1):
        with pytest.raises(gq.InvalidArgumentError, match=rf"process {other_chief[0].pid} .*\.attach\(") as caught:
            gq.Parameters(group, SGD, init=[[5.0]] * 4)
        kept.append(caught)
    assert launched.look_up(gq.Parameters.attach(group)) == 3.0


def test_later_of_two_simultaneous_constructors_raises(group, other_chief, monkeypatch):
    monkeypatch.setattr(control.TableAddresses, "run", lambda *arguments: [])  # The chief comes after the first check.
    with pytest.raises(gq.InvalidArgumentError, match=r"Parameters\.attach") as _kept:
        gq.Parameters(group, SGD, init=[[5.0]] * 4)
    monkeypatch.undo()
    assert (
        TableView.at_address(round_of(group).hosting.table_addresses[-1], check_tables(MEMBERS), group._spec.options)
        is None
    )


def test_chief_may_replace_its_own_open_parameters(group):
    with gq.Parameters(group, SGD, init=[[3.0]] * 4), gq.Parameters(group, SGD, init=[[5.0]] * 4):
        with pytest.warns(UserWarning, match="this group has 2 open Parameters"):
            reader = gq.Parameters.attach(group)
        assert launched.look_up(reader) == 5.0


def test_rejected_constructor_changes_nothing(group, other_chief, tmp_path):
    with gq.Parameters(gq.AccumulatorGroup(MEMBERS), SGD) as saved:
        saved.save(tmp_path)
    group.apply({"emb": ([0], [[1.0]])})
    with pytest.raises(gq.InvalidArgumentError, match="has them open"):
        gq.Parameters(group, SGD, checkpoint=tmp_path)
    assert (group.num_accumulated(), launched.look_up(gq.Parameters.attach(group))) == (1, 3.0)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("end", ["close", "death"])
def test_restarted_chief_creates_new_parameters(group, other_chief, end):
    process, connection = other_chief
    if end == "death":
        kill(process)
    else:
        connection.send("close")
        assert exit_code(process) == 0
    with pytest.raises(gq.UnavailableError, match=r"no live chief .* PID namespace"):
        gq.Parameters.attach(group)
    with gq.Parameters(group, SGD, init=[[5.0]] * 4):
        assert launched.look_up(gq.Parameters.attach(group)) == 5.0


def test_failed_constructor_leaves_no_tables_open(group, tmp_path):
    with gq.Parameters(gq.AccumulatorGroup({"other": MEMBERS["emb"]}), SGD) as saved:
        saved.save(tmp_path)
    with pytest.raises(gq.InvalidArgumentError, match="no such member") as _kept:  # This keeps the frames alive.
        gq.Parameters(group, SGD, checkpoint=tmp_path)
    (address,) = round_of(group).hosting.table_addresses
    assert TableView.at_address(address, check_tables(MEMBERS), group._spec.options) is None


def test_unpickling_names_both_causes_of_missing_tables(group, other_chief):
    pickled = Packer().add(gq.Parameters.attach(group), "params").finish()
    kill(other_chief[0])
    with pytest.raises(gq.UnavailableError, match=r"closed them or died.* another PID namespace"):
        pickle.loads(pickled)


# Pools


def test_closed_accumulator_raises_inside_the_task(server, pool):
    acc = gq.SparseConditionalAccumulator("float32", (4, 1), target=server.address)
    other, pickled = pickle.loads(pickle.dumps(acc)), pickle.dumps(acc)
    pool.apply_async(launched.apply_once, [acc]).get(TIMEOUT)
    sent = bytes(ForkingPickler.dumps(acc))
    other.close(for_all=True)
    with pytest.raises(gq.ClosedError):
        launched.apply_once(late := pickle.loads(sent))
    assert late.closed
    with pytest.raises(gq.ClosedError):
        pickle.loads(pickled)  # Programs retry on this error.


def test_pool_ends_if_the_chief_closes_while_tasks_are_queued(server, pool):
    acc = gq.SparseConditionalAccumulator("float32", (4, 1), target=server.address)
    gate, opener = multiprocessing.Pipe()
    blocked = pool.apply_async(launched.wait_for, [gate])
    tasks = pool.map_async(launched.apply_once, [acc] * 2, chunksize=1)
    assert hear(opener) == "waiting"
    acc.close(for_all=True)
    opener.send("go on")
    blocked.get(TIMEOUT)
    with pytest.raises(gq.ClosedError):
        tasks.get(TIMEOUT)


def test_closed_parameters_raise_inside_the_task(group, pool):
    with gq.Parameters(group, SGD, init=[[3.0]] * 4) as params:
        assert pool.apply_async(launched.look_up, [params]).get(TIMEOUT) == 3.0
        sent = bytes(ForkingPickler.dumps(params))
    del params
    late = pickle.loads(sent)
    for use in (launched.look_up, operator.attrgetter("step")):
        with pytest.raises(gq.UnavailableError, match="has closed them or died"):
            use(late)
    late.close()


class Scaled(gq.SparseConditionalAccumulator):
    def __reduce_ex__(self, protocol):
        return (*self.__reduce__(), {"scale": 7})


def test_subclass_keeps_its_own_pickling(server):
    with Scaled("float32", target=server.address) as acc, pickle.loads(ForkingPickler.dumps(acc)) as copy:
        assert copy.scale == 7


def test_handle_whose_server_is_gone_does_not_claim_to_be_closed():
    with gq.Server() as server:
        sent = bytes(ForkingPickler.dumps(server.accumulator("float32")))
    late = pickle.loads(sent.replace(server.address.encode(), server.address[:-1].encode() + b"_"))
    assert not late.closed
    with pytest.raises(gq.UnavailableError, match="no server"):
        launched.apply_once(late)


def test_task_returns_a_row_of_its_parents_table(pool):
    table = gq.shared_table((4, 2), "float32")
    table[:] = [[0, 1], [2, 3], [4, 5], [6, 7]]
    rows = pool.starmap_async(launched.row_of, [(table, index) for index in range(4)], chunksize=1).get(TIMEOUT)
    assert [row.tolist() for row in rows] == table.tolist()


# The end of a `with` block


def test_only_gradients_discarded_before_any_take_are_logged(server, name, caplog):
    with gq.SparseConditionalAccumulator("float32", shared_name=f"{name} trained", target=server.address) as acc:
        acc.apply_grad([0], [[1.0]])
        acc.take_grad(1)
        assert acc.apply_grad([0], [[1.0]], local_step=1)
    for shared_name in (None, name):
        with gq.SparseConditionalAccumulator("float32", shared_name=shared_name, target=server.address) as acc:
            assert acc.apply_grad([0], [[1.0]])
    wait_until(lambda: f"{name!r} was closed before any take" in caplog.text)
    assert caplog.text.count("was closed before any take") == 1


# Many workers and accumulators

MANY_CONNECTIONS = """
import resource, time
from concurrent.futures import ThreadPoolExecutor
import gradquorum as gq

resource.setrlimit(resource.RLIMIT_NOFILE, (128, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
with ThreadPoolExecutor(100) as threads, gq.Server() as server:
    acc = gq.SparseConditionalAccumulator("float32", target=server.address)
    print(resource.getrlimit(resource.RLIMIT_NOFILE)[0])
    takes = [threads.submit(acc.take_grad, 1) for _ in range(100)]  # Each holds both ends of a connection.
    state = server._service.registry.all()[0].state
    while len(state._queue) < 100 and not any(take.done() for take in takes):
        time.sleep(0.01)
    print(len(state._queue))
"""


def test_server_raises_the_limit_on_open_files_only_when_it_runs_short():
    done = subprocess.run([*STRICT_PYTHON, "-c", MANY_CONNECTIONS], capture_output=True, text=True, timeout=TIMEOUT)
    assert done.stdout.split() == ["128", "100"], done.stderr


def test_async_takes_reuse_their_connections(server, monkeypatch):
    opened, connect = [], Session._connect
    monkeypatch.setattr(Session, "_connect", lambda *arguments: opened.append(None) or connect(*arguments))
    with gq.SparseConditionalAccumulator("float32", target=server.address) as acc:
        for step in range(30):
            acc.apply_grad([0], [[1.0]], local_step=step)
            asyncio.run(acc.take_grad_async(1, timeout=TIMEOUT))
    assert len(opened) < 15


def test_memory_budget_does_not_visit_idle_accumulators(monkeypatch):
    with gq.Server(max_bytes=1 << 24) as server:
        idle = [gq.SparseConditionalAccumulator("float32", target=server.address) for _ in range(50)]
        acc = gq.SparseConditionalAccumulator("float32", target=server.address)
        acc.apply_grad([0], [[1.0]])
        visited, held_bytes = set(), AccumulatorState.held_bytes.fget
        monkeypatch.setattr(AccumulatorState, "held_bytes", property(lambda one: visited.add(one) or held_bytes(one)))
        acc.apply_grad([0], [[1.0]])
        assert len(visited) == 1
        idle[0].apply_grad([0], [[1.0]])
        acc.apply_grad([0], [[1.0]])
        assert len(visited) == 2


def test_call_through_the_socket_runs_no_python_for_idle_accumulators():
    def count_calls():
        events = []
        sys.setprofile(lambda _frame, event, _argument: events.append(event))
        try:
            acc.num_accumulated()
        finally:
            sys.setprofile(None)
        return len(events)

    with gq.Server() as server, gq.SparseConditionalAccumulator("float32", target=server.address) as acc:
        alone = count_calls()
        idle = [server.accumulator("float32") for _ in range(200)]
        assert count_calls() < alone + len(idle)
