"""The Keras benchmark compares variants that train the same model."""

import numpy as np
import pytest

from benchmarks import bench_keras


def turns_with(**ours):
    turn = {"seconds": 0.2, "loss": 1.0, "peak_bytes": 2e9}
    return {variant: [turn] for variant in bench_keras.VARIANTS} | {"ours": [turn | ours]}


def test_speedup_is_the_rivals_time_divided_by_ours():
    figures = bench_keras.figures(turns_with(seconds=0.01))
    medians = {figure.what: figure.median for figure in figures if figure.case == "Keras"}
    assert medians == {"batch, ms": 200, "peak memory, MB": 2000, "the example's speedup": 20}


def test_variant_with_another_loss_is_rejected():
    with pytest.raises(AssertionError, match="the example: the loss differs"):
        bench_keras.figures(turns_with(loss=1.01))


@pytest.mark.frameworks
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_all_variants_are_timed_and_reach_the_same_loss():
    pytest.importorskip("tensorflow")
    from benchmarks import keras_fit

    ids = np.random.default_rng(0).integers(100, size=(24 * keras_fit.BATCH_SIZE, 16))
    turns = [keras_fit.timed_fit(keras_fit.model_of(one, 100), ids, ids[:, 0] % 26) for one in bench_keras.VARIANTS]
    assert min(turn["seconds"] for turn in turns) > 0
    np.testing.assert_allclose([turn["loss"] for turn in turns], turns[0]["loss"], rtol=1e-4)
