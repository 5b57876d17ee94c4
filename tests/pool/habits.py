"""Writes small training scripts in which the loop's body changes what the loss reads.

A *setting* is a value in some place, such as a large array in an imported module. Each batch reports the settings that
it saw, so a comparison that fails names the stale one. Each batch also draws from the script's own generators.
"""

import importlib
import itertools
import random
import string
import sys

NUM_STEPS = 10
"""The number of steps in each of a script's two epochs."""
BATCHES_PER_STEP = 3
PLACES = ["global", "module", "closure", "trainer"]
VALUES = {  # Each entry has the code that creates a value, reads a number from it, and writes `number` to it.
    "scalar": ("0.5", "{}", "{} = number"),
    "dict": ("{'rates': {'head': 0.5}}", "{}['rates']['head']", "{}['rates']['head'] = number"),
    "list": ("[0.5]", "{}[-1]", "{}.append(number)"),
    "long_list": ("[[0.5] for _ in range(300)]", "{}[123][0]", "{}[123][0] = number"),
    "config": ("Config()", "{}.temperature", "{}.temperature = number"),
    "small_array": ("np.full(3, 0.5)", "{}[1]", "{}[1] = number"),
    "large_array": ("np.full(100_000, 0.5)", "{}[54_321]", "{}[54_321] = number"),
}
GENERATORS = {  # Each entry has the code that creates a generator, and draws from it.
    "default_rng": ("np.random.default_rng(0)", "{}.random()"),
    "Random": ("random.Random(0)", "{}.random()"),
}
_OWNERS = {"global": "", "module": "settings.", "closure": "", "trainer": "trainer.", "model": "model."}
_MODULE = string.Template("""
import random
import numpy as np
$imports

class Config:
    def __init__(self):
        self.temperature = 0.5

$module
""")
_SCRIPT = string.Template("""
import functools
import random
import numpy as np
$imports
import $name as settings
from $name import Config

$global

class Trainer:
    def __init__(self):
        self.history = []
        self.log = None

    def loss(self, *arguments):
        return self.compute(*arguments)

$trainer

def train(model, steps_of, log_path):
    global $globals
    trainer = Trainer()
$closure

    def compute($arguments):
        seen = {$reads}
        drawn = {$draws}
        factor = sum(seen.values()) / max(len(seen), 1)
$loss
        return result, (seen, drawn)

    trainer.compute = compute
    loss_of = $loss_of
    outputs = []
    for epoch in range(2):
        for index, step in enumerate(steps_of(loss_of)):
            outputs += step.outputs
            count = epoch * $num_steps + index
            number = 1 / (count + 3)
$body
    if trainer.log is not None:
        trainer.log.close()
    return outputs
""")
_TRAINER_HABITS = [
    "trainer.history.append(step.outputs)",
    "trainer.log = trainer.log or open(log_path, 'w'); print(count, file=trainer.log)",
]


def deal(seed, num_hands, places, kinds):
    """Return one hand of pairs of a place and a kind. Each `num_hands` consecutive seeds get every pair once."""
    pairs = list(itertools.product(places, kinds))
    random.Random(seed // num_hands).shuffle(pairs)
    return pairs[seed % num_hands :: num_hands]


class Script:
    """A random training script with its settings module.

    Attributes:
        lines: the lines of code for each placeholder of the templates. A test adds its own to "closure", which runs
            before the loop, to "loss", which computes `result` from `batch` and `factor`, and to "body".
    """

    _numbers = itertools.count()

    def __init__(self, seed, arguments, imports=""):
        self.random = random.Random(seed)
        self.lines = {name: [] for name in ("module", "global", "trainer", "closure", "loss", "body")}
        self._globals, self._reads, self._draws = ["unused"], [], []
        loss_of = self.random.choice(["compute", "trainer.loss", "functools.partial(compute)"])
        self._words = {"arguments": arguments, "imports": imports, "loss_of": loss_of, "num_steps": NUM_STEPS}
        for habit in _TRAINER_HABITS:
            self.sometimes(habit)

    def sometimes(self, statement):
        """Run a statement in the loop's body: in every step, in a few steps, or once and late."""
        counts = range(2 * NUM_STEPS)
        chosen = self.random.choice([counts, self.random.sample(counts, 5), [self.random.randrange(4, NUM_STEPS - 1)]])
        self.lines["body"] += [f"if count in {chosen}:", f"    {statement}"]

    def add_setting(self, place, kind, code):
        create, read, write = code
        name = f"{place}_{kind}"
        self._reads.append(f"{name!r}: float({self._define(place, name, create, read)})")
        self.sometimes(write.format(_OWNERS[place] + name))

    def add_generator(self, place, kind, code):
        name = f"{place}_{kind}"
        self._draws.append(f"{name!r}: float({self._define(place, name, *code)})")

    def _define(self, place, name, create, use):
        """Create a variable, and return an expression that uses it, either directly or through a function."""
        owner = _OWNERS[place]
        if place == "global":
            self._globals.append(name)
        if place in ("global", "module"):
            self.lines[place] += [f"{name} = {create}", f"def use_{name}():", f"    return {use.format(name)}"]
        else:
            self.lines["closure"].append(f"{owner}{name} = {create}")
        if place == "trainer":
            self.lines[place] += [f"def use_{name}(self):", f"    return {use.format('self.' + name)}"]
        if place in ("global", "module", "trainer") and self.random.random() < 0.5:
            return f"{owner}use_{name}()"
        return use.format(owner + name)

    def sources(self, name="settings"):
        """Return the code of the script, and of its settings module, which is called `name`."""
        depths = {"module": 0, "global": 0, "trainer": 1, "closure": 1, "loss": 2, "body": 3}
        words = {key: "\n".join("    " * depths[key] + line for line in lines) for key, lines in self.lines.items()}
        lists = {"globals": self._globals, "reads": self._reads, "draws": self._draws}
        words |= {key: ", ".join(items) for key, items in lists.items()} | self._words | {"name": name}
        return _SCRIPT.substitute(words), _MODULE.substitute(words)

    def run(self, folder, model, steps_of):
        """Run a fresh copy of the script, and return each batch's settings and draws. Put `folder` on `sys.path`."""
        name = f"habits_settings_{next(self._numbers)}"
        script, module = self.sources(name)
        (folder / f"{name}.py").write_text(module)
        importlib.invalidate_caches()
        names = {"__name__": "__main__"}
        try:
            exec(script, names)
            return tuple(zip(*names["train"](model, steps_of, folder / "log.txt"), strict=True))
        finally:
            sys.modules.pop(name, None)


def check_outputs(expected, runs):
    """Check that pools saw the settings of one process, and that all drew the same numbers, new ones in each batch."""
    assert len(expected[0]) == 2 * NUM_STEPS * BATCHES_PER_STEP
    for label, (seen, drawn) in runs.items():
        stale = {
            name for ours, theirs in zip(seen, expected[0], strict=True) for name in ours if ours[name] != theirs[name]
        }
        assert not stale, f"stale settings with {label}: {sorted(stale)}"
        repeated = [name for name in drawn[0] if len({one[name] for one in drawn}) < len(drawn)]
        assert not repeated, f"repeated draws with {label}: {repeated}"
        assert drawn == next(iter(runs.values()))[1], f"other draws with {label}"
