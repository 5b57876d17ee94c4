"""Initial values follow their distribution, and depend only on the seed, member, id and column."""

import hashlib

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.init import Normal, Uniform

IDS = np.arange(4000)


@pytest.mark.parametrize("init", [Uniform(-1, 3), Normal(1, 2)], ids=repr)
def test_value_depends_only_on_seed_member_id_and_column(init):
    whole = init.draw(5, "emb", IDS, 16)
    np.testing.assert_array_equal(init.draw(5, "emb", np.array([3999, 7, 7]), 3), whole[[3999, 7, 7], :3])
    others = [init.draw(6, "emb", IDS, 16), init.draw(5, "emb2", IDS, 16), np.roll(whole, 1, 0), np.roll(whole, 1, 1)]
    for other in others:
        assert abs(np.corrcoef(whole.ravel(), other.ravel())[0, 1]) < 0.02


def test_uniform_fills_its_range_evenly():
    values = Uniform(-1, 3).draw(0, "emb", IDS, 25)
    counts, _ = np.histogram(values, 10, (-1, 3))
    assert counts.sum() == values.size
    np.testing.assert_allclose(counts, values.size / 10, rtol=0.04)


def test_normal_has_the_expected_quantiles():
    values = Normal(1, 2).draw(0, "emb", IDS, 25)
    np.testing.assert_allclose(
        np.quantile(values, [0.02275, 0.15866, 0.5, 0.84134, 0.97725]), [-3, -1, 1, 3, 5], atol=0.06
    )


def test_values_for_a_seed_are_stable_across_releases():
    """The expected values are computed independently, with Python integers."""

    def mix(bits):
        for shift, factor in ((30, 0xBF58476D1CE4E5B9), (27, 0x94D049BB133111EB)):
            bits = (bits % 2**64 ^ bits % 2**64 >> shift) * factor % 2**64
        return bits ^ bits >> 31

    key, golden = int.from_bytes(hashlib.sha256(b"3:emb").digest()[:8], "little"), 0x9E3779B97F4A7C15
    expected = [(mix(mix(9 * golden + key) + column * golden) >> 11) / 2**53 for column in (1, 2)]
    assert Uniform(0, 1).draw(3, "emb", np.array([9]), 2).tolist() == [expected]


@pytest.mark.parametrize(
    ("kind", "arguments"), [(Uniform, (1, 0)), (Uniform, (0, np.inf)), (Normal, (0, -1)), (Normal, ("0", 1))]
)
def test_invalid_distribution_parameters_are_rejected(kind, arguments):
    with pytest.raises(gq.InvalidArgumentError, match=f"{kind.__name__}: .*expected"):
        kind(*arguments)
