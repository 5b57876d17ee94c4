"""Specs and options are immutable, compare by value, and can be copied and pickled."""

import copy
import pickle

import pytest

import gradquorum as gq
from gradquorum.core.inputs.specs import AccumulatorSpec, Options
from gradquorum.ray import Target

SPECS = [gq.SparseSpec("float32", (None, 3), "SUM"), gq.DenseSpec("complex64"), gq.SparseSpec("bfloat16", (5,))]


def travelled(value):
    protocols = range(pickle.HIGHEST_PROTOCOL + 1)
    return [copy.copy(value), copy.deepcopy(value), *(pickle.loads(pickle.dumps(value, p)) for p in protocols)]


@pytest.mark.parametrize("spec", SPECS, ids=repr)
def test_spec_copies_pickles_and_compares_by_value(spec):
    assert all(other == spec and hash(other) == hash(spec) for other in travelled(spec))
    assert spec != gq.SparseSpec("float64", (None, 3), "SUM")
    assert spec != (spec.dtype, spec.shape, spec.reduction_type)


def test_sparse_and_dense_specs_with_the_same_arguments_differ():
    assert gq.SparseSpec("float32", (3,)) != gq.DenseSpec("float32", (3,))


def test_spec_is_immutable():
    spec = gq.SparseSpec("float32", (5, 1))
    for name in ("dtype", "shape", "reduction_type", "other"):
        with pytest.raises(AttributeError, match="is immutable"):
            setattr(spec, name, None)
        with pytest.raises(AttributeError):
            delattr(spec, name)
    assert spec == gq.SparseSpec("float32", (5, 1))


def test_options_can_be_copied_and_pickled():
    options = Options(order="worker", max_bytes=5, accumulate_dtype="float64")
    assert all(type(other) is Options and other == options for other in travelled(options))


def test_round_spec_can_be_copied_and_pickled():
    spec = AccumulatorSpec("AccumulatorGroup", dict(zip("abc", SPECS, strict=True)), Options())
    for other in travelled(spec):
        assert other == spec
        assert other.describe() == spec.describe()


def test_ray_target_can_be_copied_and_pickled():
    target = Target(3, {"num_cpus": 1}, "detached", bounds=[5, 9])
    assert [repr(other) for other in travelled(target)] == [repr(target)] * len(travelled(target))
