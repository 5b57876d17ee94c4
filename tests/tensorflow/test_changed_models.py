"""Pending gradients that are restored into a model with other accumulators are rejected when they are first used."""

import gc
import weakref

import numpy as np
import pytest

from tests import manual
from tests.tensorflow.test_checkpoint import save  # noqa: F401 - a fixture

# ruff: noqa: F811

pytestmark = [pytest.mark.frameworks, pytest.mark.filterwarnings("ignore::DeprecationWarning")]

CHANGES = {"frozen table": (2, r"the model lacks model/accs.2"), "new head": (4, r"lacks the model's .* \(1, 1\)")}
changes = pytest.mark.parametrize("change", CHANGES)


@pytest.fixture(params=["module", "layer"])
def new_model(request, tf):
    return tf.Module if request.param == "module" else tf.keras.layers.Layer


@pytest.fixture
def path(kind, new_model, save):
    """Return a checkpoint with three accumulators in a list, whose pending gradients are 0, 1 and 2."""
    model = new_model()
    model.accs = [kind.make() for _ in range(3)]
    for value, acc in enumerate(model.accs):
        kind.apply(acc, value)
    return save(model=model)


@pytest.fixture
def restored(tf, kind, new_model, path):
    def restore(size, is_late=False, **options):
        model = new_model()
        if not is_late:
            model.accs = [kind.make(**options) for _ in range(size)]
        tf.train.Checkpoint(model=model).read(path).expect_partial()
        if is_late:
            model.accs = [kind.make(**options) for _ in range(size)]
        return model

    return restore


def train(kind, accs, quorum):
    for acc in accs:
        kind.apply(acc, 10)
    return [kind.take(acc, quorum) for acc in accs]


@changes
@pytest.mark.parametrize("is_late", [False, True], ids=["built", "built later"])
@pytest.mark.parametrize("is_traced", [False, True], ids=["eager", "function"])
def test_changed_model_is_rejected(tf, kind, restored, change, is_late, is_traced):
    size, message = CHANGES[change]
    model = restored(size, is_late)

    def step():
        return train(kind, model.accs, 1)

    with pytest.raises(tf.errors.InvalidArgumentError, match=message):
        tf.function(step, autograph=False)() if is_traced else step()


@changes
def test_rejected_calls_change_nothing_and_the_advice_works(tf, kind, restored, change):
    size, message = CHANGES[change]
    model = restored(size)
    for call in kind.apply, kind.take, tf.function(lambda *_: kind.take(model.accs[0], 1), autograph=False):
        with pytest.raises(tf.errors.InvalidArgumentError, match=message):
            call(model.accs[0], 1)
    assert [acc.accumulator_ref.discard() for acc in model.accs] == [1, 1, 1, 0][:size]
    assert train(kind, model.accs, 1) == [10] * size
    assert train(kind, restored(size, trackable=False).accs, 1) == [10] * size


@changes
def test_function_that_was_traced_before_the_restore_is_rejected(tf, kind, new_model, path, change):
    size, message = CHANGES[change]
    model = new_model()
    model.accs = [kind.make() for _ in range(size)]
    step = tf.function(lambda: train(kind, model.accs, 1), autograph=False)
    step()
    tf.train.Checkpoint(model=model).read(path).expect_partial()
    with pytest.raises(tf.errors.InvalidArgumentError, match=message):
        step()


def test_new_accumulator_beside_the_model_in_the_checkpoint_is_rejected(tf, kind, save):
    stored, table, heads = kind.make(), kind.make(), [kind.make(name="head")]
    kind.apply(stored, 1)
    tf.train.Checkpoint(table=table, heads=heads).read(save(table=stored))
    with pytest.raises(tf.errors.InvalidArgumentError, match="the checkpoint lacks the model's head"):
        kind.apply(heads[0], 1)


def test_same_model_may_fill_its_list_while_it_applies_gradients(kind, restored):
    model = restored(0)
    for _ in range(3):
        model.accs.append(kind.make())
        kind.apply(model.accs[-1], 10)
    assert [kind.take(acc, 2) for acc in model.accs] == [5, 5.5, 6]


def test_model_may_change_after_the_restored_round(kind, restored):
    model = restored(3)
    assert train(kind, model.accs, 2) == [5, 5.5, 6]
    model.accs.append(kind.make())
    assert train(kind, model.accs, 1) == [10] * 4


def test_other_models_are_not_affected(kind, restored):
    _changed, same = restored(2), restored(3)
    assert train(kind, [kind.make()], 1) == [10]
    assert train(kind, same.accs, 2) == [5, 5.5, 6]


def test_restored_model_is_not_kept_alive(restored):
    reference = weakref.ref(restored(2))
    gc.collect()
    assert reference() is None


@pytest.mark.parametrize("num_batches", [2, 4], ids=["within a round", "after a round"])
@changes
def test_manuals_model_is_fine_tuned_only_from_the_end_of_a_round(tf, save, change, num_batches):
    keras = pytest.importorskip("keras", minversion="3")
    exec(manual.block("tf-train-step"), names := {})

    def make(*layers):
        model = names["Accumulating"]([keras.Input((2,)), *layers])
        model.compile("sgd", "mse", jit_compile=False)
        return model

    def fit(model, count):
        model.fit(np.ones((count, 2)), np.ones((count, 2)), batch_size=1, verbose=0)

    def dense(**options):
        return keras.layers.Dense(2, use_bias=False, **options)

    fit(model := make(dense(), dense()), num_batches)
    tuned = make(dense(trainable=False), dense()) if change == "frozen table" else make(dense(), dense(), dense())
    tf.train.Checkpoint(model=tuned).read(save(model=model)).expect_partial()
    if num_batches == 2:
        with pytest.raises(tf.errors.InvalidArgumentError, match="has pending gradients"):
            fit(tuned, 4)
    else:
        fit(tuned, 4)
        assert tuned.optimizer.iterations == 2
