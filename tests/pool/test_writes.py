"""A function that writes runs in the chief, so its writes are those of one process. Hashing a string raises."""

import contextlib
import io
import os
import sys
import types

import numpy as np
import pytest

import gradquorum as gq
from tests.pool import test_mirror, test_program, writers
from tests.support import TIMEOUT

pytestmark = pytest.mark.usefixtures("by_value")
files, script, pool = test_mirror.files, test_mirror.script, test_mirror.pool


@pytest.fixture(params=["script", "module"])
def load(request, files, script):
    return script if request.param == "script" else lambda text: files.load("program", text)


def outputs_of(pool, function, count=24):
    outputs = []
    for step in pool.workers.apply(lambda batch: ({}, function(batch)), range(count), timeout=TIMEOUT):
        pool.group.discard()
        outputs += step.outputs
    return outputs


def chiefs_steps(pool, function, count=24):
    """Return the numbers of the steps, of two batches each, that ran in this process."""
    processes = outputs_of(pool, lambda batch: (function(batch), os.getpid())[1], count)
    return [number for number, process in enumerate(processes[::2]) if process == os.getpid()]


METER = "class Meter:\n total = 0.0\n def update(self, x): self.total += x + 1\n"
WRITES = {  # Each defines `run(batch)`. The key is the written variable.
    "count": "count = 0\ndef run(batch):\n global count; count += 1",
    "losses": "losses = []\ndef run(batch): losses.append(batch)",
    "meter.total": METER + "meter = Meter()\ndef run(batch): meter.update(batch)",
    "Stats.calls": "class Stats: calls = 0\ndef run(batch): Stats.calls += 1",
    "history['loss']": "history = {'loss': []}\ndef run(batch): history['loss'].append(batch)",
    "counts": "import collections\ncounts = collections.Counter()\ndef run(batch): counts[batch % 3] += 1",
    "histogram": "import numpy as np\nhistogram = np.zeros(10**5)\ndef run(batch): histogram[batch] += 1",
    "spikes": "spikes = []\ndef run(batch):\n if batch == 19: spikes.append(batch)",
    "mean": "mean = None\ndef run(batch):\n global mean; mean = batch if mean is None else (mean + batch) / 2",
}


@pytest.mark.parametrize("name", WRITES)
def test_write_arrives_as_in_one_process_and_the_stats_name_the_variable(pool, load, name):
    program, plain = load(WRITES[name]), {}
    exec(WRITES[name] + "\nfor batch in range(24): run(batch)", plain)
    outputs_of(pool, program.run)
    np.testing.assert_equal(eval(name, vars(program)), eval(name, plain))
    assert pool.workers.stats().reason.endswith(name)


def test_write_to_a_closure_or_to_a_methods_object_arrives(pool, script):
    def count(batch):
        nonlocal calls
        calls += 1

    calls, meter = 0, script(METER).Meter()
    outputs_of(pool, count)
    outputs_of(pool, meter.update)
    assert (calls, meter.total) == (24, 300)


@pytest.mark.parametrize(
    ("batches", "steps"), [([], []), ([0, 1], [0]), ([11], [5]), ([3, 19], [1, 9, 10, 11]), (range(24), range(12))]
)
def test_loop_tries_the_workers_once_more_and_each_loop_starts_anew(pool, batches, steps):
    written = []
    for _ in range(2):
        assert chiefs_steps(pool, lambda batch: batch in batches and written.append(batch)) == list(steps)
    assert written == list(batches) * 2


@pytest.mark.parametrize("kind", ["file", "StringIO"])
def test_text_is_written_and_read_as_in_one_process(pool, tmp_path, kind):
    with open(tmp_path / "log", "w+") if kind == "file" else io.StringIO() as file:
        outputs_of(pool, lambda batch: print(batch, file=file))
        file.seek(0)
        assert outputs_of(pool, lambda batch: int(file.readline())) == list(range(24))


def test_use_of_an_unpicklable_value_arrives_although_the_function_swallows_errors(pool):
    def run(batch):
        with contextlib.suppress(Exception):
            next(numbers)

    numbers = (number for number in range(99))
    outputs_of(pool, run)
    assert next(numbers) == 24


@pytest.fixture
def open_pool(server, request):
    def open_pool(num_workers=2, **options):
        group = server.group(test_program.MEMBERS, **test_program.OPTIONS)
        request.addfinalizer(group.close)
        workers = gq.WorkerPool(group, num_workers, batches_per_step=2, **options)
        request.addfinalizer(workers.close)
        return types.SimpleNamespace(workers=workers, group=group)

    return open_pool


def test_log_names_the_variable_once_and_its_advice_brings_back_the_workers(open_pool, caplog):
    pool, losses, cache = open_pool(), [], {}
    assert chiefs_steps(pool, lambda batch: cache.setdefault("table", 1)) == [0]
    assert not caplog.messages
    for _ in range(2):
        outputs_of(pool, lambda batch: losses.append(batch))
    [message] = caplog.messages
    assert "gradient_of writes to losses" in message and "`return gradient, extra`" in message
    assert "steps computed in this process: 25, because gradient_of writes to losses" in str(pool.workers.stats())

    losses += outputs_of(pool, lambda batch: batch)
    assert (losses, pool.workers.stats().num_steps_in_chief) == (list(range(24)) * 3, 25)


def test_loops_of_one_step_are_logged_too(open_pool, caplog):
    pool, losses = open_pool(), []
    for _ in range(3):
        outputs_of(pool, lambda batch: losses.append(batch), 2)
    assert len(caplog.messages) == 1


def test_scratch_writes_stay_on_the_workers(open_pool, caplog):
    pool, activations = open_pool(scratch_writes=True), {}
    assert chiefs_steps(pool, lambda batch: activations.update(last=batch)) == []
    assert not activations and not caplog.messages
    with pytest.raises(gq.InvalidArgumentError, match="scratch_writes"):
        open_pool(scratch_writes="yes")


def test_discarded_step_neither_counts_nor_advances_the_groups_step(open_pool):
    def gradient_of(batch):
        if batch == 3:
            written.append(batch)
        return {"emb": ([0], [[batch]])}

    pool, written, sums = open_pool(), [], []
    for step in pool.workers.apply(gradient_of, range(6), timeout=TIMEOUT):
        sums.append((step.number, pool.group.global_step, pool.group.take(2)["emb"].values.item()))
    assert sums == [(0, 0, 1), (1, 1, 5), (2, 2, 9)]


def test_error_in_the_chief_names_the_batch_and_keeps_the_earlier_writes(pool):
    seen = []
    with pytest.raises(ZeroDivisionError, match=r"own process, for batch 7 \(step \d+, slot 1\)") as raised:
        outputs_of(pool, lambda batch: seen.append(1 // (batch - 7)))
    assert (len(seen), raised.value.__context__, pool.group.num_accumulated()) == (7, None, 0)


def test_batch_of_a_class_from_the_script_keeps_the_classes_methods_in_the_chief(pool, script):
    main = script("class Batch:\n def read(self): return 1")
    seen, method = [], main.Batch.read
    for _ in pool.workers.apply(lambda batch: ({}, seen.append(batch.read())), [main.Batch()] * 6, timeout=TIMEOUT):
        pool.group.discard()
    assert (seen, main.Batch.read) == ([1] * 6, method)


@pytest.mark.parametrize("num_workers", [0, 2])
def test_random_writes_give_the_gradients_and_values_of_one_process(open_pool, num_workers):
    pool = open_pool(num_workers)
    for seed in writers.SEEDS:
        print(source := writers.source(seed, writers.PLACES, writers.VALUES))
        ours, plain = writers.run(source), writers.run(source)
        use = ours.use
        steps = pool.workers.apply(lambda batch: {"emb": ([0], [[use(None, batch)]])}, writers.BATCHES, timeout=TIMEOUT)  # noqa: B023
        for number, _ in enumerate(steps):
            expected = sum(plain.use(None, batch) for batch in writers.BATCHES[2 * number : 2 * number + 2])
            assert pool.group.take(2)["emb"].values.item() == expected
            ours.body(None, number), plain.body(None, number)
        assert ours.read(None) == plain.read(None)


KEY = "class Key:\n def __init__(self, name): self.name = name\n def __hash__(self): return hash(self.name)\n"
HARMLESS = {
    "dict": "cache = {}\ndef run(batch): return cache.setdefault(batch % 5, [batch % 5])[0]",
    "dict with its length": (
        "cache = {'length': 0, 'table': None}\ndef run(batch):\n"
        " if cache['length'] <= batch: cache.update(length=batch + 1, table=list(range(batch + 1)))\n"
        " return cache['table'][batch] % 5"
    ),
    "dict of keyword arguments": (
        "options = {'size': 5, 'x': 0}\ndef f(size, x): return x % size\n"
        "def run(batch):\n options['x'] = batch; return f(**options)"
    ),
    "lazy": "table = None\ndef run(batch):\n global table; table = table or list(range(5)); return table[batch % 5]",
    "growing": "table = []\ndef run(batch):\n table.extend(range(len(table), batch + 1)); return table[batch] % 5",
    "functools": "import functools\n@functools.cache\ndef f(x): return x % 5\ndef run(batch): return f(batch)",
    "least recently used": (
        "import collections\ncache = collections.OrderedDict()\ndef run(batch):\n"
        " for key in range(batch, batch + 4):\n  cache[key] = [key]; cache.move_to_end(key)\n"
        "  if len(cache) > 2: cache.popitem(last=False)\n return batch % 5"
    ),
    "scratch": "import numpy as np\na = np.zeros(3)\ndef run(batch):\n a[:] = np.random.rand(); return batch % 5",
    "used up": "queue = {}\ndef run(batch):\n queue['x'] = batch; return queue.pop('x') % 5",
    "generator": "import random\ng = random.Random(0)\ndef run(batch):\n g.random(); return batch % 5",
    "logger": "import logging\nlog = logging.getLogger('x')\ndef run(batch):\n log.debug('x'); return batch % 5",
    "hash of numbers": "def run(batch): return hash(batch) % 5",
    "hashable key beside a hash of numbers": KEY
    + "def run(batch): return {Key(Key('a')): hash(batch) % 5}.popitem()[1]",
    "hashable key": (
        "import dataclasses\n@dataclasses.dataclass(frozen=True)\nclass Key: word: str\n"
        "def run(batch): return {Key('a'): batch % 5}[Key('a')]"
    ),
}


@pytest.mark.parametrize("name", HARMLESS)
def test_cache_is_no_fault(pool, load, name):
    assert outputs_of(pool, load(HARMLESS[name]).run) == [batch % 5 for batch in range(24)]


@pytest.mark.parametrize("name", ["functools", "used up", "generator", "logger", "hashable key"])
def test_function_that_leaves_nothing_behind_stays_on_the_workers(pool, load, name):
    assert chiefs_steps(pool, load(HARMLESS[name]).run) == []


@pytest.mark.skipif(not sys.flags.hash_randomization, reason="PYTHONHASHSEED=0 makes all processes agree")
@pytest.mark.parametrize(
    "call", ["hash('word')", "hash((1, b'word'))", "[*map(hash, ['word'])][0]", "hash(Key('word'))"]
)
def test_hash_of_a_string_raises(pool, load, call):
    with pytest.raises(gq.InvalidArgumentError, match=r"hash\(.*word.*string_ids.*PYTHONHASHSEED.*key of a cache"):
        outputs_of(pool, load(f"{KEY}def run(batch): return {call} % 100").run)
