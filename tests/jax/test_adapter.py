"""`gradquorum.jax`: applying and taking gradients, eagerly and in traced functions."""

import numpy as np
import pytest

import gradquorum as gq
from tests.support import Call, only_local, unchanged, wait_for_waiters

jax = pytest.importorskip("jax")
jnp = pytest.importorskip("jax.numpy")
gqj = pytest.importorskip("gradquorum.jax")

IDS = np.array([7, 1, 7], np.int32)
ROWS = np.arange(1, 7, dtype=np.float32).reshape(3, 2)
MERGED = np.array([[3, 4], [6, 8]])


def both(apply):
    """Parametrize a test with `run`, which leaves a function eager or wraps it in `jax.jit`."""
    return pytest.mark.parametrize("run", [lambda function: function, jax.jit], ids=["eager", "jit"])(apply)


def error_type(run):
    return gq.InvalidArgumentError if run is not jax.jit else jax.errors.JaxRuntimeError


@both
def test_apply_grad_accepts_a_sync_replicas_worker(run):
    options = {"expected_workers": 1, "max_per_worker": 1}
    group = gq.AccumulatorGroup({"table": gq.SparseSpec("float32", (10, 2))}, **options)
    acc = gq.SparseConditionalAccumulator("float32", (10, 2), **options)
    for where, grad in ((acc, (IDS, ROWS)), (group, {"table": (IDS, ROWS)})):
        with gq.SyncReplicas(where, 1, num_workers=1, update=print) as sync, sync.worker(0) as worker:
            worker.begin()
            assert run(lambda grad, worker=worker: gqj.apply_grad(worker, grad))(grad)


@both
@pytest.mark.parametrize("form", ["pair", "bcoo"])
def test_apply_grad_accepts_pairs_and_bcoo(make, run, form):
    acc = make.sparse("float32", (10, 2))

    def apply(ids, rows):
        grad = (ids, rows * 2) if form == "pair" else gqj.as_bcoo(ids, rows * 2, 10)
        return gqj.apply_grad(acc, grad, local_step=None)

    apply = run(apply)
    for _ in range(2):
        assert bool(apply(IDS, ROWS))
    taken = acc.take_grad(2, timeout=0)
    assert taken.num_gradients == 2
    np.testing.assert_array_equal(taken.values, 2 * MERGED)


@both
def test_apply_grad_accepts_a_dense_accumulator_a_worker_and_a_group(make, run):
    dense, acc = make.dense("float32", (2,)), make.sparse("float32", (10, 2))
    group = make.group({"emb": gq.SparseSpec("float32", (10, 2)), "bias": gq.DenseSpec("float32", (2,))})

    def apply(worker, x):
        accepted = gqj.apply_grad(dense, x[0]), gqj.apply_grad(worker, (IDS, x))
        return [bool(each) if run is not jax.jit else each for each in accepted] + [
            gqj.apply_grad(group, {"emb": gqj.as_bcoo(IDS, x, 10), "bias": x[1]}, worker="w", sequence=1) is not None
        ]

    with acc.worker("a") as worker:
        assert all(run(lambda x: apply(worker, x))(ROWS))
    jax.effects_barrier()
    np.testing.assert_array_equal(gqj.take_grad(dense, 1, timeout=0), [1, 2])
    np.testing.assert_array_equal(acc.take_grad(1, timeout=0).values, MERGED)
    taken = gqj.take_bcoo(group, 1, timeout=0)
    np.testing.assert_array_equal(taken["emb"].todense()[np.array([1, 7])], MERGED)
    np.testing.assert_array_equal(taken["bias"], [3, 4])


@both
def test_stale_gradient_is_dropped_and_local_step_can_be_traced(make, run):
    acc = make.sparse("float32", (10, 2))
    acc.set_global_step(3)

    def apply(step, rows):
        return gqj.apply_grad(acc, (IDS, rows), local_step=step)

    apply = run(apply)
    assert not bool(apply(2, ROWS))
    assert bool(apply(3, ROWS))
    assert acc.num_accumulated() == 1


@both
def test_invalid_gradient_raises_and_changes_nothing(make, run):
    acc = make.sparse("float32", (10, 2))

    def apply(ids, rows):
        return gqj.apply_grad(acc, (ids, rows))

    apply = run(apply)
    with unchanged(acc), pytest.raises(error_type(run), match="index is 10 exceeded 10"):
        jax.block_until_ready(apply(np.array([3, 10, 4]), ROWS))
    with unchanged(acc), pytest.raises(error_type(run), match="expected values dim 1 to be 2, got 1"):
        jax.block_until_ready(apply(IDS, ROWS[:, :1]))
    assert bool(apply(IDS, ROWS))


@both
def test_mapping_of_gradients_is_rejected_without_a_group(make, run):
    acc = make.sparse("float32", (10, 2))
    with unchanged(acc), pytest.raises(error_type(run), match="mapping of gradients requires a group"):
        jax.block_until_ready(run(lambda rows: gqj.apply_grad(acc, {"emb": (IDS, rows)}))(ROWS))


@only_local("it is JAX that orders")
def test_callbacks_run_once_each_and_in_order(make):
    acc = make.sparse("float32", (10, 1), compact=False)

    @jax.jit
    def scan(values):
        return jax.lax.scan(lambda n, v: (n + 1, gqj.apply_grad(acc, (jnp.array([3]), v[None, None]))), 0, values)

    _, accepted = scan(jnp.arange(1.0, 6.0))
    assert accepted.all()
    got = [acc.take_grad(1, timeout=0, exact=True).values.item() for _ in range(1)]
    acc.set_global_step(0)
    got += [acc.take_grad(1, timeout=0, exact=True).values.item() for _ in range(4)]
    assert got == [1, 2, 3, 4, 5]


@only_local("jit refuses before anything is sent")
def test_zero_copy_in_a_traced_function_and_vmap_are_rejected(make):
    acc = make.sparse("float32", (10, 2))
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match="copy=False"):
        jax.jit(lambda rows: gqj.apply_grad(acc, (IDS, rows), copy=False))(ROWS)
    with unchanged(acc), pytest.raises(ValueError, match="vmap"):
        jax.vmap(lambda row: gqj.apply_grad(acc, (IDS[:1], row[None])))(ROWS)


@only_local("large arrays cross a callback the same way for every target")
def test_large_gradient_is_applied_under_jit(make):
    acc = make.sparse("float32", (20_000, 64))
    rows = jnp.ones((20_000, 64))
    assert bool(jax.jit(lambda ids, rows: gqj.apply_grad(acc, (ids, rows * 2)))(jnp.arange(20_000), rows))
    np.testing.assert_array_equal(acc.take_grad(1, timeout=0).values, 2)


@pytest.mark.parametrize("dtype", ["float16", "bfloat16", "float32", "complex64"])
@pytest.mark.parametrize("size", [None, 2, 5])
def test_take_grad_keeps_the_dtype_and_pads_to_size(make, dtype, size):
    acc = make.sparse(dtype, (10, 2))
    gqj.apply_grad(acc, (IDS, jnp.asarray(ROWS).astype(dtype)))
    ids, rows = gqj.take_grad(acc, 1, timeout=0, size=size)
    assert isinstance(rows, jax.Array)
    assert rows.dtype.name == dtype
    assert ids.tolist() == [1, 7] + [10] * ((size or 2) - 2)
    table = jnp.zeros((10, 2), dtype).at[ids].add(rows, mode="drop")
    np.testing.assert_array_equal(np.asarray(table).astype(complex)[[1, 7]], MERGED)
    assert not np.asarray(table).astype(complex)[[0, 9]].any()


def test_take_grad_works_under_jit(make):
    acc = make.sparse("float32", (10, 2))

    @jax.jit
    def round_trip(rows):
        accepted = gqj.apply_grad(acc, (IDS, rows), local_step=None)
        return accepted, gqj.take_grad(acc, 1, size=3, timeout=10), gqj.as_bcoo(IDS, rows, 10)

    for factor in (1, 2):
        accepted, (ids, rows), _ = round_trip(ROWS * factor)
        assert bool(accepted)
        assert ids.tolist() == [1, 7, 10]
        np.testing.assert_array_equal(rows, factor * np.vstack([MERGED, [[0, 0]]]))
    assert acc.global_step == 2


def test_take_bcoo_works_under_jit(make):
    acc = make.sparse("float32", (10, 2))
    gqj.apply_grad(acc, (IDS, ROWS))
    dense = jax.jit(lambda: gqj.take_bcoo(acc, 1, size=4, timeout=0).todense() * 2)()
    np.testing.assert_array_equal(dense[np.array([1, 7])], 2 * MERGED)
    assert dense.sum() == 2 * MERGED.sum()


def test_take_grad_waits_for_the_quorum(make):
    acc = make.sparse("float32", (10, 2))
    call = Call(gqj.take_grad, acc, 2)
    wait_for_waiters(acc, 1)
    for _ in range(2):
        gqj.apply_grad(acc, (IDS, ROWS), local_step=None)
    np.testing.assert_array_equal(call.result()[1], MERGED)


@both
def test_take_grad_raises_and_keeps_the_round_if_size_is_too_small(make, run):
    acc = make.sparse("float32", (10, 2))
    gqj.apply_grad(acc, (IDS, ROWS))
    expected = jax.errors.JaxRuntimeError
    with pytest.raises(expected, match=r"a size of 2 or more \(the merged gradient's rows\), got 1"):
        jax.block_until_ready(run(lambda: gqj.take_grad(acc, 1, size=1, timeout=0))())
    assert acc.num_undelivered == 1
    np.testing.assert_array_equal(gqj.take_grad(acc, 1, timeout=0)[1], MERGED)
    assert acc.num_undelivered == 0


def test_take_grad_with_size_raises_and_keeps_the_round_on_a_row_shape_mismatch(make):
    acc = make.sparse("float32", (10,))
    acc.apply_grad(IDS, np.ones((len(IDS), 4), np.float32))
    with pytest.raises(jax.errors.JaxRuntimeError, match=r"expected rows of the declared shape \(\), got \(4,\)"):
        jax.block_until_ready(gqj.take_grad(acc, 1, size=8, timeout=0))
    assert acc.num_undelivered == 1


def test_take_grad_keeps_the_round_if_the_device_transfer_fails(make):
    acc = make.sparse("float32", (10, 2))
    gqj.apply_grad(acc, (IDS, ROWS))
    with jax.transfer_guard("disallow_explicit"), pytest.raises(jax.errors.JaxRuntimeError, match="Disallowed"):
        gqj.take_grad(acc, 1, timeout=0)
    assert acc.num_undelivered == 1


def test_as_bcoo_accepts_a_list_of_traced_ids():
    made = jax.jit(lambda first: gqj.as_bcoo([first, first + 1], jnp.ones((2, 1)), 10))(3)
    assert made.indices.ravel().tolist() == [3, 4]


def test_take_grad_raises_and_keeps_the_round_if_ids_need_x64(make):
    acc = make.sparse("float32", None)
    acc.apply_grad([2**40], [[1.0]])
    with pytest.raises(gq.InvalidArgumentError, match=r"got 1099511627776; set jax.config.update\(\"jax_enable_x64\""):
        gqj.take_grad(acc, 1, timeout=0)
    assert acc.num_undelivered == 1
    jax.config.update("jax_enable_x64", True)
    try:
        ids, _ = gqj.take_grad(acc, 1, timeout=0)
        assert ids.tolist() == [2**40]
    finally:
        jax.config.update("jax_enable_x64", False)


def test_take_grad_raises_and_keeps_the_round_if_negative_ids_need_x64(make):
    group = make.group({"table": gq.SparseSpec("float32", (None, 1), keyed=True)})
    group.apply({"table": ([5, 5 - 2**40], [[1.0], [2.0]])})
    with pytest.raises(gq.InvalidArgumentError, match=f"got {5 - 2**40}; set jax.config"):
        gqj.take_grad(group, 1, timeout=0)
    assert group.num_undelivered == 1


def test_take_grad_rejects_float64_without_x64_and_changes_nothing(make):
    acc = make.sparse("float64", (10, 2))
    acc.apply_grad(IDS, ROWS.astype(np.float64))
    with (
        unchanged(acc),
        pytest.raises(gq.InvalidDTypeError, match=r"float64 only with jax_enable_x64; set jax\.config\.update"),
    ):
        gqj.take_grad(acc, 1, timeout=0)


@pytest.mark.parametrize(
    ("ids", "rows", "words"),
    [
        ([1.5], [[1.0]], "ids: expected integers, got float32"),
        ([True], [[1.0]], "ids: expected integers, got bool"),
        ([[1]], [[1.0]], r"expected a vector of ids and one row per id, got shapes \(1, 1\)"),
        ([1, 2], [[1.0]], r"got shapes \(2,\) and \(1, 1\)"),
        ([1], 1.0, r"got shapes \(1,\) and \(\)"),
    ],
)
def test_as_bcoo_rejects_invalid_ids_and_rows(ids, rows, words):
    with pytest.raises(gq.InvalidArgumentError, match=words):
        gqj.as_bcoo(jnp.asarray(ids), rows, 10)
    assert gqj.as_bcoo([], jnp.zeros((0, 2)), 10).shape == (10, 2)


def test_invalid_arguments_are_rejected_and_change_nothing(make):
    acc = make.sparse("float32", None)
    group = make.group({"a": gq.SparseSpec("float32", (10, 2)), "b": gq.DenseSpec("float32", None)})
    acc.apply_grad(IDS, ROWS)
    group.apply({"a": (IDS, ROWS)})
    for call, words in [
        (lambda: gqj.take_grad(acc, 0), "must be positive"),
        (lambda: gqj.take_grad(acc, 1, size=-1), "size: expected 0 or more"),
        (lambda: gqj.take_grad(acc, 1, size=1.5), "size: expected an integer"),
        (lambda: gqj.take_grad(acc, 1, size=5), "needs a static result shape"),
        (lambda: gqj.take_bcoo(acc, 1), "shape includes the number of rows"),
        (lambda: jax.jit(lambda: gqj.take_grad(acc, 1))(), "size is required in a traced function"),
        (lambda: gqj.take_grad(group, 1, size={"c": 1}), r"a number for each of \['a'\]"),
        (lambda: gqj.take_grad(group, 1, size=5), "b: the size argument needs a static"),
        (lambda: jax.jit(lambda copy: gqj.apply_grad(acc, (IDS, ROWS), copy=copy))(True), "expected True in a traced"),
        (lambda: gqj.take_grad("acc", 1), "got str"),
        (lambda: gqj.apply_grad("acc", (IDS, ROWS)), "got str"),
        (lambda: gqj.apply_grad(group, (IDS, ROWS)), "pass a dict from member names"),
    ]:
        with unchanged(acc), unchanged(group), pytest.raises(gq.InvalidArgumentError, match=words):
            call()
    with unchanged(group), pytest.raises(gq.DeadlineExceededError):
        gqj.take_grad(group, 2, timeout=0)


def test_apply_and_take_work_when_implicit_transfers_are_disallowed(make, monkeypatch):
    monkeypatch.setattr("gradquorum.jax.tracing._outside", None)  # Reset the cache, as before the first call.
    acc = make.sparse("float32", (10, 2))
    grad = jax.device_put((IDS, ROWS))
    with jax.transfer_guard("disallow"):
        assert gqj.apply_grad(acc, grad, local_step=None)
        _, rows = gqj.take_grad(acc, 1)
    np.testing.assert_array_equal(rows, MERGED)


def test_64_bit_ids_are_rejected_instead_of_truncated_without_x64(make):
    acc = make.sparse("float32", (10, 1))
    ids, rows = np.array([2**32 + 5]), np.ones((1, 1), np.float32)
    with pytest.raises(gq.InvalidArgumentError, match="got 4294967301 to 4294967301; set jax"):
        gqj.as_bcoo(ids, rows, 10)
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match="got 4294967301 to 4294967301; set jax"):
        jax.jit(lambda rows: gqj.apply_grad(acc, (ids, rows)))(rows)
