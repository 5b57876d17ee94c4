"""A traced apply runs after its function has returned, and must still carry the step that it was computed for."""

import contextlib

import jax
import jax.numpy as jnp
import pytest

import gradquorum as gq
import gradquorum.jax as gqj
from tests.support import TIMEOUT, wait_until

NUM_STEPS = 5


@jax.jit
def slow_rows(step):
    """Return the row `[step]`, after enough work that JAX dispatches the call asynchronously."""
    matrix = jax.lax.fori_loop(0, 20, lambda _, m: jnp.tanh(m @ m), jnp.full((200, 200), step + 1.0))
    return jnp.full((1, 1), step) + 0 * matrix[:1, :1]


@pytest.fixture
def acc():
    with gq.SparseConditionalAccumulator("float32", (5, 1), expected_workers=1, max_per_worker=1) as acc:
        yield acc


def worker_of(acc, kind):
    return acc.worker(0) if kind == "plain" else gq.SyncReplicas(acc, 1, num_workers=1, update=None).worker(0)


def take_all(acc):
    return [gradient.values.item() for gradient in acc.rounds(1, num_rounds=NUM_STEPS, timeout=TIMEOUT)]


@pytest.mark.parametrize("kind", ["plain", "replicas"])
@pytest.mark.parametrize("receiver", ["worker", "waiting worker", "accumulator"])
def test_each_round_gets_the_gradient_of_its_step(acc, run_thread, kind, receiver):
    def work():
        steps = []
        with worker_of(acc, kind) as worker:

            @jax.jit
            def submit(rows, step):
                if receiver == "accumulator":
                    return gqj.apply_grad(acc, (jnp.array([1]), rows), local_step=step, worker=0)
                return gqj.apply_grad(worker, (jnp.array([1]), rows), wait=receiver == "waiting worker")

            for step in worker:
                steps.append(step)
                submit(slow_rows(float(step)), step)
        return steps

    call = run_thread(work)
    assert take_all(acc) == list(range(NUM_STEPS))
    wait_until(acc.num_accumulated)
    acc.close()
    assert call.result() == list(range(NUM_STEPS + 1))


@pytest.mark.parametrize("quorum", ["all-1", "auto"])
@pytest.mark.parametrize("receiver", ["worker", "waiting worker", "accumulator"])
def test_queue_counts_each_batch_once(run_thread, quorum, receiver):
    def work(index):
        with sync.worker(index) as worker:

            @jax.jit
            def submit(batch, rows):
                if receiver == "accumulator":
                    return gqj.apply_grad(acc, (batch[None], rows), local_step=None, worker=index)
                return gqj.apply_grad(worker, (batch[None], rows), wait=receiver == "waiting worker")

            for batch in worker.batches():
                submit(batch, slow_rows(float(batch)))

    def update(gradient):
        counted.extend(zip(gradient.indices.tolist(), gradient.values.ravel().tolist(), strict=True))

    counted = []
    acc = gq.SparseConditionalAccumulator(
        "float32", (12, 1), reduction_type="SUM", expected_workers=3, max_per_worker=1
    )
    with gq.SyncReplicas(acc, quorum, num_workers=3, update=update) as sync:
        calls = [run_thread(work, index) for index in range(3)]
        acc.wait_for_workers(3, timeout=TIMEOUT)
        for end in 5, 12:
            sync.run(batches=end, timeout=TIMEOUT)
            assert sorted(counted) == [(batch, batch) for batch in range(end)]
    for call in calls:
        call.result()


def test_traced_apply_without_a_name_raises_in_a_loops_body(acc):
    submit = jax.jit(lambda rows: gqj.apply_grad(acc, (jnp.array([1]), rows)))
    with pytest.raises(gq.InvalidArgumentError, match="pass the worker"):
        for step in acc.worker(0):
            submit(slow_rows(float(step)))


@pytest.mark.parametrize("kind", ["plain", "replicas"])
def test_begin_and_leave_wait_for_the_traced_apply(acc, run_thread, kind):
    def work():
        with worker_of(acc, kind) as worker:
            submit = jax.jit(lambda rows: gqj.apply_grad(worker, (jnp.array([1]), rows)))
            for _ in range(2):
                submit(slow_rows(0.0))
                acc.take_grad(1, timeout=TIMEOUT)
                acc.publish()
                worker.begin()
            acc.set_global_step(3)
            acc.publish()
            submit(slow_rows(2.0))
            assert worker.begin() == 3
            assert acc.stats().stale == 1
            submit(slow_rows(3.0))
        assert acc.take_grad(1, timeout=0).values.item() == 3

    run_thread(work).result()


def test_close_before_the_traced_apply_ends_the_loop(acc, run_thread):
    def work():
        with acc.worker(0) as worker:
            submit = jax.jit(lambda rows: gqj.apply_grad(worker, (jnp.array([1]), rows)))
            for step in worker:
                steps.append(step)
                submit(slow_rows(0.0))
                acc.close()

    steps = []
    run_thread(work).result()
    assert steps == [0]


def test_close_before_a_traced_apply_in_the_workers_name_ends_the_loop(acc, run_thread):
    def work():
        submit = jax.jit(lambda rows: gqj.apply_grad(acc, (jnp.array([1]), rows), local_step=None, worker=0))
        with acc.worker(0) as worker:
            for _ in worker:
                acc.close()
                assert not submit(slow_rows(0.0))

    run_thread(work).result()


def compiled_apply(receiver):
    """Return a function that applies a gradient asynchronously. It has been compiled, and has run once."""
    options = {"local_step": None, "worker": 0} if isinstance(receiver, gq.SparseConditionalAccumulator) else {}
    submit = jax.jit(lambda rows: gqj.apply_grad(receiver, (jnp.array([1]), rows), **options))
    assert submit(slow_rows(0.0))
    return lambda: submit(slow_rows(0.0))


@pytest.mark.parametrize("kind", ["plain", "replicas"])
@pytest.mark.parametrize("receiver", ["worker", "accumulator"])
def test_later_applies_work_after_a_close_in_a_loop(acc, run_thread, kind, receiver):
    def work():
        with gq.SparseConditionalAccumulator("float32", (5, 1)) as other:
            later = compiled_apply(other)
            with worker_of(acc, kind) as worker:
                for _ in worker:
                    submit = compiled_apply(worker if receiver == "worker" else acc)
                    acc.close()
                    if receiver == "worker":
                        assert not submit()
                    else:
                        with contextlib.suppress(jax.errors.JaxRuntimeError):  # JAX may run the call synchronously.
                            submit()
            assert later()

    run_thread(work).result()


@pytest.mark.parametrize("call", ["apply", "take"])
def test_new_accumulator_works_after_a_traced_call_has_raised_for_a_close(run_thread, call):
    def work():
        with gq.SparseConditionalAccumulator("float32", (5, 1)) as closed:
            submit = compiled_apply(closed)
            take = jax.jit(lambda rows: rows + gqj.take_grad(closed, 1, size=1)[1])
            take(slow_rows(0.0)).block_until_ready()
        with pytest.raises(jax.errors.JaxRuntimeError, match="closed"):
            jax.block_until_ready(submit() if call == "apply" else take(slow_rows(0.0)))
        with gq.SparseConditionalAccumulator("float32", (5, 1)) as other:
            assert compiled_apply(other)()

    run_thread(work).result()


def test_error_for_a_close_names_the_cure_for_compiled_functions(run_thread):
    def work():
        with gq.SparseConditionalAccumulator("float32", (5, 1)) as other:
            later = compiled_apply(other)
            with gq.SparseConditionalAccumulator("float32", (5, 1)) as closed:
                submit = compiled_apply(closed)
            with pytest.raises(jax.errors.JaxRuntimeError, match=r"closed.* call jax.clear_caches"):
                jax.block_until_ready(submit())
            jax.clear_caches()
            assert later()

    run_thread(work).result()
