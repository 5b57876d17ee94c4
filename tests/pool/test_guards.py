"""A write that the chief would miss raises, and so does the hash of a string. Caches keep working."""

import sys

import pytest

import gradquorum as gq
from tests.pool import test_mirror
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


METER = "class Meter:\n total = 0.0\n def update(self, x): self.total += x + 1\n"
LOST_WRITES = {  # Each defines `run(batch)`. The key is the name in the error.
    "count": "count = 0\ndef run(batch):\n global count; count += 1",
    "losses": "losses = []\ndef run(batch): losses.append(batch)",
    "meter.total": METER + "meter = Meter()\ndef run(batch): meter.update(batch)",
    "Meter.total": METER + "run = Meter().update",
    "Stats.calls": "class Stats: calls = 0\ndef run(batch): Stats.calls += 1",
    "history['loss']": "history = {'loss': []}\ndef run(batch): history['loss'].append(batch)",
    "counts": "import collections\ncounts = collections.Counter()\ndef run(batch): counts[batch % 3] += 1",
    "histogram": "import numpy as np\nhistogram = np.zeros(10**5)\ndef run(batch): histogram[batch] += 1",
    "calls": "def make(calls):\n def run(batch):\n  nonlocal calls; calls += 1\n return run\nrun = make(0)",
    "spikes": "spikes = []\ndef run(batch):\n if batch == 19: spikes.append(batch)",
    "mean": "mean = None\ndef run(batch):\n global mean; mean = batch if mean is None else (mean + batch) / 2",
}


@pytest.mark.parametrize("name", LOST_WRITES)
def test_write_that_adds_up_raises_and_names_the_variable(pool, load, name):
    with pytest.raises(
        gq.InvalidArgumentError, match=r"return gradient, extra.*step\.outputs.*generators.*timers"
    ) as raised:
        outputs_of(pool, load(LOST_WRITES[name]).run)
    assert str(raised.value).split()[2].endswith(f"{name},")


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


def test_cache_costs_each_worker_two_more_batches_and_the_bodys_changes_none(pool, script, tmp_path):
    main = script(
        "cache, scale = {}, [0]\ndef run(batch):\n print(file=open(log, 'a'), flush=True)\n cache[batch] = scale[0]"
    )
    main.log = tmp_path / "log"
    run = main.run
    for _ in pool.workers.apply(lambda batch: ({}, run(batch)), range(40), timeout=TIMEOUT):
        pool.group.discard()
        main.scale[0] += 1
    assert 40 < len(main.log.read_text()) <= 40 + 2 * 2 + 10  # A slow batch may also run twice.


@pytest.mark.skipif(not sys.flags.hash_randomization, reason="PYTHONHASHSEED=0 makes all processes agree")
@pytest.mark.parametrize(
    "call", ["hash('word')", "hash((1, b'word'))", "[*map(hash, ['word'])][0]", "hash(Key('word'))"]
)
def test_hash_of_a_string_raises(pool, load, call):
    with pytest.raises(gq.InvalidArgumentError, match=r"hash\(.*word.*string_ids.*PYTHONHASHSEED.*key of a cache"):
        outputs_of(pool, load(f"{KEY}def run(batch): return {call} % 100").run)
