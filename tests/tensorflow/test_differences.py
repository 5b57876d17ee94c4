"""Intentional differences from TensorFlow's classes, as listed in the manual and the docstrings.

Each test runs both implementations, so that we notice if TensorFlow changes.
"""

import re
import textwrap

import numpy as np
import pytest

import gradquorum as gq
from tests.interpreters import TENSORFLOW, run_python
from tests.support import INVALID_GRADIENTS
from tests.tensorflow.adapters import tensorflows_eager_accumulator

pytestmark = pytest.mark.filterwarnings("ignore::gradquorum.StaleGradientWarning")


@pytest.fixture(params=["eager", "graph", "graph with the store in Python"])
def apply_and_take(request, tf):
    """Return a function that applies gradients `(ids, values, options)`, and returns the taken rows or the error."""
    v1 = tf.compat.v1
    if "Python" in request.param:
        request.getfixturevalue("python_store")

    def run_in_graph(classes, gradients, num_required, kind, arguments):
        with v1.Graph().as_default(), v1.Session() as session:
            acc = getattr(classes, kind)(**arguments)
            applies = [acc.apply_grad(*gradient[:-1], **gradient[-1]) for gradient in gradients]
            take = acc.take_grad(num_required)
            try:
                for apply in applies:
                    session.run(apply)
                return session.run(take)
            except tf.errors.InvalidArgumentError as error:
                return error

    def run(classes, gradients, num_required=1, kind="SparseConditionalAccumulator", **arguments):
        arguments = {"dtype": tf.float32, **arguments}
        gradients = [gradient if isinstance(gradient[-1], dict) else (*gradient, {}) for gradient in gradients]
        if request.param != "eager" or classes is v1:  # TensorFlow's sparse class has no eager mode.
            result = run_in_graph(classes, gradients, num_required, kind, arguments)
        else:
            acc = getattr(classes, kind)(**arguments)
            try:
                for gradient in gradients:
                    acc.apply_grad(*gradient[:-1], **gradient[-1])
                result = acc.take_grad(num_required)
            except tf.errors.InvalidArgumentError as error:
                return error
        if isinstance(result, tuple):
            return list(zip(np.asarray(result[0]).tolist(), np.asarray(result[1]).ravel().tolist(), strict=True))
        return result

    return run


def test_repeated_ids_are_summed_unlike_in_tensorflow(tf, gqtf, apply_and_take):
    gradients = [([1, 1], [[1.0], [3.0]])]
    assert apply_and_take(tf.compat.v1, gradients) == [(1, 1.0), (1, 3.0)]
    assert apply_and_take(gqtf, gradients) == [(1, 4.0)]


def test_unsorted_ids_are_merged_correctly_unlike_in_tensorflow(tf, gqtf, apply_and_take):
    gradients = [([3, 1], [[30.0], [10.0]]), ([1, 3], [[1.0], [3.0]])]
    assert apply_and_take(tf.compat.v1, gradients, 2) == [(1, 1.0), (3, 16.5), (1, 10.0)]
    assert apply_and_take(gqtf, gradients, 2) == [(1, 5.5), (3, 16.5)]


@pytest.mark.parametrize("shape", [None, [5, 1]])
def test_negative_ids_are_rejected_unlike_in_tensorflow(tf, gqtf, apply_and_take, shape):
    gradients = [([-1], [[1.0]])]
    assert apply_and_take(tf.compat.v1, gradients, shape=shape) == [(-1, 1.0)]
    assert "index of slice 0 is negative" in str(apply_and_take(gqtf, gradients, shape=shape))


@pytest.mark.parametrize(("ids", "values", "words"), INVALID_GRADIENTS)
def test_invalid_stale_gradient_is_rejected_unlike_in_tensorflow(tf, gqtf, apply_and_take, ids, values, words):
    gradients = [([1], [[1.0]]), (ids, values, {"local_step": -1})]
    assert apply_and_take(tf.compat.v1, gradients, shape=[5, 1]) == [(1, 1.0)]
    assert words in str(apply_and_take(gqtf, gradients, shape=[5, 1]))


def test_grad_shape_is_validated_even_without_a_declared_shape(tf, gqtf, apply_and_take):
    gradients = [([1], [[1.0]], {"grad_shape": [5, 3]})]
    assert apply_and_take(tf.compat.v1, gradients) == [(1, 1.0)]
    assert "expected values dim 1 to be 3, got 1" in str(apply_and_take(gqtf, gradients))
    gradients = [([7], [[1.0]], {"grad_shape": [6, 1]})]
    assert apply_and_take(tf.compat.v1, gradients) == [(7, 1.0)]
    assert "index is 7 exceeded 6" in str(apply_and_take(gqtf, gradients))


def test_unknown_dims_in_grad_shape_are_accepted_unlike_in_tensorflow(tf, gqtf, apply_and_take):
    gradients = [([1], [[1.0]], {"grad_shape": [-1, 1]})]
    theirs = apply_and_take(tf.compat.v1, gradients, shape=[5, 1])
    assert "expected shape dim 0 to be 5, got -1" in str(theirs)
    assert apply_and_take(gqtf, gradients, shape=[5, 1]) == [(1, 1.0)]


@pytest.mark.parametrize("dtype", ["float32", "float64"])
def test_subnormals_are_kept_unlike_in_tensorflow(tf, gqtf, apply_and_take, dtype):
    small = float(np.finfo(dtype).smallest_normal)
    gradients = [([1], np.array([[value]], dtype)) for value in (small, -small / 2)]
    assert apply_and_take(tf.compat.v1, gradients, 2, dtype=tf.as_dtype(dtype)) == [(1, 0.0)]
    assert apply_and_take(gqtf, gradients, 2, dtype=tf.as_dtype(dtype)) == [(1, small / 4)]


def test_float16_sums_do_not_overflow_unlike_in_tensorflow(tf, gqtf, apply_and_take):
    gradients = [([1], np.float16([[40000]]))] * 2
    assert apply_and_take(tf.compat.v1, gradients, 2, dtype=tf.float16) == [(1, np.inf)]
    assert apply_and_take(gqtf, gradients, 2, dtype=tf.float16) == [(1, 40000.0)]


def test_float_ids_are_rejected_unlike_in_tensorflow(tf, gqtf, apply_and_take):
    assert apply_and_take(tf.compat.v1, [([3.7], [[1.0]])]) == [(3, 1.0)]
    try:
        refused = apply_and_take(gqtf, [([3.7], [[1.0]])])
    except TypeError as error:  # A graph raises this at build time.
        refused = error
    assert "expected integers, got float" in str(refused)


@pytest.mark.parametrize(
    ("ids", "options"),
    [(["1"], {}), ([1], {"local_step": "0"}), ([1], {"grad_shape": ["5", "1"]})],
    ids=["ids", "local_step", "grad_shape"],
)
def test_strings_in_integer_arguments_are_rejected_with_a_clear_error(tf, gqtf, apply_and_take, ids, options):
    gradients = [(ids, [[1.0]], options)]
    with pytest.raises(tf.errors.UnimplementedError, match="Cast string to int64 is not supported"):
        apply_and_take(tf.compat.v1, gradients)
    try:
        refused = apply_and_take(gqtf, gradients)
    except TypeError as error:  # A graph raises this at build time.
        refused = error
    assert re.search("expected (an integer|integers), got", str(refused))


@pytest.mark.parametrize("grad_shape", [5, [[5, 1]]])
def test_non_vector_grad_shape_is_rejected_unlike_in_tensorflow(tf, gqtf, apply_and_take, grad_shape):
    gradients = [([1], [[1.0]], {"grad_shape": grad_shape})]
    assert apply_and_take(tf.compat.v1, gradients) == [(1, 1.0)]
    assert re.search(r"grad_shape(\[0\] must be scalar|: expected a vector)", str(apply_and_take(gqtf, gradients)))


@pytest.mark.parametrize(
    ("arguments", "kind", "theirs", "ours"),
    [
        ({"dtype": "string"}, TypeError, "DataType string not in list of allowed values", "expected one of float16"),
        ({"reduction_type": "MAX"}, ValueError, "Attr 'reduction_type' of", r"expected one of \('MEAN'"),
    ],
)
def test_error_for_an_invalid_dtype_or_reduction_type_lists_the_valid_ones(
    tf, gqtf, apply_and_take, arguments, kind, theirs, ours
):
    with pytest.raises(kind, match=theirs):
        apply_and_take(tf.compat.v1, [([1], [[1.0]])], **arguments)
    with pytest.raises((kind, tf.errors.InvalidArgumentError), match=ours):
        apply_and_take(gqtf, [([1], [[1.0]])], **arguments)


def test_sparse_accumulator_supports_eager_mode_unlike_tensorflows(tf, gqtf):
    with pytest.raises(RuntimeError, match="does not support eager execution"):
        tf.compat.v1.SparseConditionalAccumulator(tf.float32)
    assert int(gqtf.SparseConditionalAccumulator(tf.float32).num_accumulated()) == 0


def test_stale_default_local_step_warns_unlike_in_tensorflow(tf, gqtf):
    acc = gqtf.SparseConditionalAccumulator(tf.float32)
    acc.apply_grad([1], [[1.0]])
    acc.take_grad(1)
    with pytest.warns(gq.StaleGradientWarning):
        acc.apply_grad([1], [[1.0]])
    assert int(acc.num_accumulated()) == 0

    v1 = tf.compat.v1
    with v1.Graph().as_default(), v1.Session() as session:
        theirs = v1.SparseConditionalAccumulator(tf.float32)
        apply, take, count = theirs.apply_grad([1], [[1.0]]), theirs.take_grad(1), theirs.num_accumulated()
        session.run(apply)
        session.run(take)
        session.run(apply)  # TensorFlow drops this gradient silently.
        assert session.run(count) == 0


def test_name_is_kept_in_eager_mode_unlike_in_tensorflow(tf, gqtf):
    assert tensorflows_eager_accumulator(tf, tf.float32, name="scope/Q").name == ""
    assert gqtf.ConditionalAccumulator(tf.float32, name="scope/Q").name == "Q"


def test_shared_name_with_another_spec_is_rejected_unlike_in_tensorflow(tf, gqtf):
    keep = gqtf.SparseConditionalAccumulator(tf.float32, [5, 1], shared_name="test-difference")
    with pytest.raises(tf.errors.InvalidArgumentError, match=r"float32.*float64"):
        gqtf.SparseConditionalAccumulator(tf.float64, [5, 1], shared_name="test-difference")
    assert int(keep.num_accumulated()) == 0

    v1 = tf.compat.v1
    with v1.Graph().as_default(), v1.Session() as session:
        one = v1.SparseConditionalAccumulator(tf.float32, [5, 1], shared_name="q")
        two = v1.SparseConditionalAccumulator(tf.float64, [7, 1], shared_name="q")
        session.run(one.apply_grad([1], [[1.0]]))
        assert session.run(two.num_accumulated()) == 1  # TensorFlow shares the accumulator despite the mismatch.


def test_flat_empty_gradient_is_accepted_unlike_in_tensorflow(tf, gqtf, apply_and_take):
    gradients = [([1], [[1.0]]), (np.zeros(0, np.int64), np.zeros(0, np.float32))]
    theirs = apply_and_take(tf.compat.v1, gradients, 2, shape=[5, 1])
    assert "expected values rank 2, got 1" in str(theirs)
    assert apply_and_take(gqtf, gradients, 2, shape=[5, 1]) == [(1, 1.0)]
    assert "expected values rank at least 2, got 1" in str(apply_and_take(tf.compat.v1, gradients[1:], shape=[5, 1]))
    assert apply_and_take(gqtf, gradients[1:], shape=[5, 1]) == []


def test_empty_dense_shape_means_unconstrained_only_in_eager_mode(tf, gqtf, apply_and_take, request):
    options = {"kind": "ConditionalAccumulator", "shape": []}
    with pytest.raises(ValueError, match="incompatible"):
        apply_and_take(tf.compat.v1, [([1.0, 2.0],)], **options)
    if "[eager]" in request.node.name:
        assert apply_and_take(gqtf, [([1.0, 2.0],)], **options).numpy().tolist() == [1.0, 2.0]
    else:
        with pytest.raises(ValueError, match="incompatible"):
            apply_and_take(gqtf, [([1.0, 2.0],)], **options)


@pytest.mark.long
def test_wrong_value_dtype_raises_where_tensorflow_crashes(tf, gqtf):
    script = textwrap.dedent(
        """
        import numpy as np, tensorflow as tf
        with tf.Graph().as_default(), tf.compat.v1.Session() as session:
            acc = tf.compat.v1.SparseConditionalAccumulator(tf.float32)
            apply = acc.apply_grad([1], np.ones((1, 1), np.uint64))
            session.run(apply)
            session.run(apply)
        print("alive")
        """
    )
    done = run_python("-c", script, preload=TENSORFLOW, status=None)
    assert done.returncode != 0
    assert "alive" not in done.stdout
    acc = gqtf.SparseConditionalAccumulator(tf.float32)
    for _ in range(2):
        with pytest.raises(tf.errors.InvalidArgumentError, match=r"float32.*uint64"):
            acc.apply_grad([1], np.ones((1, 1), np.uint64))


@pytest.mark.parametrize("name", ["bfloat16", "complex64", "complex128"])
def test_bfloat16_and_complex_are_supported_unlike_in_tensorflow(tf, gqtf, apply_and_take, name):
    gradients = [([1], tf.constant([[2]], tf.as_dtype(name)).numpy())]
    assert "No OpKernel was registered" in str(apply_and_take(tf.compat.v1, gradients, dtype=name))
    ((row, value),) = apply_and_take(gqtf, gradients, dtype=name)
    assert (row, complex(value)) == (1, 2)


def test_integer_sums_are_supported_unlike_in_tensorflow(tf, gqtf, apply_and_take):
    gradients = [([1], np.int64([[2]]))] * 2
    options = {"dtype": tf.int64, "reduction_type": "SUM", "num_required": 2}
    assert "No OpKernel was registered" in str(apply_and_take(tf.compat.v1, gradients, **options))
    assert apply_and_take(gqtf, gradients, **options) == [(1, 4)]


def test_mean_by_count_is_supported_unlike_in_tensorflow(tf, gqtf, apply_and_take):
    gradients = [([1], [[2.0]]), ([2], [[2.0]])]
    options = {"num_required": 2, "reduction_type": "MEAN_BY_COUNT"}
    with pytest.raises(ValueError, match="MEAN_BY_COUNT"):
        apply_and_take(tf.compat.v1, gradients, **options)
    assert apply_and_take(gqtf, gradients, **options) == [(1, 1.0), (2, 1.0)]


def test_gradient_with_a_vector_local_step_is_not_counted_unlike_in_tensorflow(tf, gqtf, in_graph):
    v1 = tf.compat.v1
    counts = []
    with in_graph.build():
        made = [classes.SparseConditionalAccumulator(tf.float32) for classes in (v1, gqtf)]
        step = v1.placeholder(tf.int64)
        ops = [(acc.apply_grad([1], [[1.0]], local_step=step), acc.num_accumulated()) for acc in made]
    with in_graph.session() as session:
        for apply, count in ops:
            with pytest.raises(tf.errors.InvalidArgumentError, match="local_step must be scalar"):
                session.run(apply, {step: [3]})
            counts.append(int(session.run(count)))
    assert counts == [1, 0]


@pytest.mark.parametrize("reduction_type", [None, b"MEAN"])
def test_non_string_reduction_type_is_rejected_unlike_in_tensorflow(tf, gqtf, apply_and_take, reduction_type):
    gradients, options = [([1], [[2.0]])] * 2, {"num_required": 2, "reduction_type": reduction_type}
    assert apply_and_take(tf.compat.v1, gradients, **options) == [(1, 2.0)]  # TensorFlow uses MEAN.
    try:
        refused = apply_and_take(gqtf, gradients, **options)
    except (ValueError, tf.errors.InvalidArgumentError) as error:
        refused = error
    assert "reduction_type: expected one of ('MEAN', 'SUM'" in str(refused)


def test_integer_shape_means_one_dimension_as_in_tensorflow(tf, gqtf, apply_and_take):
    for classes in (tf.compat.v1, gqtf):
        assert "index is 5 exceeded 5" in str(apply_and_take(classes, [([5], [1.0])], shape=5))
