"""What a gradient carries beside its rows: metrics, and the weight of a merged gradient."""

import math
import pickle

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.api import dense_weights
from tests.replicas import ignore, make_acc, one
from tests.support import TIMEOUT, unchanged

WEIGHTED = {"emb": gq.SparseSpec("float64", (4, 1), "MEAN_BY_WEIGHT")}


def rows(value):
    return {"emb": ([0], [[value]])}


def test_metric_is_averaged_over_the_accepted_gradients_that_have_it(make):
    acc = make_acc(make, 4)
    acc.worker(0).apply(one(0), metrics={"loss": 1.0, "hits": 7})
    acc.worker(1).apply_grad(*one(1), metrics={"loss": np.float32(2.0)})
    acc.worker(1).apply(one(1), metrics={"loss": 100.0, "refused": 1})
    acc.worker(2).apply(one(2))
    gradient = acc.take_grad(3)
    assert gradient.metrics == {"loss": 1.5, "hits": 7.0}
    assert gradient.clip_by_norm(0.0).metrics == pickle.loads(pickle.dumps(gradient)).metrics == gradient.metrics
    acc.apply_grad(*one(0), local_step=None, worker=0)
    assert acc.take_grad(1).metrics == {}


def test_metrics_have_the_weights_of_the_round(make):
    group = make.group(WEIGHTED)
    for name, (weight, loss) in enumerate([(3, 1.0), (1, 5.0), (0, math.nan)]):
        group.worker(name).apply(rows(1.0), weight=weight, metrics={"loss": loss, f"own {name}": loss})
    gradients = group.take(3)
    assert gradients.metrics == gradients["emb"].metrics == {"loss": 2.0, "own 0": 1.0, "own 1": 5.0}
    assert gradients.clip_by_norm(0.0).metrics == pickle.loads(pickle.dumps(gradients)).metrics == gradients.metrics


def test_late_gradient_has_less_weight_in_the_metrics(make):
    acc = make.sparse("float32", (10, 1), staleness=gq.Weighted("inverse"))
    late = acc.worker(0)
    late.begin()
    acc.set_global_step(1)
    acc.publish()
    late.apply(one(0, 4.0), metrics={"loss": 4.0})
    acc.worker(1).apply(one(0, 1.0), metrics={"loss": 1.0})
    gradient = acc.take_grad(2)
    assert gradient.metrics["loss"] == gradient.values.item() == 2.0


def test_metrics_survive_compaction_and_a_checkpoint(make):
    members = {"bias": gq.DenseSpec("float64", (1,), "MEAN_BY_WEIGHT")}
    group, restored = make.group(members), make.group(members)
    for number in range(1, 6):
        metrics = {"loss": number, "bad": math.inf, "worse": math.nan}
        group.worker(0).apply({"bias": [1.0]}, weight=number, metrics=metrics)
    restored.load_state_dict(group.state_dict())
    for gradients in (group.take(5), restored.take(5)):
        assert repr((gradients.weight, gradients.metrics)) == repr((15.0, metrics | {"loss": 55 / 15}))


def test_exact_take_gets_only_the_metrics_of_its_gradients(make):
    acc = make.sparse("float32", (10, 1), compact=False)
    for loss in (1.0, 3.0):
        acc.worker(0).apply(one(0), metrics={"loss": loss})
    assert [acc.take_grad(1, exact=True).metrics["loss"] for _ in range(2)] == [1.0, 3.0]


def test_later_changes_to_the_mapping_do_not_count(make):
    acc, metrics = make_acc(make, 1), {"loss": 1.0}
    acc.worker(0).apply(one(0), metrics=metrics)
    metrics["loss"] = 2.0
    assert acc.take_grad(1).metrics == {"loss": 1.0}


@pytest.mark.parametrize(
    ("metrics", "words"),
    [
        (1.5, "metrics: expected a mapping"),
        ({"loss": np.ones(2)}, r"metrics\['loss'\]: expected one number, got an array of shape \[2\]"),
        ({"loss": "1"}, r"metrics\['loss'\]: expected a number, got '1'"),
        ({"loss": None}, r"metrics\['loss'\]: expected a number, got None"),
        ({"loss": 1j}, r"metrics\['loss'\]: expected a number"),
        ({"loss": 10**400}, r"metrics\['loss'\]: expected a float64"),
        ({3: 1.0}, "metrics: expected names of at most 256 printable characters, got 3"),
        ({"\ud800": 1.0}, "printable"),
        ({"x" * 257: 1.0}, "at most 256"),
        (dict.fromkeys(map(str, range(65)), 1.0), "metrics: expected at most 64 names, got 65"),
    ],
)
def test_invalid_metrics_change_nothing(make, metrics, words):
    acc = make_acc(make, 1)
    worker = acc.worker(0)
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match=words):
        worker.apply(one(0), metrics=metrics)
    assert worker.apply(one(0), metrics=dict.fromkeys(map(str, range(64)), 1.0))
    assert len(acc.take_grad(1).metrics) == 64


@pytest.mark.parametrize("max_norm", [None, 1.0])
def test_update_has_the_metrics_and_the_norm_before_clipping(make, max_norm):
    group = make.group(WEIGHTED)
    with gq.Parameters(group, gq.optim.SGD(1.0), max_norm=max_norm) as params:
        group.worker("w").apply(rows(5.0), metrics={"loss": 1e6})
        update = params.update(1, timeout=TIMEOUT)
    for record in (update, pickle.loads(pickle.dumps(update))):
        assert record == (0, 1, ("w",))
        assert (record.metrics, record.norm) == ({"loss": 1e6}, max_norm and 5.0)


def test_rounds_yield_the_metrics_of_a_dense_accumulator(make):
    acc = make.dense("float32", (1,), expected_workers=1, max_per_worker=1)
    with gq.SyncReplicas(acc, 1, num_workers=1, update=ignore) as sync:
        sync.worker(0).apply([1.0], metrics={"loss": 0.5})
        [update] = sync.rounds(1, TIMEOUT)
    assert (update.step, update.workers, update.metrics, update.norm) == (0, (0,), {"loss": 0.5}, None)


def merged(value, *weights):
    own = gq.AccumulatorGroup(WEIGHTED)
    for weight in weights:
        own.worker(0).apply(rows(value), weight=weight, metrics={"loss": value})
    return own.take(len(weights))


@pytest.mark.parametrize("through", ["worker", "group"])
def test_merged_gradient_keeps_its_weight(make, through):
    group = make.group(WEIGHTED)
    for name, gradients in enumerate([merged(1.0, 8, 8), merged(10.0, 1, 2).clip_by_norm(99.0)]):
        (group if through == "group" else group.worker(name)).apply(gradients)
    gradients = group.take(2)
    assert (gradients["emb"].values.item(), gradients.weight) == (46 / 19, 19)
    assert gradients.metrics == ({"loss": 46 / 19} if through == "worker" else {})


def test_merged_sparse_gradient_keeps_its_weight(make):
    acc = make.sparse("float64", (4, 1), reduction_type="MEAN_BY_WEIGHT")
    acc.worker(0).apply(merged(1.0, 8, 8)["emb"])
    acc.apply_indexed_slices_grad(merged(10.0, 1, 2)["emb"])
    assert acc.take_grad(2).values.item() == 46 / 19


def merged_dense(value, count):
    own = gq.ConditionalAccumulator("float64")
    for _ in range(count):
        own.apply_grad(value)
    return own.take_grad(count)


@pytest.mark.parametrize("shape", [(), (2,)])
def test_merged_dense_gradient_keeps_its_weight(make, shape):
    first, second = merged_dense(np.full(shape, 1.0), 16), merged_dense(np.full(shape, 10.0), 3)
    acc = make.dense("float64", reduction_type="MEAN_BY_WEIGHT")
    acc.worker(0).apply(first)
    acc.apply_grad(second)
    np.testing.assert_array_equal(acc.take_grad(2), np.full(shape, 46 / 19))


def test_weight_of_a_dense_take_ends_with_its_array():
    array = merged_dense([1.0], 3)
    key = id(array)
    assert (dense_weights.get_weight(array), dense_weights.get_weight(array.copy())) == (3, 1)
    del array
    assert key not in dense_weights._weights


def test_explicit_weight_and_metrics_replace_those_of_a_merged_gradient(make):
    group = make.group(WEIGHTED)
    group.worker(0).apply(merged(1.0, 8, 8), weight=1, metrics={"other": 2.0})
    gradients = group.take(1)
    assert (gradients.weight, gradients.metrics) == (1.0, {"other": 2.0})


def test_merged_gradient_counts_once_in_an_unweighted_mean(make):
    group = make.group({"emb": gq.SparseSpec("float64", (4, 1), "MEAN_BY_COUNT")})
    for name, gradients in enumerate([merged(1.0, 8, 8), merged(10.0, 1, 2)]):
        group.worker(name).apply(gradients)
    gradients = group.take(2)
    assert (gradients["emb"].values.item(), gradients.metrics) == (5.5, {"loss": 5.5})
