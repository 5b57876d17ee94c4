"""A pool's function may use the features of recent Pythons."""

import sys

import pytest

from tests.pool import test_writes

pytestmark = pytest.mark.usefixtures("by_value")
files, script, pool, load = test_writes.files, test_writes.script, test_writes.pool, test_writes.load

FOR_CHECKERS = "import dataclasses, functools, typing\nif typing.TYPE_CHECKING: from absent import Batch\n"
PROGRAMS = {  # Each has the first Python that can run it, and defines `run(batch)`.
    "annotated function": ((3, 14), FOR_CHECKERS + "def run(batch: Batch, *, scale=1) -> Batch: return batch * scale"),
    "annotated closure": (
        (3, 14),
        FOR_CHECKERS + "def make(x):\n def run(b: Batch): return b + x\n return run\nrun = make(1)",
    ),
    "annotated and cached": ((3, 14), FOR_CHECKERS + "@functools.cache\ndef run(batch: Batch): return batch"),
    "annotated dataclass": (
        (3, 14),
        FOR_CHECKERS
        + "@dataclasses.dataclass\nclass C:\n x: Batch\n def run(self, b: Batch): return b\nrun = C(1).run",
    ),
    "annotated tuple": ((3, 14), FOR_CHECKERS + "class N(typing.NamedTuple): x: Batch\ndef run(b): return N(b).x"),
    "lazy import": ((3, 15), "lazy import json\nlazy from math import floor\ndef run(b): return json.dumps(floor(b))"),
    "optional lazy import": ((3, 15), "lazy import absent\ndef run(batch): return absent.x if batch < 0 else batch"),
    "sentinel": ((3, 15), "NONE = sentinel('NONE')\ndef run(batch, x=NONE): return x is NONE, NONE"),
    "sentinel with another name": (
        (3, 15),
        "NONE = sentinel('<none>')\ndef make(x): return lambda batch: (x is NONE, x)\nrun = make(NONE)",
    ),
}
NAMES = [name for name, (version, _) in PROGRAMS.items() if sys.version_info >= version]


@pytest.mark.parametrize("name", ["plain", *NAMES])
def test_function_gives_the_results_of_one_process(pool, load, name):
    program = load(PROGRAMS[name][1] if name in PROGRAMS else "def run(batch: int) -> int: return batch")
    assert test_writes.outputs_of(pool, program.run, 4) == list(map(program.run, range(4)))


if sys.version_info >= (3, 15):

    def test_module_behind_a_lazy_import_follows_the_body(pool, files):
        config = files.load("config", "x = 1")
        losses = files.load("losses", "lazy from . import config\ndef read(): return config.x")
        for outputs in test_writes.test_mirror.steps(pool, losses.read):
            assert outputs == [config.x] * 2
            config.x += 1
