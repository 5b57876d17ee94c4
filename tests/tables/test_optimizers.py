"""Row optimizers are immutable settings, and reject invalid values."""

import pickle

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.optim import SGD, Adagrad, AdamW, RowWiseAdagrad, SparseAdam


def test_optimizers_have_the_expected_defaults():
    assert SGD() == SGD(1e-3, weight_decay=0, momentum=0)
    assert AdamW() == AdamW(1e-3, (0.9, 0.999), 1e-8, weight_decay=1e-2)
    assert Adagrad() == Adagrad(1e-2, 1e-10, 0, weight_decay=0)
    assert RowWiseAdagrad() == RowWiseAdagrad(1e-2, 1e-8, weight_decay=0)
    assert SparseAdam() == SparseAdam(1e-3, (0.9, 0.999), 1e-8, weight_decay=0)


@pytest.mark.parametrize("kind", [SGD, Adagrad, AdamW, RowWiseAdagrad, SparseAdam])
def test_settings_are_immutable_and_pickle(kind):
    optimizer = kind(0.5, weight_decay=0.1)
    assert pickle.loads(pickle.dumps(optimizer)) == optimizer
    with pytest.raises(AttributeError):
        optimizer.lr = 1.0


class WarmSGD(SGD, frozen=True):
    warmup: int = 0


def test_momentum_takes_no_position_from_other_settings():
    assert SGD(0.5, 0.25) == SGD(lr=0.5, weight_decay=0.25, momentum=0)
    assert WarmSGD(0.5, 0.25, 3) == WarmSGD(lr=0.5, weight_decay=0.25, warmup=3, momentum=0)


def test_sgd_shows_its_momentum_only_if_it_has_one():
    assert repr(SGD(0.5)) == "SGD(lr=0.5, weight_decay=0)"
    assert repr(SGD(0.5, momentum=0.9)) == "SGD(lr=0.5, weight_decay=0, momentum=0.9)"


def test_sgd_pickles_with_its_momentum_and_loads_from_release_0_12():
    assert pickle.loads(pickle.dumps(SGD(0.5, momentum=0.9))) == SGD(0.5, momentum=0.9)
    assert pickle.loads(b"cgradquorum.tables.optimizers\nSGD\n(F0.5\nF0.25\ntR.") == SGD(0.5, weight_decay=0.25)


@pytest.mark.parametrize(
    ("kind", "name", "value"),
    [
        (SGD, "lr", -1),
        (SGD, "lr", "0.1"),
        (SGD, "lr", True),
        (SGD, "weight_decay", print),
        (SGD, "momentum", -0.9),
        (SGD, "momentum", None),
        (AdamW, "betas", (1.0, 0.9)),
        (Adagrad, "initial_accumulator_value", -0.1),
        (RowWiseAdagrad, "eps", float("nan")),
        (SparseAdam, "lr", float("inf")),
        (SparseAdam, "betas", (0.9, 1.0)),
        (SparseAdam, "betas", 0.9),
    ],
)
def test_invalid_setting_raises_an_error_naming_it(kind, name, value):
    with pytest.raises(gq.InvalidArgumentError, match=f"{kind.__name__}: {name}: expected"):
        kind(**{name: value})


def test_lr_schedule_is_called_with_the_step_and_its_result_is_validated():
    optimizer = SGD(lambda step: np.array(1 - step / 4))
    assert optimizer.learning_rate(1) == 0.75
    with pytest.raises(gq.InvalidArgumentError, match=r"lr\(5\): expected a finite number of 0 or more"):
        optimizer.learning_rate(5)
