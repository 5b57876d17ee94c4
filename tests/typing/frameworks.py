"""Typed usage with the tensors and dtypes of frameworks, checked by mypy --strict."""

from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar, assert_type

import jax
import jax.numpy as jnp
import torch
from jax.experimental.sparse import BCOO

import gradquorum as gq

R = TypeVar("R")

weight = torch.zeros(5, 2)
acc = gq.SparseConditionalAccumulator(weight.dtype, weight.shape, accumulate_dtype=torch.float64)
acc.apply_grad(torch.tensor([0]), torch.ones(1, 2), torch.tensor([5, 2]), weight=torch.tensor(1.0))
acc.apply_indexed_slices_grad(weight.to_sparse(1))
gq.ConditionalAccumulator(torch.float32).apply_grad(weight)

table = jnp.zeros((5, 2))
acc = gq.SparseConditionalAccumulator(jnp.float32, table.shape, accumulate_dtype=table.dtype)
acc.apply_grad(jnp.array([0]), jnp.ones((1, 2)), jnp.array([5, 2]))
acc.apply_indexed_slices_grad(BCOO.fromdense(table, n_dense=1))

gq.SparseSpec(weight.dtype, weight.shape)
gq.shared_table(table.shape, table.dtype, consistent=True)[jnp.array([0])] = weight[:1]

keyed = gq.torch.KeyedEmbedding.from_pretrained([7], weight[:1], dtype=torch.float32)
assert_type(keyed.forward(torch.tensor([7])), torch.Tensor)
assert_type(gq.torch.KeyedEmbeddingBag(2).forward(torch.tensor([7]), torch.tensor([0])), torch.Tensor)
keyed([7])
keyed.assign(7, [1.0, 2.0])
assert 7 in keyed
keyed.remove({7})
model = torch.nn.Embedding(5, 2)
group, params = gq.torch.make_parameters(model, gq.optim.SGD(0.1), init={"weight": weight}, order="worker")
assert_type(gq.torch.Embedding(params, "weight").forward(torch.tensor([0])), torch.Tensor)
optimizer = gq.torch.optim.RowWiseAdagrad([{"params": model.parameters(), "lr": 0.1}])
gq.torch.WorkerPool(model, 2, target=gq.ray.Target(), optimizer=[optimizer, torch.optim.SGD(model.parameters())])
gq.torch.MicroBatchAccumulator(model.parameters(), 2, scaler=torch.GradScaler("cpu"))
gq.torch.apply_grad(gq.SyncReplicas(group, 1, num_workers=1, update=optimizer).worker(0), model)
gq.torch.apply_grad(group.worker(0), dict(model.named_parameters()), weight=2.0)
gq.torch.apply_grad(acc, model.weight.grad)
gq.torch.assign_grads(model.weight, acc.take_grad(1))
gq.torch.assign_grads(dict(model.named_parameters()), group.take(1))
gq.torch.assign_grads(dict(model.named_parameters()), gq.torch.take_grad(group, 1, device="cpu"))


class Transformation(NamedTuple):
    """The fields of `optax.GradientTransformation`."""

    init: Callable[[Any], Any]
    update: Callable[[Any, Any, Any], Any]


def with_optax(inner: Transformation) -> None:
    gq.jax.MultiSteps(gq.jax.MultiSteps(inner, 2), 2)
    gq.SyncReplicas(acc, 1, num_workers=1, update=inner, params=table)


gq.jax.apply_grad(acc, gq.jax.as_bcoo([0], table[:1], 5), local_step=jnp.array(0))
gq.jax.apply_grad(group, {"weight": (jnp.array([0]), table[:1])})
gq.jax.take_grad(group, 1, size={"weight": 4}, timeout=1)

dense = gq.ConditionalAccumulator("float32", (2,))
assert_type(gq.jax.take_grad(acc, 1, size=4), tuple[jax.Array, jax.Array])
assert_type(gq.jax.take_grad(dense, 1), jax.Array)
assert_type(gq.jax.take_grad(group, 1), dict[str, Any])
assert_type(gq.jax.take_grad(gq.attach("emb"), 1), Any)
assert_type(gq.jax.take_bcoo(acc, 1), BCOO)
assert_type(gq.jax.take_bcoo(dense, 1), jax.Array)
assert_type(gq.jax.take_bcoo(group, 1), dict[str, Any])
assert_type(gq.jax.take_bcoo(gq.attach("emb"), 1), Any)


def of_any_kind(loose: gq.ConditionalAccumulatorBase[Any], generic: gq.ConditionalAccumulatorBase[R]) -> None:
    assert_type(gq.jax.take_grad(loose, 1), Any)
    assert_type(gq.jax.take_bcoo(loose, 1), Any)
    jax.tree.leaves(gq.jax.take_grad(generic, 1))


def with_pytrees(steps: gq.jax.MultiSteps, tree: dict[str, jax.Array]) -> None:
    updates, state = steps.update(tree, steps.init(tree), tree)
    updates, state = steps.flush(state, tree)
    gq.jax.apply_updates(tree, updates)["table"].block_until_ready()
