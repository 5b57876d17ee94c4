"""Saving, loading, copying, `freeze` and pools, in any order, do not change the results of training."""

import gc
import itertools
import random

import pytest

pairs = pytest.importorskip("tests.torch.weights.pairs")
exporting = pytest.importorskip("tests.torch.exporting")
_compat = pytest.importorskip("gradquorum.torch._compat")

pytestmark = [
    pytest.mark.usefixtures("preloaded_torch"),
    exporting.QUIET,
    pytest.mark.filterwarnings("ignore:Sparse invariant checks are implicitly disabled"),
    pytest.mark.slow,
]

WITH_MOST_STATE = [pairs.Setup("sparsified", "Adam", "float32"), pairs.Setup("keyed", "SparseAdam", "float64")]


@pytest.fixture(autouse=True)
def no_garbage_collector():
    """A collection would hide that a cycle holds a table's memory, which prevents deferred updates."""
    gc.disable()
    yield
    gc.enable()


@pytest.fixture(autouse=True)
def table_is_large(monkeypatch):
    """Let checkpoints and pools treat the table as a large tensor, and the other parameters as small ones."""
    monkeypatch.setattr("gradquorum.tables.checkpoint.SPLIT_BYTES", 1000)
    monkeypatch.setattr("gradquorum.tables.checkpoint._SPLIT_PART_BYTES", 1500)
    monkeypatch.setattr("gradquorum.torch.workers.pool.local.placement._MEMBER_BYTES", 1000)


def use_at_random(program, num_features):
    for feature in program.random.sample([*pairs.FEATURES], num_features):
        program.use(feature)
        if program.random.random() < 0.6:
            program.check_rows_wait()


def marks_of(setup):
    """CI runs each table and optimizer in one of the two dtypes, which take turns."""
    marks = [pytest.mark.linux] if setup.table == "keyed" else []
    turn, dtype = divmod(pairs.SETUPS.index(setup), 2)
    return marks if dtype == turn % 2 else [*marks, pytest.mark.soak]


@pytest.mark.parametrize("setup", [pytest.param(one, marks=marks_of(one)) for one in pairs.SETUPS], ids="-".join)
def test_random_features_change_nothing_and_updates_are_deferred_again(setup, repeats, tmp_path):
    for number in range(repeats(10)):
        seed = 100 * number + pairs.SETUPS.index(setup)
        with pairs.running(setup, seed, tmp_path) as program:
            use_at_random(program, 10)


@pytest.mark.one_case
@pytest.mark.linux
@pytest.mark.parametrize("setup", WITH_MOST_STATE, ids="-".join)
def test_any_two_features_can_be_used_back_to_back(setup, repeats, tmp_path):
    every_pair = list(itertools.product(pairs.FEATURES, repeat=2))
    for seed, (first, second) in enumerate(random.Random(0).sample(every_pair, repeats(len(every_pair)))):
        with pairs.running(setup, seed, tmp_path) as program:
            program.use(first)
            program.use(second)


@pytest.mark.linux
@pytest.mark.soak_only
@pytest.mark.parametrize("setup", WITH_MOST_STATE, ids="-".join)
@pytest.mark.parametrize("feature", pairs.FEATURES)
def test_worker_process_continues_training_after_each_feature(setup, feature, tmp_path):
    with pairs.running(setup, 0, tmp_path, num_workers=1) as program:
        program.use("open_pool")
        program.train()
        program.use(feature)
        program.train()
