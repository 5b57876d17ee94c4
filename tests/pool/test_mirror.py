"""Each step sees what the loop's body has changed in anything that the function reaches."""

import collections
import dataclasses
import functools
import os
import pickle
import random
import signal
import tempfile
import types
import weakref

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.engine import available_engines, get_engine
from gradquorum.pool.mirror import anatomy
from gradquorum.pool.mirror.chief import ChiefMirror
from gradquorum.pool.pickling import PLAIN
from tests.pool import test_program
from tests.support import TIMEOUT

pytestmark = pytest.mark.usefixtures("by_value")
files, script = test_program.files, test_program.script


@pytest.fixture(scope="module")
def pool(server):
    group = server.group(test_program.MEMBERS, **test_program.OPTIONS)
    with group, gq.WorkerPool(group, 2, batches_per_step=2, seed=0) as pool:
        yield types.SimpleNamespace(workers=pool, group=group)


def steps(pool, function, count=4):
    """Yield, for each step, what the function returned in the two batches."""
    for step in pool.workers.apply(lambda _: ({}, function()), range(2 * count), timeout=TIMEOUT):
        pool.group.discard()
        yield step.outputs


def check_follows(pool, read, change, count=4):
    seen, before = [], pool.workers.stats().num_steps_in_chief
    for number, outputs in enumerate(steps(pool, read, count)):
        assert outputs == [read()] * 2
        seen.append(outputs[0])
        change(number + 2)
    assert len(set(map(repr, seen))) == count
    assert pool.workers.stats().num_steps_in_chief == before


@pytest.fixture
def sent(pool, monkeypatch):
    """The size of each request to a worker."""
    sizes, backend = [], pool.workers._chief._dispatcher.backend
    send = backend.send
    monkeypatch.setattr(backend, "send", lambda *both: sizes.append(len(pickle.dumps(both))) or send(*both))
    return sizes


PROGRAMS = {  # Each defines `read()`, and `change(value)`.
    "global": "x = 1\ndef read(): return x\ndef change(v):\n global x; x = v",
    "later global": "def read():\n try: return x\n except NameError: return 0\ndef change(v):\n global x; x = v",
    "closure": (
        "def make(x):\n def change(v):\n  nonlocal x; x = v\n return (lambda: x), change\nread, change = make(1)"
    ),
    "default": "box = [1]\ndef read(box=box): return box[0]\ndef change(v): box[0] = v",
    "function attribute": "def read(): return getattr(read, 'x', 1)\ndef change(v): read.x = v",
    "class attribute": "class C: x = 1\ndef read(): return C().x\ndef change(v): C.x = v",
    "property": (
        "class C:\n x = [1]\n @property\n def y(self): return self.x[0]\n"
        "c = C()\ndef read(): return c.y\ndef change(v): c.x[0] = v"
    ),
    "computed name": (
        "class C: pass\nc = C(); c.w1 = [1]\ndef read(i=1): return getattr(c, f'w{i}')[0]\ndef change(v): c.w1[0] = v"
    ),
    "name with a default": (
        "class C: pass\nc = C(); c.w = [1]\nname = 'w'\n"
        "def read(): return getattr(c, name, None)[0]\ndef change(v): c.w[0] = v"
    ),
    "read by a library": (
        "import operator\nclass C: pass\nc = C(); c.w = [1]\nget = operator.attrgetter('w')\n"
        "def read(): return get(c)[0]\ndef change(v): c.w[0] = v"
    ),
    "slots": "class C: __slots__ = ('x',)\nc = C(); c.x = 1\ndef read(): return c.x\ndef change(v): c.x = v",
    "frozen slots": (
        "import dataclasses\n@dataclasses.dataclass(slots=True, frozen=True)\nclass C: x: list\n"
        "c = C([1])\ndef read(): return c.x[0]\ndef change(v): c.x[0] = v"
    ),
    "many tiny arrays": (
        "import numpy as np\na = [np.ones(3) for _ in range(999)]\n"
        "def read(): return a[-1][1]\ndef change(v): a[-1][1] = v"
    ),
    "getstate": (
        "class C:\n def __getstate__(self): return {'x': self.x}\n"
        "c = C(); c.x = 1\ndef read(): return c.x\ndef change(v): c.x = c.other = v"
    ),
    "encoding getstate": (
        "class C:\n def __getstate__(self): return [-self.x]\n def __setstate__(self, s): self.x = -s[0]\n"
        "c = C(); c.x = 1\ndef read(): return c.x\ndef change(v): c.x = v"
    ),
    "array": "import numpy as np\na = np.ones(10**5)\ndef read(): return a[777]\ndef change(v): a[777] = v",
    "read-only view": (
        "import numpy as np\na = np.ones(3); b = np.broadcast_to(a, (2, 3))\n"
        "def read(): return b[1, 1]\ndef change(v): a[1] = v"
    ),
    "long dict": "d = {i: [1] for i in range(999)}\ndef read(): return d[7][0]\ndef change(v): d[7][0] = v",
    "set": "s = {1}\ndef read(): return max(s)\ndef change(v): s.add(v)",
    "bytearray": "b = bytearray(1)\ndef read(): return b[0]\ndef change(v): b[0] = v",
    "dict subclass": (
        "class D(dict):\n def __getattr__(self, k):\n  if k in self: return self[k]\n  raise AttributeError(k)\n"
        "d = D(x=1)\ndef read(): return d.x\ndef change(v): d['x'] = v"
    ),
    "new object, then a write to it": (
        "box = [[1]]\ndef read(): return box[0][0]\ndef change(v):\n if v == 2: box[0] = [0]\n box[0][0] = v"
    ),
    "swap": ("a, b = [1], [0]\ndef read(): return a[0], b[0]\ndef change(v):\n global a, b; a, b = b, a; a[0] = v"),
    "dropped and restored": (
        "a = kept = [1]\ndef read(): return a[0]\ndef change(v):\n global a; kept[0] = v; a = [v] if v == 2 else kept"
    ),
    "new closure": (
        "y = 0\ndef make(v): return lambda: (v, y)\nf = make(1)\ndef read(): return f()\n"
        "def change(v):\n global f, y; y = v\n if v < 4: f = make(v)"
    ),
    "new code": (
        "y = 0\ndef first(): return 1\ndef second(): return y\nf = first\ndef read(): return f()\n"
        "def change(v):\n global f, y; f, y = second, v"
    ),
    "decorated": (
        "import contextlib\nx = 1\n@contextlib.contextmanager\ndef get(): yield x\n"
        "def read():\n with get() as y: return y\ndef change(v):\n global x; x = v"
    ),
    "constructed in the batch": (
        "x = 1\nclass C:\n def __init__(self): self.y = x\ndef read(): return C().y\ndef change(v):\n global x; x = v"
    ),
}


@pytest.mark.parametrize("place", ["script", "module"])
@pytest.mark.parametrize("name", PROGRAMS)
def test_step_sees_what_the_body_changed(pool, files, script, name, place):
    program = script(PROGRAMS[name]) if place == "script" else files.load("program", PROGRAMS[name])
    check_follows(pool, program.read, program.change)


def test_object_that_a_module_and_the_job_both_hold_changes_in_both(pool, files):
    config = files.load("config", "options = {'x': 1}\ndef read(): return options['x']")
    options = config.options
    check_follows(pool, lambda: (options["x"], config.read()), lambda value: options.update(x=value))


def test_module_imported_inside_the_function_follows(pool, files):
    config = files.load("config", "x = 1")
    losses = files.load("losses", "def read():\n from .config import x\n return x")
    check_follows(pool, losses.read, lambda value: setattr(config, "x", value))


def test_replacement_worker_gets_all_earlier_changes(pool):
    state = types.SimpleNamespace(once=[0], always=0)
    for number, outputs in enumerate(steps(pool, lambda: (state.once[0], state.always, os.getpid()), 5)):
        assert [output[:2] for output in outputs] == [(state.once[0], state.always)] * 2
        state.once[0], state.always = 7, number
        if number == 2:
            for process in {output[2] for output in outputs}:
                os.kill(process, signal.SIGKILL)


class Trainer:
    def __init__(self):
        self.temperature = 1
        self.features = np.ones(1 << 20)
        self.options = {"scale": 1, "weights": np.ones(1 << 20)}
        self.vocabulary = {str(number): number for number in range(100_000)}

    def loss(self):
        return self.temperature, self.options["scale"], self.features[0], self.vocabulary["7"]


def test_changed_scalar_does_not_resend_the_large_values_beside_it(pool, sent):
    trainer = Trainer()

    def change(value):
        if value == 4:  # Both workers have the job by now.
            sent.clear()
        trainer.temperature = trainer.options["scale"] = value

    check_follows(pool, trainer.loss, change, 8)
    assert sum(size > 2000 for size in sent) <= 1


def test_changed_slot_does_not_resend_the_array_beside_it(pool, sent):
    @dataclasses.dataclass(slots=True)
    class Options:
        scale: int
        weights: np.ndarray

    options = Options(1, np.ones(1 << 20))
    check_follows(pool, lambda: options.scale * options.weights[0], lambda value: setattr(options, "scale", value), 8)
    assert sum(size > 100_000 for size in sent) <= 2


def test_alternating_functions_need_only_two_new_jobs(pool, script):
    main = script("a, b = 1, 2\ndef first(): return a\ndef second(): return b\nf = first\ndef read(): return f()")
    jobs = set()
    for outputs in steps(pool, main.read, 9):
        assert outputs == [main.read()] * 2
        main.f = main.second if main.f is main.first else main.first
        jobs.add(pool.workers._chief._dispatcher._job)
    assert len(jobs) == 3


def test_many_tiny_arrays_are_not_read_one_by_one(pool, monkeypatch):
    histories, calls = [np.ones(3) for _ in range(5000)], []
    checksum = anatomy.checksum
    monkeypatch.setattr(anatomy, "checksum", lambda content: calls.append(1) or checksum(content))
    list(steps(pool, lambda: len(histories)))
    assert len(calls) < 500


class Delegating:
    def __init__(self, inner):
        self.inner = inner

    def __getattr__(self, name):
        return getattr(self.inner, name)


class Unloadable:
    def __reduce__(self):
        return int, ("not a number",)


def test_objects_that_cannot_be_copied_are_harmless_until_a_worker_uses_them(pool, tmp_path):
    state = types.SimpleNamespace(value=1, others={})
    with tempfile.NamedTemporaryFile(dir=tmp_path) as file:

        def change(value):
            state.others.update(file=file, write=file.write, proxy=Delegating([value]))
            state.value = value

        check_follows(pool, lambda: state.value, change)
        state.value = 1
        check_follows(pool, lambda: (state.value, state.others["proxy"].count(state.value)), change)
        assert os.path.exists(file.name)


def test_assigned_value_that_fails_to_unpickle_is_harmless_until_a_worker_uses_it(pool):
    state = types.SimpleNamespace(value=1)
    check_follows(pool, lambda: state.value, lambda value: vars(state).update(value=value, broken=Unloadable()))


def test_constant_is_read_once_per_step(pool, monkeypatch):
    trainer, sizes = Trainer(), []
    trainer.features = trainer.options["weights"]
    checksum = anatomy.checksum
    monkeypatch.setattr(anatomy, "checksum", lambda content: sizes.append(content.nbytes) or checksum(content))
    for number, _ in enumerate(steps(pool, trainer.loss)):
        assert number == 0 or sizes == [trainer.features.nbytes]
        sizes.clear()


@pytest.mark.parametrize("engine", available_engines())
def test_hash_of_references_shows_each_change_of_a_container(engine):
    first, second, cell = object(), object(), types.CellType(1)
    containers = [[first], [second], {"a": 1}, {1}, collections.deque([1, 2]), collections.OrderedDict(a=1, b=1), cell]
    changes = [
        lambda: containers[1].insert(0, containers[0].pop()),
        containers[1].reverse,
        lambda: containers[2].update(b=containers[2].pop("a")),
        lambda: containers[2].update(b=2),
        lambda: containers[3].add(2),
        containers[4].rotate,
        lambda: containers[5].move_to_end("a"),
        lambda: setattr(cell, "cell_contents", 2),
    ]
    hash_references = get_engine(engine).hash_references
    for change in changes:
        before = hash_references(containers)
        assert hash_references(containers) == before
        change()
        assert hash_references(containers) != before


def test_large_graph_of_objects_follows_with_few_nodes(pool):
    tree = [[types.SimpleNamespace(weight=1) for _ in range(100)] for _ in range(100)]
    assert len(ChiefMirror(lambda: tree, "tree", anatomy.Anatomy(PLAIN)).graph._nodes) < 3000
    check_follows(pool, lambda: tree[-1][-1].weight, lambda value: setattr(tree[-1][-1], "weight", value))


def test_replaced_array_is_freed_in_the_chief(pool):
    trainer = Trainer()
    old = weakref.ref(trainer.features)
    for number, _ in enumerate(steps(pool, trainer.loss)):
        assert (old() is None) == (number > 0)
        trainer.features = np.ones(1)


def test_shared_table_is_neither_read_nor_sent(pool, monkeypatch):
    table = gq.shared_table((4, 1), "float32")
    monkeypatch.setattr(anatomy, "checksum", None)
    check_follows(pool, lambda: float(table[1, 0]), table.fill)


def test_trainer_may_open_a_log_file_during_the_loop(pool, tmp_path):
    trainer = Trainer()
    with open(tmp_path / "log", "w") as log:
        for _ in range(2):
            check_follows(pool, trainer.loss, lambda value: vars(trainer).update(temperature=value, log=log))
            trainer.temperature = 1


def test_function_that_writes_to_a_log_file_that_the_body_opens_runs_in_the_chief(pool, tmp_path):
    state = types.SimpleNamespace(log=None)
    with open(tmp_path / "log", "w") as log:
        for _ in steps(pool, lambda: state.log and state.log.write("x")):
            state.log = log
    assert (tmp_path / "log").read_text() == "x" * 6
    assert "cannot be pickled" in pool.workers.stats().reason


def test_assigned_attribute_that_only_a_library_reads_follows(pool):
    trainer = Trainer()
    trainer.data = [1]
    read = functools.partial(collections.UserList.__getitem__, trainer, 0)
    check_follows(pool, read, lambda value: setattr(trainer, "data", [value]))


GENERATORS = {
    "NumPy": "import numpy as np\ng = np.random.default_rng(0)\ndef draw(): return g.random()",
    "legacy": "import numpy as np\ng = np.random.RandomState(0)\ndef draw(): return g.standard_normal()",
    "Python": "import random\ng = random.Random(0)\ndef draw(): return g.random()",
    "method": "import numpy as np\nf = np.random.default_rng(0).random\ndef draw(): return f()",
    "spawning": "import numpy as np\ng = np.random.default_rng(0)\ndef draw(): return g.spawn(1)[0].random()",
    "in a long list": "import random\ngs = [0] * 999 + [random.Random(0)]\ndef draw(): return gs[-1].random()",
    "in slots": (
        "import random\nclass C: __slots__ = ('g',)\nc = C(); c.g = random.Random(0)\ndef draw(): return c.g.random()"
    ),
}


@pytest.mark.parametrize("place", ["script", "module"])
@pytest.mark.parametrize("name", GENERATORS)
def test_own_generator_draws_anew_in_each_batch_whichever_worker_runs_it(pool, files, script, name, place):
    program = script(GENERATORS[name]) if place == "script" else files.load("program", GENERATORS[name])
    runs = []
    for _ in range(2):
        pool.workers.step = 0
        runs.append([draw for outputs in steps(pool, program.draw, 10) for draw in outputs])
    assert len(set(runs[0])) == 20 and runs[0] == runs[1]


def test_own_generator_draws_the_same_without_workers_and_keeps_its_state(pool):
    generator = np.random.default_rng(0)
    pool.workers.step = 0
    expected = list(steps(pool, generator.random))
    group = gq.AccumulatorGroup(test_program.MEMBERS, **test_program.OPTIONS)
    with gq.WorkerPool(group, 0, batches_per_step=2, seed=0) as inline:
        assert list(steps(types.SimpleNamespace(workers=inline, group=group), generator.random)) == expected
    assert generator.random() == np.random.default_rng(0).random()


def test_resumed_run_draws_like_an_unbroken_one_although_the_body_draws_too(pool):
    def run(generator, first, count):
        pool.workers.step = first
        return [(outputs, generator.random()) for outputs in steps(pool, generator.random, count)]

    generator = random.Random(0)
    assert run(random.Random(0), 0, 4) == run(generator, 0, 2) + run(generator, 2, 2)
    assert run(random.Random(1), 0, 1)[0][0] != run(random.Random(0), 0, 1)[0][0]


def test_copies_of_one_generator_do_not_repeat_each_other(pool, files):
    data = files.load("data", GENERATORS["NumPy"])
    generator = data.g
    [(first, _)] = steps(pool, lambda: (generator.random(), data.draw()), 1)
    assert first[0] != first[1]
