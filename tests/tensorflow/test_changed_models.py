"""Pending gradients that are restored into a model with other accumulators are rejected when they are first used."""

import gc
import weakref

import numpy as np
import pytest

from tests import manual
from tests.tensorflow.test_checkpoint import save  # noqa: F401 - a fixture

# ruff: noqa: F811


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

    run = tf.function(step, autograph=False) if is_traced else step
    if is_late and change == "frozen table":  # The list may grow until an accumulator is used again.
        run()
        message += ".* restore again"
    with pytest.raises(tf.errors.InvalidArgumentError, match=message):
        run()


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


@pytest.mark.parametrize(("discards", "means"), [(False, [5, 5.5, 6]), (True, [10, 10, 10])])
def test_same_model_may_fill_its_list_while_it_takes_gradients(kind, restored, discards, means):
    model, taken = restored(0), []
    for _ in range(3):
        model.accs.append(kind.make())
        if discards:
            model.accs[-1].accumulator_ref.discard()
        taken += train(kind, [model.accs[-1]], 1)
    assert taken == means
    assert train(kind, model.accs, 1) == [10] * 3


def test_short_list_that_was_filled_late_is_rejected_at_the_second_apply(tf, kind, restored):
    model = restored(2, is_late=True)
    kind.apply(model.accs[0], 10)
    with pytest.raises(tf.errors.InvalidArgumentError, match=r"lacks model/accs.2.* Nothing has changed"):
        kind.apply(model.accs[0], 10)
    assert [acc.accumulator_ref.discard() for acc in model.accs] == [2, 1]
    assert train(kind, model.accs, 1) == [10, 10]


@pytest.mark.parametrize("kept", ["0", "1"])
def test_dict_with_digits_as_keys_may_lose_an_accumulator(tf, kind, new_model, save, kept):
    model, tuned = new_model(), new_model()
    model.accs, tuned.accs = {key: kind.make() for key in "01"}, {kept: kind.make()}
    for key, acc in model.accs.items():
        kind.apply(acc, int(key))
    tf.train.Checkpoint(model=tuned).read(save(model=model)).expect_partial()
    assert train(kind, [tuned.accs[kept]], 2) == [(10 + int(kept)) / 2]


@pytest.mark.parametrize("addition", ["head", "counter", "other shape", "head in a dict"])
def test_new_variable_is_rejected_if_it_may_get_gradients_from_a_list(tf, kind, save, addition):
    model, tuned = tf.Module(), tf.Module()
    for one in model, tuned:
        acc = kind.make()
        one.table, one.accs = tf.Variable([[0.0]]), {"table": acc} if addition == "head in a dict" else [acc]
        if one is model:
            kind.apply(acc, 2)
    tuned.new = tf.Variable({"counter": [[0]], "other shape": 0.0}.get(addition, [[0.0]]), name="new")
    tf.train.Checkpoint(model=tuned).read(save(model=model))
    if addition == "head":
        with pytest.raises(tf.errors.InvalidArgumentError, match="lacks the trainable variable new"):
            kind.apply(acc, 10)
    else:
        assert train(kind, [acc], 2) == [6]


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


@pytest.mark.one_case
@pytest.mark.parametrize("num_batches", [2, 4], ids=["within a round", "after a round"])
@pytest.mark.parametrize("change", [*CHANGES, "both"])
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
    heads = [] if change == "frozen table" else [dense()]
    tuned = make(dense(trainable=change == "new head"), dense(), *heads)
    tf.train.Checkpoint(model=tuned).read(save(model=model)).expect_partial()
    if num_batches == 2:
        with pytest.raises(tf.errors.InvalidArgumentError, match="has pending gradients"):
            fit(tuned, 4)
    else:
        fit(tuned, 4)
        assert tuned.optimizer.iterations == 2
