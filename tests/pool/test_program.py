"""Workers use the code and data of the chief's modules, even if the source files differ."""

import importlib
import importlib.util
import linecache
import os
import re
import signal
import sys
import textwrap
import traceback
import types
import uuid

import numpy as np
import pytest

import gradquorum as gq
from tests.support import TIMEOUT

pytestmark = pytest.mark.usefixtures("by_value")
MEMBERS = {"emb": gq.SparseSpec("float32", (5, 1), "SUM")}
OPTIONS = {"order": "worker", "max_per_worker": 1}


@pytest.fixture(scope="module", params=["processes", pytest.param("ray", marks=pytest.mark.ray)])
def results(request):
    """Yield a generator function that calls `function` in a worker once per step, with `kills` kills in between."""
    if request.param == "ray":
        request.getfixturevalue("ray_cluster")
        target = "ray"
    else:
        target = request.getfixturevalue("server")
    with gq.AccumulatorGroup(MEMBERS, target=target, **OPTIONS) as group, gq.WorkerPool(group, 1) as pool:

        def results(function, kills=0, in_chief=False):
            for step in pool.apply(lambda _: ({}, (os.getpid(), function())), range(kills + 1), timeout=TIMEOUT):
                group.discard()
                [(process, result)] = step.outputs
                assert (process == os.getpid()) == in_chief
                yield result
                if kills:
                    kills -= 1
                    os.kill(process, signal.SIGKILL)

        yield results


@pytest.fixture
def files(tmp_path, monkeypatch):
    """Create a new user package, and yield functions that write and import its modules."""
    folder = tmp_path / f"project_{uuid.uuid4().hex}"
    folder.mkdir()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "dont_write_bytecode", True)

    def write(name, text):
        (folder / f"{name}.py").write_text(textwrap.dedent(text))
        importlib.invalidate_caches()

    def load(name, text):
        write(name, text)
        return importlib.import_module(f"{folder.name}.{name}")

    write("__init__", "")
    yield types.SimpleNamespace(write=write, load=load, folder=folder)
    for name in [name for name in sys.modules if name.startswith(folder.name)]:
        del sys.modules[name]


@pytest.fixture
def script(monkeypatch):
    """Return a function that runs a notebook cell and returns the main module."""
    main = types.ModuleType("__main__")
    monkeypatch.setitem(sys.modules, "__main__", main)

    def run(text):
        text = textwrap.dedent(text)
        monkeypatch.setitem(linecache.cache, "cell.py", (len(text), None, text.splitlines(True), "cell.py"))
        exec(compile(text, "cell.py", "exec"), vars(main))
        return main

    return run


def test_workers_get_module_variables_of_any_size_and_type(results, files):
    config = files.load("config", "scale = 1")
    losses = files.load("losses", "from . import config\ndef read(): return config.scale")
    for config.scale in dict.fromkeys(range(129), 5), np.float64(5), [[[[[[5]]]]]], {"a", "b"}, 1.0, np.arange(10**5):
        [got] = results(losses.read)
        assert type(got) is type(config.scale)
        np.testing.assert_equal(got, config.scale)
    config.scale[[7, 70_000]] = 70_000, 7
    np.testing.assert_equal(list(results(losses.read)), [config.scale])
    config.scale = [5]
    config.scale.append(config.scale)
    [got] = results(losses.read)
    assert got[1] is got


def test_workers_see_assignments_patches_and_deletions_in_a_module(results, files):
    config = files.load(
        "config",
        """
        import os
        class Options:
            rate = 1
            def method(self): return 1
        options = alias = Options()
        _private, gone, drawn, registry = 1, 1, os.urandom(8), {}
        def configure(value):
            global _private
            _private = value
            registry["act"] = lambda: _private
        def patched(): return 1
        def read(default=options):
            values = Options.rate, options.depth, default.depth, options.method(), registry["act"](), patched()
            return values, drawn, alias is options, "gone" in globals()
        """,
    )
    config.Options.rate = config.options.depth = 5
    config.Options.method = config.patched = lambda *_: 5
    del config.gone
    for value in 5, 6:
        config.configure(value)
        assert list(results(config.read)) == [((5, 5, 5, 5, value, 5), config.drawn, True, False)]


@pytest.mark.parametrize("handler", ["ImportError", "BaseException"])
def test_module_imported_inside_the_function_has_the_chiefs_data(results, files, handler):
    files.load("config", "scale = 1").scale = 5
    text = f"def read():\n try: from .config import scale\n except {handler}: scale = 0\n return scale"
    assert list(results(files.load("losses", text).read)) == [5]


def test_only_changed_data_is_sent_and_only_once(results, files, tmp_path):
    data = files.load(
        "data",
        """
        import numpy as np, uuid
        class Table:
            arrival = None
            def __init__(self): self.rows = np.arange(1000)
            def __getstate__(self): return self.rows
            def __setstate__(self, rows): self.rows, self.arrival = rows, uuid.uuid4()
        equal, other = Table(), Table()
        def read(): return equal.arrival, other.arrival, str(mapped.base.filename), mapped.tolist()
        """,
    )
    np.save(tmp_path / "large.npy", np.arange(9))
    data.mapped = np.load(tmp_path / "large.npy", mmap_mode="r")[7:2:-2]
    data.other.rows = set(map(str, range(100)))
    [first] = results(data.read)
    assert first[0] is None and first[1] is not None
    assert first[2:] == (str(tmp_path / "large.npy"), [7, 5, 3])
    assert list(results(data.read)) == [first]


def test_settings_that_hold_a_lock_reach_the_workers(results, files):
    config = files.load(
        "config",
        """
        import threading
        class Settings:
            def __init__(self): self.lock, self.scale = threading.Lock(), 1
        settings = Settings()
        def read():
            with settings.lock: return settings.scale
        """,
    )
    config.settings.scale = 5
    assert list(results(config.read)) == [5]


def test_unpicklable_part_of_a_variable_matters_only_to_a_function_that_uses_it(results, files, tmp_path, caplog):
    text = "settings = {}\ndef read(): return settings['scale']\ndef write(): settings['log'].write('x')"
    config = files.load("config", text)
    with open(tmp_path / "log", "w") as log:
        config.settings.update(scale=5, log=log)
        assert list(results(config.read)) == [5]
        assert not caplog.messages
        for _ in range(2):
            list(results(config.write, in_chief=True))
    assert (tmp_path / "log").read_text() == "xx"
    assert re.search(r"in this process, .*config\.settings: cannot be pickled .* open file", caplog.text)


def test_replacement_worker_gets_the_imported_code_and_the_current_data(results, files):
    config = files.load("config", "scale = [0]")
    files.load("removed", "one = 1")
    text = "from . import config, removed\ndef read(): return config.scale[0] * removed.one"
    losses = files.load("losses", text)
    config.scale[0] = 1
    for result in results(losses.read, kills=1):
        assert result == config.scale[0]
        files.write("losses", f"{text} * 10")
        files.write("config", "scale = [")
        (files.folder / "removed.py").unlink(missing_ok=True)
        config.scale[0] = 2
    assert list(results(losses.read)) == [2]
    assert list(results(importlib.reload(losses).read)) == [20]


def test_module_imported_only_by_workers_ignores_later_edits(results, files):
    files.write("late", "scale = 1")
    for result in results(files.load("losses", "def read():\n from .late import scale\n return scale").read, kills=1):
        assert result == 1
        files.write("late", "scale = 10")


def test_workers_run_the_imported_code_although_its_file_was_edited(results, files):
    text = """
        import functools
        class Base:
            def get(self): return 1
        class Loss(Base):
            @property
            def value(self): return super().get() + 1
        @functools.cache
        def cached(): return 1
        def read(x=1): return Loss().value + cached() + x
        """
    losses = files.load("losses", text)
    files.write("losses", text.replace("1", "10").replace("read", "renamed"))
    assert list(results(losses.read)) == [4]
    broken = files.load("broken", text)
    files.write("broken", "def read(")
    with pytest.raises(gq.InvalidArgumentError, match=r"module \w+\.broken: .* edited"):
        list(results(broken.read))


def test_decorators_work_in_a_script(results, script):
    main = script(
        """
        import contextlib, dataclasses, enum, functools
        @functools.lru_cache(8)
        def factorial(n): return n * factorial(n - 1) if n else 1
        @functools.singledispatch
        def size(thing): return 0
        @size.register
        def _(thing: list): return 1 + sum(map(size, thing))
        @contextlib.contextmanager
        def mode(): yield Mode.FAST
        class Mode(enum.Enum): FAST = 1
        @dataclasses.dataclass
        class Options:
            depth: int = 3
            @functools.cached_property
            def width(self): return factorial(self.depth)
        def read():
            with mode() as chosen:
                return Options().width, size([[], 1]), chosen, factorial.cache_info().maxsize
        """
    )
    assert list(results(main.read)) == [(6, 2, main.Mode.FAST, 8)]


def test_traceback_has_file_line_and_source(results, script):
    with pytest.raises(ZeroDivisionError) as raised:
        list(results(script("def read():\n    return 1 / 0\n").read))
    assert 'File "cell.py", line 2, in read\n    return 1 / 0' in "".join(traceback.format_exception(raised.value))


def test_old_job_is_freed_before_the_next_is_loaded(results, script, files):
    counted = files.load(
        "counted",
        """
        import weakref
        __alive = weakref.WeakSet()
        def count(thing):
            __alive.add(thing)
            return len(__alive)
        class Data:
            def __setstate__(self, state): vars(self).update(state, copies=count(self))
        """,
    )
    main = script("def helper(): return data.copies\ndef read(): return helper()")
    main.data = counted.Data()
    main.data.cycle = main.data
    assert [list(results(main.read)) for _ in range(4)] == [[1]] * 4


def test_module_generated_by_each_process_is_not_reloaded(results, files, tmp_path):
    name = f"{files.folder.name}_generated"

    def generate():
        """Generate a module as PyTorch Geometric does, and return "ran" once per execution in this process."""
        file = tmp_path / f"code_{os.getpid()}.py"
        if name not in sys.modules:
            file.write_text("import os\nos.environ[__name__] = os.environ.get(__name__, '') + 'ran'")
            spec = importlib.util.spec_from_file_location(name, file)
            sys.modules[name] = importlib.util.module_from_spec(spec)
            spec.loader.exec_module(sys.modules[name])
        return os.environ[name]

    assert list(results(generate)) == [generate()] == list(results(generate)) == ["ran"]
    del os.environ[name]
