"""Eager mode: calls take effect immediately, and use TensorFlow's tensors, errors and dtypes."""

import numpy as np
import pytest

import gradquorum as gq
from tests.support import wait_for_waiters
from tests.tensorflow.adapters import tensorflows_eager_accumulator


def test_indexed_slices_with_repeated_ids_are_summed(tf, gqtf):
    acc = gqtf.SparseConditionalAccumulator(tf.float32, shape=[5, 1])
    slices = tf.IndexedSlices(tf.constant([[1.0], [2.0], [4.0]]), tf.constant([3, 1, 3]), tf.constant([5, 1]))
    assert acc.apply_indexed_slices_grad(slices) is None
    count = acc.num_accumulated()
    assert (count.dtype, int(count)) == (tf.int32, 1)
    taken = acc.take_indexed_slices_grad(1)
    assert isinstance(taken, tf.IndexedSlices)
    assert taken.indices.numpy().tolist() == [1, 3]
    assert taken.values.numpy().tolist() == [[2.0], [5.0]]
    assert taken.dense_shape.numpy().tolist() == [5, 1]


def test_embedding_gradient_from_a_tape_is_accepted(tf, gqtf):
    table = tf.Variable(tf.ones([5, 2]))
    with tf.GradientTape() as tape:
        loss = tf.reduce_sum(tf.gather(table, [4, 1, 4]))
    acc = gqtf.SparseConditionalAccumulator(table.dtype, table.shape)
    acc.apply_indexed_slices_grad(tape.gradient(loss, table), local_step=tf.Variable(0, dtype=tf.int64))
    indices, values, shape = acc.take_grad(tf.constant(1))
    assert indices.numpy().tolist() == [1, 4]
    assert values.numpy().tolist() == [[1.0, 1.0], [2.0, 2.0]]
    assert shape.numpy().tolist() == [5, 2]


@pytest.mark.parametrize("name", ["float16", "bfloat16", "float32", "float64", "complex64", "complex128"])
def test_take_grad_keeps_the_dtype(tf, gqtf, name):
    dtype = tf.as_dtype(name)
    acc = gqtf.SparseConditionalAccumulator(dtype)
    acc.apply_grad([2, 2], tf.cast([[1], [2]], dtype))
    acc.apply_grad([2], [[5]])
    _, values, _ = acc.take_grad(2)
    assert values.dtype == dtype
    assert complex(values[0, 0].numpy()) == 4


def test_wrong_value_dtype_is_rejected_with_a_hint_to_use_tf_cast(tf, gqtf):
    for acc, error in (
        (gqtf.SparseConditionalAccumulator(tf.float32), tf.errors.InvalidArgumentError),
        (gq.SparseConditionalAccumulator(tf.float32), gq.InvalidDTypeError),
    ):
        with pytest.raises(error, match=r"float64; use tf\.cast\(values, tf\.float32\)"):
            acc.apply_grad([1], tf.ones([1, 1], tf.float64))


def test_symbolic_tensors_are_rejected_with_the_alternative(tf):
    acc = gq.SparseConditionalAccumulator(tf.float32)
    with tf.Graph().as_default():
        for ids, rows in (([1], tf.ones([1, 1])), (tf.constant([1]), [[1.0]])):
            with pytest.raises(gq.InvalidArgumentError, match=r"use the accumulators of gradquorum\.tensorflow"):
                acc.apply_grad(ids, rows)
    assert acc.num_accumulated() == 0


@pytest.mark.parametrize(
    ("call", "error", "words"),
    [
        (lambda acc: acc.apply_grad([9], [[1.0]]), "InvalidArgumentError", "index of slice 0 exceeded limits of shape"),
        (lambda acc: acc.apply_grad([1], np.ones((1, 1))), "InvalidArgumentError", "float64"),
        (lambda acc: acc.apply_grad([1.5], [[1.0]]), "InvalidArgumentError", "expected integers"),
        (lambda acc: acc.take_grad(0), "InvalidArgumentError", "num_required must be positive, but was 0"),
    ],
)
def test_invalid_arguments_raise_tensorflows_errors(tf, gqtf, call, error, words):
    acc = gqtf.SparseConditionalAccumulator(tf.float32, shape=[5, 1])
    with pytest.raises(getattr(tf.errors, error), match=words):
        call(acc)
    assert int(acc.num_accumulated()) == 0


def test_dense_gradient_in_place_of_slices_is_rejected_with_the_alternative(tf, gqtf):
    acc = gqtf.SparseConditionalAccumulator(tf.float32, shape=[5, 1])
    words = (
        "expected tf.IndexedSlices, got EagerTensor; pass ids and rows to apply_grad, or use a ConditionalAccumulator"
    )
    with pytest.raises(tf.errors.InvalidArgumentError, match=words):
        acc.apply_indexed_slices_grad(tf.ones([5, 1]))
    with tf.Graph().as_default(), pytest.raises(tf.errors.InvalidArgumentError, match=r"expected tf\.IndexedSlices"):
        gqtf.SparseConditionalAccumulator(tf.float32).apply_indexed_slices_grad(tf.ones([5, 1]))


def test_sparse_tensor_in_place_of_slices_is_rejected(tf, gqtf):
    acc = gqtf.SparseConditionalAccumulator(tf.float32, shape=[5, 1])
    with pytest.raises(tf.errors.InvalidArgumentError, match="got SparseTensor"):
        acc.apply_indexed_slices_grad(tf.sparse.from_dense([[1.0], [0.0]]))


@pytest.mark.parametrize("shape", [None, [2]])
def test_dense_tensor_of_another_dtype_is_rejected_as_by_tensorflow(tf, gqtf, shape):
    acc = gqtf.ConditionalAccumulator(tf.float32, shape)
    with pytest.raises(ValueError, match="Tensor conversion requested dtype float32 for Tensor with dtype float64"):
        acc.apply_grad(tf.constant([1e300, 2.0], tf.float64))


def test_unknown_reduction_is_rejected_as_by_tensorflow(tf, gqtf):
    for classes in (gqtf, tf.compat.v1):
        with pytest.raises(tf.errors.InvalidArgumentError, match="Invalid"):
            classes.ConditionalAccumulator(tf.float32, reduction_type="Invalid")


def test_take_waits_for_other_threads(tf, gqtf, run_thread):
    acc = gqtf.SparseConditionalAccumulator(tf.float32)
    taking = run_thread(acc.take_grad, 1)
    wait_for_waiters(acc.accumulator_ref, 1)
    acc.apply_grad([1], [[1.0]])
    assert taking.result().indices.numpy().tolist() == [1]


def test_closing_the_accumulator_cancels_a_waiting_take(tf, gqtf, run_thread):
    acc = gqtf.SparseConditionalAccumulator(tf.float32)
    taking = run_thread(acc.take_grad, 1)
    wait_for_waiters(acc.accumulator_ref, 1)
    acc.accumulator_ref.close()
    error = taking.error()
    assert isinstance(error, tf.errors.CancelledError)
    assert "TakeGrad operation was cancelled" in error.message
    with pytest.raises(tf.errors.FailedPreconditionError):
        acc.num_accumulated()


def test_values_of_a_result_are_not_copied(tf, gqtf, monkeypatch):
    seen = []
    take = gq.SparseConditionalAccumulator._build
    monkeypatch.setattr(gq.SparseConditionalAccumulator, "_build", lambda *args: seen.append(take(*args)) or seen[-1])
    acc = gqtf.SparseConditionalAccumulator(tf.float32)
    acc.apply_grad(np.arange(1000), np.ones((1000, 64), np.float32))
    _, values, _ = acc.take_grad(1)
    if seen[0].values.ctypes.data % 64 == 0:  # TensorFlow avoids the copy only for memory with this alignment.
        assert np.asarray(values).ctypes.data == seen[0].values.ctypes.data
    assert float(tf.reduce_sum(values)) == 64000


def test_round_is_kept_if_the_conversion_to_tensors_fails(tf, gqtf, monkeypatch):
    def fail(array):
        raise tf.errors.ResourceExhaustedError(None, None, "no memory on that device")

    acc = gqtf.SparseConditionalAccumulator(tf.float32)
    acc.apply_grad([1], [[1.0]])
    with monkeypatch.context() as patch, pytest.raises(tf.errors.ResourceExhaustedError):
        patch.setattr("gradquorum.tensorflow.eager.backend.as_tensor", fail)
        acc.take_grad(1)
    assert acc.accumulator_ref.num_undelivered == 1
    assert acc.take_grad(1).indices.numpy().tolist() == [1]


def test_dense_accumulator_behaves_like_tensorflows(tf, gqtf):
    acc = gqtf.ConditionalAccumulator(tf.float32, shape=[2])
    theirs = tensorflows_eager_accumulator(tf, tf.float32, shape=[2])
    for each in (acc, theirs):
        assert each.apply_grad([1.0, 2.0]) is None
        each.apply_grad(tf.constant([3.0, 4.0]))
        with pytest.raises(ValueError, match=r"Shapes \(3,\) and \(2,\) are incompatible"):
            each.apply_grad(np.ones(3, np.float32))
        assert each.take_grad(2).numpy().tolist() == [2.0, 3.0]
        assert int(each.num_accumulated()) == 0


def test_keras_variables_are_accepted_as_arguments(tf, gqtf):
    keras = pytest.importorskip("keras")
    variable = getattr(keras, "Variable", tf.Variable)  # Keras 2 uses TensorFlow's variables.
    optimizer = keras.optimizers.SGD(0.1)
    optimizer.build([variable([1.0])])
    acc = gqtf.SparseConditionalAccumulator(tf.float32, [5, 2])
    optimizer.iterations.assign(3)
    acc.set_global_step(optimizer.iterations)
    assert acc.accumulator_ref.global_step == 3
    acc.apply_grad(variable([1], dtype="int64"), variable([[1.0, 2.0]]), local_step=optimizer.iterations)
    acc.apply_grad([1], [[9.0, 9.0]], local_step=variable(2, dtype="int64"))
    assert int(acc.num_accumulated()) == 1
    assert acc.take_grad(variable(1, dtype="int32")).values.numpy().tolist() == [[1.0, 2.0]]
