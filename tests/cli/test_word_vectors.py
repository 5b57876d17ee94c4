"""The demo's vocabulary, pairs, loss and gradients, and its training with threads."""

from __future__ import annotations

import re
import threading
from dataclasses import replace

import numpy as np
import pytest

from gradquorum.api.workers import GroupWorker
from gradquorum.cli import main
from gradquorum.cli.demo import model
from gradquorum.cli.demo.corpus import Corpus, TextError, python_documentation
from gradquorum.cli.demo.model import Batch, NegativeSampler, WordVectors
from gradquorum.cli.demo.training import Examples, Settings, Training, Worker, make_group, make_parameters
from tests.support import TEXT, TIMEOUT, wait_until

NUM_WORDS, DIM = 7, 5


@pytest.fixture
def tables():
    rng = np.random.default_rng(3)
    return {name: rng.normal(size=(NUM_WORDS, DIM)) for name in ("input", "output")}  # Finite differences need float64.


def rows_of(tables, batch):
    return {name: tables[name][ids] for name, ids in batch.ids.items()}


@pytest.fixture
def batch() -> Batch:
    """Return a batch with unsorted ids that repeat both within and across rows."""
    return Batch(np.array([4, 1, 4, 0]), np.array([[2, 6, 6], [5, 1, 2], [2, 0, 3], [6, 2, 6]]))


@pytest.mark.parametrize("table", ["input", "output"])
def test_summed_gradients_match_finite_differences(tables, batch, table):
    indices, rows = model.gradients(batch, rows_of(tables, batch))[table]
    summed = np.zeros((NUM_WORDS, DIM))
    np.add.at(summed, indices, rows)
    values, expected, epsilon = tables[table], np.zeros((NUM_WORDS, DIM)), 1e-6
    for at in np.ndindex(values.shape):
        value = values[at]
        values[at] = value + epsilon
        above = model.loss(rows_of(tables, batch))
        values[at] = value - epsilon
        expected[at] = (above - model.loss(rows_of(tables, batch))) / (2 * epsilon)
        values[at] = value
    np.testing.assert_allclose(summed, expected, rtol=1e-5, atol=1e-9)


def test_gradients_keep_unsorted_and_repeated_ids(tables, batch):
    gradients = model.gradients(batch, rows_of(tables, batch))
    np.testing.assert_array_equal(gradients["input"][0], [4, 1, 4, 0])
    np.testing.assert_array_equal(gradients["output"][0], [2, 6, 6, 5, 1, 2, 2, 0, 3, 6, 2, 6])
    assert gradients["output"][1].shape == (12, DIM)


def test_gradients_of_float32_tables_are_float32(tables):
    batch = NegativeSampler(np.arange(NUM_WORDS, 0, -1)).batch(np.array([[0, 1], [2, 3]]), np.random.default_rng(0))
    gradients = model.gradients(batch, {name: rows.astype(np.float32) for name, rows in rows_of(tables, batch).items()})
    assert {rows.dtype for _, rows in gradients.values()} == {np.dtype(np.float32)}


def test_gradients_are_finite_for_huge_scores(tables, batch):
    tables["input"] *= 1e4
    tables["output"] *= 1e4
    assert np.isfinite(model.loss(rows_of(tables, batch)))
    assert all(np.isfinite(rows).all() for _, rows in model.gradients(batch, rows_of(tables, batch)).values())


def test_nearest_sorts_by_cosine_and_excludes_the_query_word():
    vectors = WordVectors(np.array([[1.0, 0], [-1, 0], [9, 1], [1, 2], [-1, -2], [-9, -1]]))
    assert vectors.nearest(0, 2) == [2, 3]
    assert len(vectors.nearest(0, 100)) == 5


def test_negative_samples_follow_the_smoothed_word_counts():
    counts = np.array([1000, 100, 10, 1])
    pairs = np.zeros((20_000, 2), np.int64)
    batch = NegativeSampler(counts).batch(pairs, np.random.default_rng(0))
    drawn = np.bincount(batch.targets[:, 1:].ravel(), minlength=4) / (5 * len(pairs))
    np.testing.assert_allclose(drawn, counts**0.75 / (counts**0.75).sum(), atol=0.005)
    np.testing.assert_array_equal(batch.targets[:, 0], 0)


def test_each_epoch_shuffles_all_pairs_into_batches(examples):
    numbered = replace(examples, pairs=np.stack([np.arange(10), np.arange(10)], 1))
    per_epoch = numbered.batches_per_epoch(4, workers=2)
    batches = [numbered.batch(number, per_epoch, seed=0).centers for number in range(6)]
    assert [len(batch) for batch in batches] == [4, 3, 3, 4, 3, 3]
    first, second = np.concatenate(batches[:3]), np.concatenate(batches[3:])
    assert sorted(first) == sorted(second) == list(range(10))
    assert list(first) != list(second)
    assert numbered.batches_per_epoch(4, workers=5) == 5


def test_corpus_numbers_words_by_frequency():
    text = " ".join(f"word_{i:02d} " * (40 - i) for i in range(30)) + " Word_00 once x 7 3.5"
    corpus = Corpus.from_text(text)
    assert corpus.words == [f"word_{i:02d}" for i in range(30)]
    np.testing.assert_array_equal(corpus.counts, [41, *range(39, 10, -1)])
    np.testing.assert_array_equal(np.bincount(corpus.ids), corpus.counts)


RARE_WORDS = " ".join(f"word{i}" for i in range(5000))


@pytest.mark.parametrize("text", ["", "one two three", "spam " * 5000, RARE_WORDS])
def test_corpus_rejects_a_text_with_too_few_words(text):
    with pytest.raises(TextError, match="too short"):
        Corpus.from_text(text)


def test_pairs_are_within_the_window_and_symmetric_in_distance():
    corpus = Corpus([f"w{i}" for i in range(1000)], np.ones(1000, np.int64), np.arange(1000))
    pairs = corpus.skip_gram_pairs(np.random.default_rng(0), window=3)
    distances, counts = np.unique(pairs[:, 1] - pairs[:, 0], return_counts=True)
    np.testing.assert_array_equal(distances, [-3, -2, -1, 1, 2, 3])
    np.testing.assert_array_equal(counts, counts[::-1])
    np.testing.assert_allclose(counts[3:], [1000, 667, 333], atol=60)


def test_pairs_subsample_frequent_words():
    rng = np.random.default_rng(0)
    ids = np.where(rng.random(20_000) < 0.5, 0, rng.integers(1, 2000, 20_000))
    corpus = Corpus([f"w{i}" for i in range(2000)], np.bincount(ids, minlength=2000) + 1, ids)
    pairs = corpus.skip_gram_pairs(rng)
    assert 0.01 < np.mean(pairs[:, 0] == 0) < 0.1


def test_training_on_one_batch_lowers_its_loss():
    rng, group = np.random.default_rng(0), make_group(50, 8)
    params = make_parameters(group, 8, 0.1, seed=0)
    batch = NegativeSampler(np.ones(50, np.int64)).batch(rng.integers(0, 50, (32, 2)), rng)
    before = model.loss(params.lookup(batch.ids))
    for step in range(50):
        group.apply(model.gradients(batch, params.lookup(batch.ids)), step, worker=0)
        params.update(1)
    assert model.loss(params.lookup(batch.ids)) < before / 2


def test_python_documentation_contains_the_words_that_the_demo_shows():
    words = set(Corpus.from_text(python_documentation()).words)
    assert {"float", "bytes", "exception", "yield", "import", "list"} <= words


# Training with several workers


@pytest.fixture(scope="module")
def examples() -> Examples:
    return Examples.from_corpus(Corpus.from_text(TEXT), seed=0)


@pytest.fixture(autouse=True)
def no_thread_is_left():
    before = set(threading.enumerate())
    yield
    for thread in set(threading.enumerate()) - before:
        if not thread.daemon:
            thread.join(timeout=60)
            assert not thread.is_alive(), thread


def settings(**changes) -> Settings:
    return Settings(**{"workers": 3, "required": "auto", "dim": 8, "batch_size": 128, **changes})


@pytest.mark.parametrize("required", [1, 3, "auto"])
def test_training_raises_the_error_of_a_failed_worker(examples, monkeypatch, required):
    calls = iter(range(1000))
    gradients = model.gradients

    def fail_at_tenth(batch, rows):
        if next(calls) == 10:
            raise ZeroDivisionError("the tenth")
        return gradients(batch, rows)

    monkeypatch.setattr(model, "gradients", fail_at_tenth)
    with pytest.raises(ZeroDivisionError, match="the tenth"):
        Training(examples, settings(required=required)).run(1000, seconds=60)


def test_training_stops_the_workers_when_the_chief_fails(examples):
    def fail(_):
        raise ZeroDivisionError

    with pytest.raises(ZeroDivisionError):
        Training(examples, settings(straggler=60)).run(1, on_step=fail)


def test_training_stops_at_its_time_limit_even_without_a_step(examples):
    seen = []
    assert Training(examples, settings(required=3, straggler=60)).run(1, seconds=0.1, on_step=seen.append) == []
    assert seen == []


def test_training_omits_an_epoch_that_was_cut_short(examples):
    def stop_in_the_second(done):
        if done > 1:
            training.group.close(for_all=True)

    training = Training(examples, settings())
    assert len(training.run(2, on_step=stop_in_the_second)) == 1


@pytest.mark.parametrize("required", [2, "auto"])
def test_training_counts_every_gradient(examples, required):
    training, seen = Training(examples, settings(required=required)), []
    assert len(training.run(2, on_step=seen.append)) == 2
    stats = training.group.stats()
    assert (len(seen), seen[-1]) == (stats.num_takes, 2)
    assert stats.accepted == 2 * examples.batches_per_epoch(128, 3)


def test_training_lowers_the_held_out_loss(examples):
    training = Training(examples, settings())
    before = training.held_out_loss()
    assert training.run(3)[-1].loss == training.held_out_loss() < before - 0.1


def test_full_quorum_training_is_bitwise_identical_for_any_arrival_order(examples, monkeypatch):
    tables, apply = [], GroupWorker.apply
    seven_steps = replace(examples, pairs=examples.pairs[: 21 * 128])

    def apply_in_turn(worker, gradients, **options):
        wait_until(lambda: training.group.num_accumulated() == order.index(worker.name))
        arrivals.append(worker.name)
        return apply(worker, gradients, **options)

    monkeypatch.setattr(GroupWorker, "apply", apply_in_turn)
    for order in ([0, 1, 2], [2, 1, 0]):
        training, arrivals = Training(seven_steps, settings(required="all")), []
        training.run(1)
        assert arrivals == 7 * order
        tables.append(training.vectors.input)
    np.testing.assert_array_equal(*tables)


@pytest.mark.slow
def test_demo_trains_every_pair_of_its_text_in_every_epoch_despite_a_stale_worker(monkeypatch, capsys):
    asleep, woken, stale = threading.Event(), threading.Event(), threading.Event()
    gradients, straggle, apply = model.gradients, Worker._straggle, GroupWorker.apply
    own, trained = threading.local(), []

    def sleep_until_woken(worker):
        if woken.is_set():
            straggle(worker)  # The second sleep lasts until training ends.
        else:
            asleep.set()
            assert woken.wait(TIMEOUT)

    def compute_once_it_sleeps(batch, rows):
        assert asleep.wait(TIMEOUT)
        own.pairs = np.stack([batch.centers, batch.targets[:, 0]], 1)
        return gradients(batch, rows)

    def apply_and_record(worker, gradients, **options):
        if worker.step >= 3 and worker.name != 3:
            woken.set()
            assert stale.wait(TIMEOUT)
        receipt = apply(worker, gradients, **{**options, "wait": worker.name != 3})
        if receipt:
            trained.append((worker.step, own.pairs))
        elif worker.name == 3:
            stale.set()
        return receipt

    monkeypatch.setattr(Worker, "_straggle", sleep_until_woken)
    monkeypatch.setattr(model, "gradients", compute_once_it_sleeps)
    monkeypatch.setattr(GroupWorker, "apply", apply_and_record)
    assert main(["demo", "--dim", "2", "--epochs", "2", "--straggler", "60000", "--compare", "0"]) == 0
    assert re.search(r"^100%  epoch 2\.0 .* [1-9]\d* late gradients$", capsys.readouterr().out, re.MULTILINE)
    expected = Examples.from_corpus(Corpus.from_text(python_documentation()), seed=0).pairs
    in_order = np.concatenate([pairs for _, pairs in sorted(trained, key=lambda entry: entry[0])])
    for epoch in np.split(in_order, 2):
        np.testing.assert_array_equal(epoch[np.lexsort(epoch.T)], expected[np.lexsort(expected.T)])
