"""`gq.WorkerPool` with processes: each batch counts once and in order, even if workers fail (docs/pool.md)."""

import contextlib
import importlib
import os
import queue
import random
import signal
import subprocess
import sys
import threading
import time
import traceback
import types

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.pool import schedule
from gradquorum.pool.calls import call_each
from gradquorum.pool.processes import ProcessBackend
from tests.pool.support import is_first_time, living
from tests.support import STRICT_PYTHON, TIMEOUT, wait_until

pytestmark = pytest.mark.usefixtures("by_value")
MEMBERS = {"emb": gq.SparseSpec("float32", (50, 2), "SUM")}
OPTIONS = {"order": "worker", "max_per_worker": 1}


@pytest.fixture(scope="module")
def shared(server):
    with server.group(MEMBERS, **OPTIONS) as group, gq.WorkerPool(group, 2, batches_per_step=3) as pool:
        yield pool, group


@pytest.fixture
def pool(shared):
    return shared[0]


@pytest.fixture
def group(shared):
    return shared[1]


def one_row(batch):
    return {"emb": ([batch], [[1.0, 1.0]])}


def rows_of(pool, group, gradient_of, batches, **options):
    """Return the ids of each step, after checking that each id was counted once."""
    steps = []
    for step in pool.apply(gradient_of, batches, **{"timeout": TIMEOUT, **options}):
        gradient = group.take(step.num_batches, timeout=0)
        assert (gradient.num_gradients, set(gradient["emb"].values.ravel())) == (step.num_batches, {1})
        steps.append(gradient["emb"].indices.tolist())
    return steps


@pytest.mark.parametrize("prefetch", [False, True])
def test_steps_get_batches_in_order_and_the_last_step_is_partial(pool, group, prefetch):
    pool.step = 10
    steps, seen = pool.apply(lambda batch: (one_row(batch), -batch), range(7), prefetch=prefetch), []
    assert len(steps) == 3
    for step in steps:
        seen.append((*step, group.take(step.num_batches)["emb"].indices.tolist()))
    assert seen == [(10, [0, -1, -2], 3, [0, 1, 2]), (11, [-3, -4, -5], 3, [3, 4, 5]), (12, [-6], 1, [6])]
    assert pool.step == 13


def test_iterator_has_no_len_and_empty_input_yields_no_steps(pool):
    steps = pool.apply(one_row, iter(()))
    assert not hasattr(steps, "__len__")
    assert list(steps) == list(pool.apply(one_row, [])) == []


@pytest.mark.parametrize(("prefetch", "following"), [(False, 3), (True, 6)])
def test_break_drops_only_what_was_prefetched(pool, group, prefetch, following):
    batches = iter(range(9))
    steps = pool.apply(one_row, batches, prefetch=prefetch)  # Keep a reference, as a progress bar does.
    for _ in steps:
        break
    assert rows_of(pool, group, one_row, batches)[0][0] == following
    with pytest.raises(gq.ClosedError, match="another loop"):
        next(steps)


def test_batch_is_copied_when_it_is_loaded(pool, group):
    def reusing():
        batch = np.zeros((), np.int64)
        for batch[()] in range(3):
            yield batch

    assert rows_of(pool, group, lambda batch: one_row(int(batch)), reusing()) == [[0, 1, 2]]


def test_rngs_are_seeded_as_documented_and_the_chiefs_rngs_are_unchanged(server):
    def draw(batch):
        return {}, (np.random.random(), random.random())

    before = random.getstate(), np.random.get_state()[1].tolist()
    for num_workers in (0, 1):
        with (
            server.group(MEMBERS, **OPTIONS) as group,
            gq.WorkerPool(group, num_workers, batches_per_step=2, seed=5) as pool,
        ):
            pool.step = 7
            _, for_numpy, for_random = np.random.SeedSequence([5, 7, 1]).generate_state(3).tolist()
            expected = np.random.RandomState(for_numpy).random(), random.Random(for_random).random()
            assert next(pool.apply(draw, range(2))).outputs[1] == expected
    assert (random.getstate(), np.random.get_state()[1].tolist()) == before


def test_captured_global_rng_is_not_copied(pool, group):
    draw = np.random.random
    assert len(set(next(pool.apply(lambda batch: ({}, draw()), range(3))).outputs)) == 3


def test_workers_share_one_hash_seed_and_have_one_thread(pool):
    step = next(pool.apply(lambda batch: ({}, ("id".__hash__(), os.environ["OMP_NUM_THREADS"])), range(3)))
    expected = subprocess.check_output([sys.executable, "-c", "print(hash('id'))"], env={"PYTHONHASHSEED": "0"})
    assert set(step.outputs) == {(int(expected), "1")}


def test_notebook_class_survives_a_round_trip_with_its_methods(pool):
    notebook = {"__name__": "__main__", "factor": 2}
    exec("class Box:\n    def size(self): return factor", notebook)
    box = next(pool.apply(lambda batch: ({}, batch), [notebook["Box"]()])).outputs[0]
    notebook["factor"] = 3
    assert (type(box), box.size()) == (notebook["Box"], 3)


def test_slow_batch_is_repeated_and_its_late_gradient_never_counts(pool, group, tmp_path):
    def stuck_once(batch):
        if batch == 10 and is_first_time(tmp_path, "stuck"):
            while not (tmp_path / "go").exists():
                time.sleep(0.005)
            return one_row(49)
        if batch == 15:
            (tmp_path / "go").touch()
            time.sleep(0.05)
        return one_row(batch)

    repeats = sum(one.repeats for one in pool.stats().values())
    assert rows_of(pool, group, stuck_once, range(21)) == np.arange(21).reshape(7, 3).tolist()
    assert sum(one.repeats for one in pool.stats().values()) > repeats


def test_error_is_ignored_if_a_repeat_already_finished_the_batch(pool, group, tmp_path):
    def fails_late(batch):
        if batch == 10 and is_first_time(tmp_path, "stuck"):
            while not (tmp_path / "go").exists():
                time.sleep(0.005)
            raise KeyError
        if batch == 15:
            (tmp_path / "go").touch()
            time.sleep(0.05)
        return one_row(batch)

    assert len(rows_of(pool, group, fails_late, range(21))) == 7


class Picky(Exception):
    def __init__(self, first, second):
        super().__init__(f"{first} and {second}")
        self.lock = threading.Lock()


@pytest.mark.parametrize(
    "error", [KeyError, SystemExit, lambda text: Picky(text, "more")], ids=["plain", "exit", "picky"]
)
def test_worker_exception_keeps_its_type_and_traceback_and_the_pool_stays_usable(pool, group, error):
    def deep_inside(batch):
        if batch == 4:
            raise error("bad")
        return one_row(batch)

    pool.step = 0
    with pytest.raises(type(error("")), match="bad") as caught:
        rows_of(pool, group, deep_inside, range(9))
    text = "".join(traceback.format_exception(caught.value))
    assert "in deep_inside" in text and "for batch 4 (step 1, slot 1): 4" in text
    assert (pool.step, group.num_accumulated()) == (1, 0)
    assert rows_of(pool, group, one_row, range(10, 13)) == [[10, 11, 12]]


def test_dead_worker_is_replaced_and_its_batch_is_rerun(pool, group, tmp_path, caplog):
    def dies_once(batch):
        if batch % 4 == 0 and is_first_time(tmp_path, batch):
            os.kill(os.getpid(), signal.SIGKILL)
        return one_row(batch)

    assert rows_of(pool, group, dies_once, range(12)) == np.arange(12).reshape(4, 3).tolist()
    assert "has died (signal 9, Killed), and is replaced" in caplog.text


def test_steps_that_are_never_iterated_log_a_warning(pool, group, caplog):
    pool.apply(one_row, range(3)).close()
    assert rows_of(pool, group, one_row, range(3)) == [[0, 1, 2]]
    assert "never iterated" not in caplog.text
    pool.apply(one_row, range(3))
    assert "its steps were never iterated" in caplog.text


def test_error_names_the_batch_that_killed_three_workers(pool, group):
    with pytest.raises(gq.UnavailableError, match=r"3 workers .* on batch 4 \(step \d+, slot 1\): 24; .* exit code 7"):
        rows_of(pool, group, lambda batch: os._exit(7) if batch == 24 else one_row(batch), range(20, 29))
    assert rows_of(pool, group, one_row, range(3)) == [[0, 1, 2]]


def test_timeout_names_the_batch_and_frees_the_workers(pool, group):
    with pytest.raises(gq.DeadlineExceededError, match=r"after 0.1 s while waiting for batch 0 "):
        rows_of(pool, group, lambda batch: time.sleep(1000), range(3), timeout=0.1)
    assert rows_of(pool, group, one_row, range(3)) == [[0, 1, 2]]


def test_ctrl_c_loses_only_its_step(pool, group, tmp_path):
    def interrupts(batch, chief=os.getpid()):  # noqa: B008
        if batch == 2 and is_first_time(tmp_path, "once"):
            os.kill(chief, signal.SIGINT)
        return time.sleep(1000) if batch == 2 else one_row(batch)

    with pytest.raises(KeyboardInterrupt):
        rows_of(pool, group, interrupts, range(3))
    assert rows_of(pool, group, one_row, range(5, 8)) == [[5, 6, 7]]


@pytest.mark.slow
def test_suspended_worker_does_not_block_steps_and_is_replaced(pool, group, monkeypatch, caplog):
    monkeypatch.setattr(schedule, "_HUNG_SECONDS", 0.05)

    def batches():
        while "hangs, and is replaced" not in caplog.text:
            yield np.zeros(1_000_000)  # This exceeds the worker's socket buffer.

    stopped = None
    for step in pool.apply(lambda batch: ({}, os.getpid()), batches(), timeout=TIMEOUT):
        group.take(step.num_batches)
        if stopped is None:
            os.kill(stopped := step.outputs[0], signal.SIGSTOP)
    assert not os.path.exists(f"/proc/{stopped}")


@pytest.mark.slow
def test_pool_survives_the_death_of_the_workers_parent_process(pool, group):
    step = next(pool.apply(lambda batch: ({}, (os.getppid(), os.getpid())), [0]))
    for process in step.outputs[0]:
        os.kill(process, signal.SIGKILL)
    assert len(rows_of(pool, group, one_row, range(30))) == 10


def test_loop_body_must_take_or_discard_the_gradients(pool, group):
    with pytest.raises(gq.InvalidArgumentError, match="consume the step's gradients"):
        list(pool.apply(one_row, range(6)))
    steps = pool.apply(one_row, range(6))
    first = next(steps)
    group.discard()
    assert (next(steps).number, group.take(3)["emb"].indices.tolist()) == (first.number + 1, [3, 4, 5])


def test_load_rewinds_the_step_number_and_drops_older_gradients(server, tmp_path):
    def late_once(batch):
        if batch == 8 and is_first_time(tmp_path, "late"):
            while not (tmp_path / "go").exists():
                time.sleep(0.005)
            return one_row(49)
        time.sleep(0.1 * (batch == 10))
        return one_row(batch)

    with server.group(MEMBERS, **OPTIONS) as group, gq.Parameters(group, gq.optim.SGD(1.0)) as params:
        with gq.WorkerPool(group, 2, batches_per_step=1) as pool:
            numbers = []
            for step in pool.apply(late_once, range(11), timeout=TIMEOUT):
                numbers.append(step.number)
                params.update(1)
                if len(numbers) == 8:
                    params.save(tmp_path / "saved")
                if len(numbers) == 10:
                    params.load(tmp_path / "saved")
                    (tmp_path / "go").touch()
        assert numbers == [*range(10), 8]
        assert np.flatnonzero(params.export("emb")[:, 0]).tolist() == [*range(8), 10]


def test_pool_without_workers_applies_weights_and_skips_nonfinite_gradients():
    group = gq.AccumulatorGroup({"w": gq.DenseSpec("float64", (1,), "MEAN_BY_WEIGHT")}, on_nonfinite="skip", **OPTIONS)
    with gq.WorkerPool(group, 0, batches_per_step=3) as pool:
        steps = pool.apply(lambda x: {"w": [x]}, [np.nan] * 4 + [2.0, 10.0], weight=lambda x: 3 if x == 10 else 1)
        assert [(step.num_batches, group.take(step.num_batches)["w"].tolist()) for step in steps] == [(2, [8])]


@pytest.mark.slow
def test_workers_get_the_servers_authkey():
    with gq.Server(authkey=b"secret") as server:
        group = server.group(MEMBERS, **OPTIONS)
        with gq.WorkerPool(group, 1) as pool:
            assert rows_of(pool, group, one_row, [3]) == [[3]]


@pytest.mark.parametrize(
    ("gradient_of", "batches", "options", "words"),
    [
        (one_row, [0, threading.Lock()], {}, "batch 1: cannot be pickled"),
        (lambda batch: ({}, threading.Lock()), [0], {}, "the output of gradient_of: cannot be pickled"),
        (lambda batch: 3.0, [0], {}, "must return a mapping"),
        (one_row, [50], {}, "emb: "),
        (None, [0], {}, "gradient_of: expected a function"),
        (one_row, 5, {}, "batches: expected an iterable"),
        (one_row, [0], {"weight": lambda batch: -1}, "weight of batch 0: expected a finite number"),
        (one_row, [0], {"timeout": -1}, "timeout"),
    ],
)
def test_invalid_apply_raises_and_leaves_no_gradient(pool, group, gradient_of, batches, options, words):
    group.discard()
    with pytest.raises(gq.InvalidArgumentError, match=words):
        rows_of(pool, group, gradient_of, batches, **options)
    assert group.num_accumulated() == 0


def test_function_that_cannot_be_pickled_runs_in_the_chief(server):
    gradients = queue.SimpleQueue()
    gradients.put(one_row(7))
    with server.group(MEMBERS, **OPTIONS) as group, gq.WorkerPool(group, 1) as pool:
        next(pool.apply(gradients.get, [False]))
        assert group.take(1, timeout=0)["emb"].indices.tolist() == [7]
        assert pool.stats().num_steps_in_chief == 1


def test_error_names_the_module_that_workers_cannot_import(pool, monkeypatch):
    monkeypatch.setitem(sys.modules, "only_here", module := types.ModuleType("only_here"))
    exec("def gradient_of(batch): return {}", vars(module))
    with pytest.raises(gq.InvalidArgumentError, match=r"cannot import your code: ModuleNotFoundError: .*only_here"):
        next(pool.apply(module.gradient_of, [0]))


def test_starting_a_pool_at_import_time_in_a_worker_raises(pool, monkeypatch, tmp_path):
    """The new pool's workers would import the module too, and recurse forever."""
    code = "def gradient_of(batch): return {}\n"
    start = f"with gq.Server() as s: gq.WorkerPool(s.group({{'a': gq.DenseSpec('float32')}}, **{OPTIONS}), 1).close()"
    (tmp_path / "trains_at_once.py").write_text(f"{code}import gradquorum as gq\n{start}")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "trains_at_once", module := types.ModuleType("trains_at_once"))
    exec(code, vars(module))
    with pytest.raises(gq.InvalidArgumentError, match=r"inside another pool's worker.*__name__"):
        next(pool.apply(module.gradient_of, [0]))


def test_user_modules_see_the_chiefs_argv_and_settings(pool, tmp_path, monkeypatch):
    (tmp_path / "its_config.py").write_text(
        "import sys\nrate, options, _parsed = 1, {'depth': 1}, sys.argv[1:]\n"
        "def gradient_of(batch): return {}, (rate, options['depth'], _parsed)"
    )
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "argv", ["train.py", "--fast"])
    config = importlib.import_module("its_config")
    for config.rate, config.options["depth"] in (2, 3), (4, 5):
        assert next(pool.apply(config.gradient_of, [0])).outputs == [(config.rate, config.rate + 1, ["--fast"])]


def test_second_loop_while_one_is_open_is_rejected(pool, group):
    for step in pool.apply(one_row, range(3)):
        with pytest.raises(gq.InvalidArgumentError, match="a pool runs one loop at a time"):
            pool.apply(one_row, range(3))
        assert group.take(step.num_batches).num_gradients == 3


@pytest.mark.parametrize(
    ("options", "arguments", "words"),
    [
        ({"order": "arrival"}, {}, "order='worker' and max_per_worker=1"),
        ({"staleness": gq.Window(1)}, {}, "without staleness"),
        ({"target": None}, {}, "got a local one"),
        ({}, {"num_workers": -1}, "num_workers: expected 0 or more"),
        ({}, {"batches_per_step": 0}, "batches_per_step: expected 1 or more"),
        ({}, {"worker_options": {"num_cpus": 1}}, "requires a Ray target"),
    ],
)
def test_invalid_pool_arguments_are_rejected(server, options, arguments, words):
    group = gq.AccumulatorGroup(MEMBERS, **{"target": server, **OPTIONS, **options})
    with group, pytest.raises(gq.InvalidArgumentError, match=words):
        gq.WorkerPool(group, **{"num_workers": 1, **arguments})


PROGRAM = """
import ctypes, os, sys, time, gradquorum as gq
def gradient_of(batch):
    if batch:
        print(os.getpgrp(), flush=True)
        ctypes.PyDLL(None).sleep(1000)  # with the GIL
    return {}
with gq.Server() as server:
    group = server.group({"w": gq.DenseSpec("float32", (1,))}, order="worker", max_per_worker=1)
    pool = gq.WorkerPool(group, 2, batches_per_step=1)
    for step in pool.apply(gradient_of, [0, 1]):
        group.take(1)
        if not os.fork():  # like a data loader's worker, it has copies of the chief's sockets
            sys.stdin.read()
            os._exit(0)
"""


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGINT], ids=["killed", "ctrl-c"])
def test_no_worker_outlives_the_chief_of_a_program_without_a_main_guard(number):
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    with subprocess.Popen([*STRICT_PYTHON, "-W", "ignore::DeprecationWarning", "-c", PROGRAM], **pipes) as chief:
        workers = int(chief.stdout.readline())
        assert len(living(workers)) == 3
        chief.send_signal(number)
        wait_until(lambda: not living(workers))


@pytest.mark.slow
def test_keyed_member_is_bitwise_identical_on_one_worker_and_on_three(server):
    def train(num_workers):
        group = server.group({"emb": gq.SparseSpec("float32", (None, 2), keyed=True)}, **OPTIONS)
        params = gq.Parameters(group, gq.optim.Adagrad(0.1), init=gq.init.Uniform(-1, 1), admit_after=2, evict_after=3)

        def gradient_of(batch):
            ids = np.random.default_rng(batch).integers(-300, 300, 50) * 0x0030_0000_0000_0001
            return {"emb": (ids, params.lookup({"emb": ids})["emb"] - 1)}

        with group, params, gq.WorkerPool(group, num_workers, batches_per_step=3) as pool:
            for step in pool.apply(gradient_of, range(30), timeout=TIMEOUT):
                params.update(step.num_batches, timeout=TIMEOUT)
            rows = params.export_rows("emb")
        assert rows.clock == 10 and 50 < len(rows.ids) < 400
        return [array.tobytes() for array in rows[:3]]

    assert train(1) == train(3)


def test_request_is_sent_later_if_the_socket_is_full(pool, group, monkeypatch):
    write, full = ProcessBackend._write, []

    def refuse(*_):
        full.append(True)
        raise BlockingIOError

    def write_to_full_socket(self, connection):
        with monkeypatch.context() as patch:
            if not full:
                patch.setattr(
                    connection, "socket", types.SimpleNamespace(sendmsg=refuse, fileno=connection.socket.fileno)
                )
            write(self, connection)

    monkeypatch.setattr(ProcessBackend, "_write", write_to_full_socket)
    assert rows_of(pool, group, one_row, range(3)) == [[0, 1, 2]]
    assert full


def test_request_to_a_dead_worker_reports_the_death_and_not_a_broken_pipe():
    with contextlib.closing(ProcessBackend()) as backend:
        backend._template.close()  # Now no process holds the other end of a new socket.
        with pytest.raises(ChildProcessError, match="worker 0 has died"):
            call_each(backend, [os.getpid])
