"""The options of a `Target` are checked, also against an accumulator that already exists."""

import itertools
import pickle

import pytest

import gradquorum as gq
from gradquorum.core.inputs.limits import MAX_SHARDS
from gradquorum.ray import Target
from tests.support import accept


def open_with(name, target):
    return gq.SparseConditionalAccumulator("float64", (100, 1), name, target=target)


@pytest.mark.ray
def test_second_handle_with_a_different_option_raises_and_changes_nothing(pooled, name, tmp_path):
    others = {
        "durability=None, folder=None, .* got durability='checkpoint'": Target(
            durability="checkpoint", folder=tmp_path
        ),
        "lifetime=None, .* got lifetime='detached'": Target(lifetime="detached"),
        "num_shards=2, .* got num_shards=3": Target(3),
        "num_shards=2, .* got num_shards=1": pickle.loads(pickle.dumps(Target(1))),
        r"bounds=None, .* got bounds=\(0,\)": Target(2, bounds=[0]),
        "resources={}, .* got resources={'memory': 1}": Target(resources={"memory": 1}),
        "direct=True, .* got direct=False": Target(direct=False),
    }
    with open_with(name, Target(2)) as first:
        accept(first, [3], [1.0])
        for words, other in others.items():
            with pytest.raises(gq.InvalidArgumentError, match=f"target: expected {words}"):
                open_with(name, other)
            with pytest.raises(gq.InvalidArgumentError, match=f"target: expected {words}"):
                gq.attach(name, other)
        assert first.close() == 1  # The rejected handles neither dropped the gradient nor keep the accumulator open.


@pytest.mark.ray
def test_second_handle_may_omit_or_repeat_options(ray_cluster, name, tmp_path):
    (tmp_path / "link").symlink_to(tmp_path / "saved")
    target = Target(2, lifetime="detached", durability="checkpoint", folder=tmp_path / "saved", bounds=[50])
    linked = Target(durability="checkpoint", folder=tmp_path / "link")
    first = open_with(name, target)
    try:
        accept(first, [3], [1.0])
        for same in ("ray", pickle.loads(pickle.dumps(Target(start_timeout=99))), Target(2), target, linked):
            with open_with(name, same) as second, pickle.loads(pickle.dumps(second)) as third:
                assert third.num_accumulated() == 1
        with pytest.raises(gq.InvalidArgumentError, match=r"expected folder='.*saved', .* got folder='.*other'"):
            open_with(name, Target(durability="checkpoint", folder=tmp_path / "other"))
    finally:
        gq.attach(name, "ray").close(for_all=True)
    with open_with(name, Target(1)) as replaced:  # This follows the error's advice.
        assert replaced.num_accumulated() == 0


@pytest.mark.parametrize("num_shards", [MAX_SHARDS + 1, 10**12])
def test_too_many_shards_are_refused(num_shards):
    assert Target(MAX_SHARDS).num_shards == MAX_SHARDS
    with pytest.raises(gq.InvalidArgumentError, match=f"num_shards: expected at most {MAX_SHARDS}"):
        Target(num_shards)


def test_folder_is_a_local_path(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("USERPROFILE", str(tmp_path))
    assert Target(durability="checkpoint", folder="~/run").folder == str(tmp_path / "run")
    with pytest.raises(gq.InvalidArgumentError, match=r"folder: .* got the URL"):
        Target(durability="checkpoint", folder="gs://bucket/run")


@pytest.mark.parametrize("bounds", [range(10**12), itertools.count()], ids=["range", "endless"])
def test_too_many_bounds_are_refused_without_reading_them(bounds):
    with pytest.raises(gq.InvalidArgumentError, match="bounds: expected 1 ascending ids for 2 shards"):
        Target(2, bounds=bounds)


@pytest.mark.parametrize(
    "option", ["num_shards", "resources", "lifetime", "bounds", "folder", "start_timeout", "direct"]
)
def test_deeply_nested_option_is_refused(option):
    nested = []
    for _ in range(100_000):
        nested = [nested]
    with pytest.raises(gq.InvalidArgumentError, match=f"^{option}"):
        Target(**{option: nested})
