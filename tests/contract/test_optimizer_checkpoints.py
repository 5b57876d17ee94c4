"""Checkpoints keep the state of `SGD` with momentum and of `AdamW`, on every target."""

from pathlib import Path

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.optim import SGD, AdamW
from tests.support import TIMEOUT

pytestmark = pytest.mark.linux  # Keyed tables need it.

GOLDEN = Path(__file__).parents[1] / "tables" / "golden" / "momentum-and-adamw"
"""Written once in format 3 by ``trained(gq.AccumulatorGroup(MEMBERS), 3).save(GOLDEN)``, and never changed."""
SPECS = {
    "dense": gq.DenseSpec("float64", (2,)),
    "fixed": gq.SparseSpec("float32", (4, 2)),
    "keyed": gq.SparseSpec("float32", (None, 2), keyed=True),
}
RULES = {"momentum": SGD(0.1, 0.01, momentum=0.9), "adamw": AdamW(0.1)}
MEMBERS = {f"{rule}/{form}": spec for rule in RULES for form, spec in SPECS.items()}
OPTIMIZERS = {f"{rule}/{form}": optimizer for rule, optimizer in RULES.items() for form in SPECS}


def rows_of(params, ids):
    return params.lookup({name: None if name.endswith("dense") else ids for name in MEMBERS})


def train(params, num_steps):
    for _ in range(num_steps):
        ids = [params.step % 3, 3]
        rows = rows_of(params, ids)
        gradients = {name: one + 1 if name.endswith("dense") else (ids, one + 1) for name, one in rows.items()}
        params._group.apply(gradients, rows.step)
        params.update(1, timeout=TIMEOUT)
    return params


def trained(group, num_steps, optimizers=OPTIMIZERS):
    return train(gq.Parameters(group, optimizers, init=gq.init.Uniform(-1, 1)), num_steps)


def content(params):
    return params.step, {name: rows.tobytes() for name, rows in rows_of(params, np.arange(4)).items()}


def test_saved_and_golden_checkpoints_continue_bitwise_identically(make, tmp_path):
    expected = content(trained(gq.AccumulatorGroup(MEMBERS, engine="reference"), 6))
    with trained(make.group(MEMBERS), 3) as params:
        params.save(tmp_path)
        assert content(train(params, 3)) == expected
        for folder in tmp_path, GOLDEN:
            params.load(folder)
            assert content(train(params, 3)) == expected


@pytest.mark.parametrize(
    ("saved", "loading", "words"),
    [
        (0, 0.9, "with SGD with momentum, got .* with SGD; load it into Parameters that match"),
        (0.9, 0, "with SGD, got .* with SGD with momentum; load it into Parameters that match"),
    ],
)
def test_load_that_would_add_or_drop_momentum_raises_and_changes_nothing(make, tmp_path, saved, loading, words):
    trained(gq.AccumulatorGroup(MEMBERS), 2, SGD(0.1, momentum=saved)).save(tmp_path)
    with trained(make.group(MEMBERS), 1, SGD(0.1, momentum=loading)) as params:
        with pytest.raises(gq.InvalidArgumentError, match=words):
            params.load(tmp_path)
        assert content(train(params, 2)) == content(
            trained(gq.AccumulatorGroup(MEMBERS), 3, SGD(0.1, momentum=loading))
        )


def test_checkpoint_loads_with_another_momentum_factor():
    params = trained(gq.AccumulatorGroup(MEMBERS), 0, OPTIMIZERS | {"momentum/dense": SGD(0.1, momentum=0.5)})
    params.load(GOLDEN)
    assert content(params) == content(trained(gq.AccumulatorGroup(MEMBERS), 3))
