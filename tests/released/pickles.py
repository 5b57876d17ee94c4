"""The contents of `formats/pickles`, which release 0.12.0 wrote: the values that the releases' archives lack."""

import pickle

import gradquorum as gq

KEYED = {"emb": gq.SparseSpec("float32", (None, 1), "SUM", keyed=True)}
ADDRESS = "/ADDRESS"
"""The placeholder for a server's address in pickled handles."""


def torch_report():
    from gradquorum.torch.explanation import ExchangeReport, Explanation, TableReport

    table = TableReport("users", (9, 2), 5, 3, 0.25, "a reason", num_fused_steps=1, rank=0)
    exchange = ExchangeReport(2, 5, 64.0, 72.0, None, "another reason", True, False, ("items",))
    return Explanation((table,), True, None, True, exchange, (TableReport("words", (0, 2), 5, 5, 0.0, None),))


def keras_report():
    from gradquorum.keras.report import Explanation, TableReport

    return Explanation((TableReport("users", (9, 2), "sparse updates", "a reason", "another", ("weight decay",)),))


def train_with_optax(num_batches, start=None):
    """Return the parameters and the optimizer's state after some batches, of which two make a step."""
    import jax.numpy as jnp
    import optax

    tx = gq.jax.MultiSteps(optax.adam(0.5), steps=2)
    params = {"table": jnp.ones((10, 1)), "bias": jnp.zeros(2)}
    params, state = start or (params, tx.init(params))
    for _ in range(num_batches):
        ids = jnp.array([7, state.mini_step])
        grads = {"table": gq.jax.as_bcoo(ids, params["table"][ids], 10), "bias": params["bias"] - 1}
        updates, state = tx.update(grads, state, params)
        params = gq.jax.apply_updates(params, updates)
    return params, state


def results_of_a_pool():
    """Return the pool's step and statistics, the group's statistics and the rows, after one step on a keyed table."""
    with gq.AccumulatorGroup(KEYED, order="worker", max_per_worker=1) as group:
        params = gq.Parameters(group, gq.optim.SGD(1.0))
        with gq.WorkerPool(group, 0, batches_per_step=2) as pool:
            for step in pool.apply(lambda id_: {"emb": ([id_], [[1.0]])}, [-5, 2**40]):
                params.update(step.num_batches)
            return step, pool.stats(), group.stats(), params.export_rows("emb")


def record(folder):
    things = {
        "torch_report": torch_report(),
        "keras_report": keras_report(),
        "optax_state": train_with_optax(2),
        "pool_results": results_of_a_pool(),
    }
    for name, thing in things.items():
        (folder / f"{name}.pickle").write_bytes(pickle.dumps(thing))
    with gq.Server() as server, gq.AccumulatorGroup(KEYED, shared_name="hashes", target=server.address) as group:
        handle = pickle.dumps(group, protocol=0).replace(server.address.encode(), ADDRESS.encode())
        (folder / "keyed_handle.pickle").write_bytes(handle)
    with gq.ray.local_cluster(num_cpus=2), gq.AccumulatorGroup(KEYED, shared_name="pickled", target="ray") as group:
        (folder / "ray_handle.pickle").write_bytes(pickle.dumps(group))
