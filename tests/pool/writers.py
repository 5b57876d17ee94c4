"""Seeded random functions that write to variables of many kinds, from their first batch or only later."""

import random
import string
import types

SEEDS = range(40)
BATCHES = range(20)
PLACES = ["global", "attribute", "class attribute", "item", "closure"]
VALUES = {  # Each has the first value of `X`, a statement that writes to it, and an expression that reads it.
    "number": ("0", "X += batch + 1", "X"),
    "list": ("[]", "X.append(batch + 1)", "sum(X)"),
    "stack": ("list(range(50))", "X.pop()", "X[-1]"),
    "long list": ("[0] * 40_000", "X[-batch] = batch + 1", "sum(X)"),
    "nested lists": ("[[] for _ in range(300)]", "X[-1].append(batch)", "len(X[-1])"),
    "dict": ("{}", "X.setdefault(batch % 7, len(X))", "X.get(3, len(X))"),
    "set": ("set()", "X.add(batch // 3)", "len(X)"),
    "deque": ("collections.deque(maxlen=3)", "X.append(batch + 1)", "sum(X)"),
    "small array": ("np.zeros(50)", "X[batch] = batch + 1", "int(X.sum())"),
    "large array": ("np.zeros(100_000)", "X[batch] += batch + 1", "int(X.sum())"),
    "bytes": ("bytearray(50)", "X[batch] = 1", "sum(X)"),
    "helper": ("Meter()", "X.update(batch)", "X.total"),
}
_NAMES = {
    "global": "{}",
    "attribute": "helper.{}",
    "class attribute": "Meter.{}",
    "item": "items['{}']",
    "closure": "{}",
    "model": "model.{}",
    "helper on the model": "model.helper.{}",
}
_CONDITIONS = ["True", "True", "batch >= {}", "batch == {}", "batch % 6 == {} % 6", "helper.step > {} // 2", "False"]
_SOURCE = string.Template("""
import collections
import numpy as np

class Meter:
    total = 0

    def update(self, number):
        self.total += number + 1

helper, items = Meter(), {}
helper.step = 0

def make(model):
    global unused$globals
    cell = 0
    if model is not None:
        model.helper = Meter()
$first
    def use(model, batch):
        global unused$globals
        nonlocal cell$cells
$writes
        return 1 + sum(read(model))

    def body(model, batch):
        global unused$globals
        nonlocal cell$cells
        helper.step = batch
$body
    def read(model):
        return [$reads]

    return use, body, read
""")


def source(seed, places, values):
    """Return a program with three variables. `use` reads them all, and `use` and `body` may write to each."""
    draw = random.Random(seed)
    parts = dict.fromkeys(["globals", "cells", "first", "writes", "body", "reads"], "")
    for number in range(3):
        place = draw.choice(places)
        first, write, read = values[draw.choice(list(values))]
        name = _NAMES[place].format(f"value{number}")
        if place in ("global", "closure"):
            parts["globals" if place == "global" else "cells"] += f", {name}"
        parts["first"] += f"    {name} = {first}\n"
        for part in "writes", "body":
            # The other variables are seldom written, because an early write would hide a late one.
            condition = draw.choice(_CONDITIONS if number == 0 or part == "body" else [*_CONDITIONS, *["False"] * 20])
            parts[part] += f"        if {condition.format(draw.choice(BATCHES))}: {write.replace('X', name)}\n"
        parts["reads"] += f"{read.replace('X', name)}, "
    return _SOURCE.substitute(parts)


def run(text, model=None, **names):
    """Run a fresh copy of a program as a script, and return its three functions."""
    exec(text, names := {"__name__": "__main__", **names})
    use, body, read = names["make"](model)
    return types.SimpleNamespace(use=use, body=body, read=read)
