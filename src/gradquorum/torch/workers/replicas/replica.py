"""`make_replica` and `fetch`.

A replica stores no embedding table. It looks up the rows that a batch needs, and fetches dense parameters in full.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import Any, TypeVar, cast

import numpy as np
import torch
from numpy.typing import NDArray

from gradquorum.api.parameters import Parameters
from gradquorum.core.engine import get_engine
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch._compat import unguarded
from gradquorum.torch.nn.base import AbstractEmbedding
from gradquorum.torch.sharding.weight import fetching, groups_in
from gradquorum.torch.survey import EMBEDDINGS, check_model
from gradquorum.torch.weights.base import MemberWeight
from gradquorum.torch.weights.keyed.weight import KeyedWeight
from gradquorum.torch.weights.placeholders.table import Fetched
from gradquorum.torch.workers.replicas.buffers import (
    CurrentBuffers,
    ReplicaBuffer,
    match_buffers,
    submitted_buffers,
    watch_constants,
)
from gradquorum.torch.workers.replicas.copying import copy_with
from gradquorum.torch.workers.replicas.dense import DenseLayers, DenseWeight, HeldForward, has_values, lost_write
from gradquorum.torch.workers.replicas.entries import entry_of
from gradquorum.torch.workers.replicas.parameters import UNFREEZE_FIRST, find_tables, match_members
from gradquorum.torch.workers.replicas.table import TableWeight

M = TypeVar("M", bound=torch.nn.Module)

_ATTRIBUTE = "_gradquorum_dense"
"""The attribute in which a replica stores its `DenseLayers`, the object that fetches and caches its dense weights."""
_ONE_READ = (torch.nn.Linear, torch.nn.LayerNorm, *EMBEDDINGS)
"""Layers that read all their weights in one operation, and so need only one lookup.

In other layers, we wrap `forward` in `HeldForward`, which fetches all dense weights at once and caches them.
"""


def make_replica(model: M, params: Parameters, *, whole: Iterable[str] = ()) -> M:
    """Return a copy of a model, of the same class, that reads its current weights from `params`.

    The replica's embeddings are gradquorum's `Embedding` and `EmbeddingBag`, and no table is copied. Modifying a
    parameter, even with `load_state_dict`, raises an error. Its `state_dict` has the keys of the model's, and so needs
    the memory for all tables.

    Dense parameters are fetched once and cached during a forward pass of the replica. They are also cached during a
    ``with fetch(...)`` block, and during a step of our training loop, `SyncReplicas`. At any other time, each read of a
    dense parameter fetches it again. A fetch does not update views that you took earlier, such as ``weight.data``.

    Buffers that are in `params` are fetched with the dense parameters, and `apply_grad` submits their changes. Other
    buffers and frozen parameters are copied from the model. Parameter hooks run in each replica, on that replica's
    gradient. A replica can be sent to another process if `params` and those hooks can. Sending a replica through
    `multiprocessing` moves its copied buffers to shared memory, as for any tensor.

    Args:
        model: the model from which `params` was created, or one with the same structure. Its parameters may all be on
            ``meta``. It is not modified, and may already contain gradquorum's modules.
        params: the `Parameters`, or the read-only object that a worker has received or attached.
        whole: the names of embeddings to treat as dense layers. They are not replaced, and their whole table is
            fetched. Use this if the model computes with their `weight` directly. An embedding whose weight is tied to
            another kind of layer is always treated this way.

    Raises:
        InvalidArgumentError: the model does not match the parameters, or has a part that cannot be copied.

    Threads:
        Give each thread a replica of its own.

    Example:
        >>> import torch, gradquorum as gq, gradquorum.torch as gqt
        >>> model = torch.nn.Sequential(torch.nn.Embedding(1000, 2), torch.nn.Linear(2, 1))
        >>> group, params = gqt.make_parameters(model, gq.optim.Adagrad(0.05))
        >>> replica = gqt.make_replica(model, params)
        >>> replica(torch.tensor([7, 3])).sum().backward()
        >>> gqt.apply_grad(group, replica, local_step=0)
        ApplyReceipt(ACCEPTED, step=0, num_accumulated=1)
        >>> _ = params.update(1)
        >>> gqt.load_parameters(model, params)
        >>> torch.equal(model(torch.tensor([7])), replica(torch.tensor([7])))
        True
    """
    check_model(model)
    if _find_dense(model) is not None:
        raise InvalidArgumentError(
            "model: expected an ordinary model, got a replica; to copy a replica, use copy.deepcopy"
        )
    for name, buffer in model.named_buffers():
        if buffer.is_meta:
            raise InvalidArgumentError(f"model: {name}: this buffer is on the meta device and has no values")
    named = {name: one for name, one in model.named_parameters() if not isinstance(one, TableWeight)}
    members = match_members(named, params)
    tables = find_tables(model).keys() - _weights_of(model, whole)
    dense, weights = DenseLayers(params), dict[str, MemberWeight]()
    for name, member in members.items():
        one = named[name]
        if id(one) in tables:
            weights[name] = TableWeight(params, member, one.requires_grad)
            if isinstance(one, KeyedWeight):
                vars(weights[name])["keying"] = one.own.table.keying  # The replica's `state_dict` includes it.
        else:
            weights[name] = DenseWeight(dense, member, one, one.requires_grad)
    replica: M = copy_with(model, weights)
    setattr(replica, _ATTRIBUTE, dense)
    buffers = match_buffers(replica, params)
    for member, place in buffers.items():
        ReplicaBuffer(dense, member, place)
    watch_constants(replica, dense, buffers.values())
    owners = {id(module) for place in buffers.values() for module, _ in place.owners}
    for module in replica.modules():
        has_weights = any(isinstance(one, DenseWeight) for one in module.parameters())
        has_buffers = not owners.isdisjoint(map(id, module.modules()))
        if has_weights:
            module.register_load_state_dict_pre_hook(_check_state)
            module.register_state_dict_post_hook(_follow_parameters)
        needs_hold = has_buffers or (has_weights and type(module) not in _ONE_READ)
        if needs_hold and type(module).forward is not torch.nn.Module.forward:
            module.forward = HeldForward(dense, module)
    if buffers:
        vars(replica)["named_buffers"] = CurrentBuffers(dense, replica)
    return replica


def _follow_parameters(module: torch.nn.Module, state: dict[str, object], prefix: str, _: object) -> None:
    """Replace the `state_dict` entries of a module's own dense weights, which a later fetch would not update."""
    for name, weight in module.named_parameters(recurse=False, remove_duplicate=False):
        if isinstance(weight, DenseWeight) and state.get(prefix + name, weight) is not weight:
            state[prefix + name] = entry_of(weight.layers.params, weight.member, weight)


def _check_state(module: Any, state: Mapping[str, Any], prefix: str, *_: Any) -> None:
    """Reject a `load_state_dict` that would change a dense weight, before any part of the module is loaded."""
    for name, weight in module.named_parameters(remove_duplicate=False):
        values = state.get(prefix + name)
        if isinstance(weight, DenseWeight) and isinstance(values, torch.Tensor) and not has_values(weight, values):
            raise lost_write(weight.member)


def _weights_of(model: Any, whole: Any) -> set[int]:
    """Return the Python `id()` of the weight of each embedding that is listed in `whole`."""
    known = {path: one for path, one in model.named_modules(remove_duplicate=False) if isinstance(one, EMBEDDINGS)}
    paths = list(whole) if isinstance(whole, Iterable) and not isinstance(whole, str) else None
    if paths is None or not all(isinstance(path, str) and path in known for path in paths):
        raise InvalidArgumentError(f"whole: expected a list of embedding names from {list(known)}, got {whole!r}")
    return {id(known[path].weight) for path in paths}


def fetch(
    replica: torch.nn.Module, ids: Mapping[Any, Any] | Iterable[tuple[Any, Any]] = ()
) -> contextlib.AbstractContextManager[None]:
    """Prefetch the rows of several embeddings and all dense parameters in one lookup, for a ``with`` block.

    Without `fetch`, each call of an embedding makes one lookup, and the dense parameters need another. A call that
    needs rows that were not prefetched still looks them up. `apply_grad` discards the prefetched values.

    If you submit gradients through ``worker = group.worker(name)``, call `worker.begin()` before you enter the block.
    `begin` sets the step of the next gradient, and values that were fetched before it may be from an earlier step.

    For a model with tables that are sharded over the ranks of `DistributedDataParallel`, all ranks must call `fetch`,
    but they may name different tables. Lookups in the block are local, and raise for an id that was not fetched.
    With activation checkpointing, evaluate under `torch.no_grad`. A backward pass can repeat only 64 lookups of a
    table, and those of an evaluation would count.

    You can also call `fetch` in the loss function of a `WorkerPool` on Ray. It then prefetches rows from the tables
    that are split across actors. For an ordinary model, including the model of a pool on one machine, it is a no-op.

    Args:
        replica: a replica from `make_replica`, the model of a pool, or a model with sharded tables.
        ids: a mapping from the replica's embedding modules to the ids, of any shape, that they will be called with. It
            can also be an iterable of such pairs, in which a module may appear several times.

    Raises:
        InvalidArgumentError: an argument is invalid. Errors from `Parameters.lookup` also propagate.

    Example:
        >>> import torch, gradquorum as gq, gradquorum.torch as gqt
        >>> model = torch.nn.ModuleList(torch.nn.Embedding(1000, 2) for _ in range(8))
        >>> group, params = gqt.make_parameters(model, gq.optim.Adagrad(0.05))
        >>> replica, ids = gqt.make_replica(model, params), torch.randint(1000, (8, 32))
        >>> with gqt.fetch(replica, zip(replica, ids)):
        ...     total = sum(table(column) for table, column in zip(replica, ids))
    """
    if isinstance(replica, torch.nn.Module) and (groups := groups_in(replica)):
        return fetching(groups, _pairs(ids))
    if torch.compiler.is_compiling() and _find_dense(replica) is None and not _find_tables(replica):
        return contextlib.nullcontext()
    return _fetching(replica, ids)


def _find_tables(replica: torch.nn.Module) -> list[TableWeight]:
    return [cast(TableWeight, one) for one in replica.parameters() if TableWeight in type(one).__mro__]


@contextlib.contextmanager
def _fetching(replica: torch.nn.Module, ids: Mapping[Any, Any] | Iterable[tuple[Any, Any]]) -> Iterator[None]:
    check_model(replica)
    dense = _find_dense(replica)
    weights = _find_tables(replica)
    params = dense.params if dense is not None else weights[0].params if weights else None
    weights = [weight for weight in weights if weight.params is params]
    wanted = _check_ids(ids, weights, is_replica=dense is not None)
    groups = {member: get_engine().group_ids(given) for member, given in wanted.items()}
    asked = dict.fromkeys(dense.members if dense else ()) | {member: one.distinct for member, one in groups.items()}
    if params is None or not asked:
        yield
        return
    with weights[0].current() if weights else contextlib.nullcontext():
        rows = params.lookup(asked)
    try:
        if dense is not None:
            dense.refresh(rows)
            dense.is_held = True
        for weight in weights:
            if (member := weight.member) in wanted:
                weight.fetched = Fetched(wanted[member], groups[member], rows[member])
        yield
    finally:
        if dense is not None:
            dense.is_held = False
        _forget_fetched(weights)


def _pairs(ids: object) -> Iterator[tuple[torch.nn.Module, object]]:
    """Yield each embedding in the argument of `fetch`, with its ids."""
    if isinstance(ids, torch.Tensor) or not isinstance(ids, Iterable):
        raise InvalidArgumentError(f"ids: expected a mapping of embeddings to ids, or pairs, got {type(ids).__name__}")
    for pair in ids.items() if isinstance(ids, Mapping) else ids:
        module, given = pair if isinstance(pair, tuple | list) and len(pair) == 2 else (pair, None)
        if not isinstance(module, (AbstractEmbedding, *EMBEDDINGS)):
            raise _not_an_embedding(module)
        yield module, given


def _not_an_embedding(module: object) -> InvalidArgumentError:
    return InvalidArgumentError(
        f"ids: expected (embedding, ids) pairs for embeddings that this model looks up by row, got {module!r}"
    )


def _check_ids(ids: Any, weights: list[TableWeight], *, is_replica: bool) -> dict[str, NDArray[np.int64]]:
    """Validate the ids for `fetch`, and return them by member.

    If an embedding's weight is not in `weights`, raise an error for a replica, and skip the embedding for other models.
    """
    own = {id(weight): weight for weight in weights}
    parts: dict[str, list[Any]] = {}
    for module, given in _pairs(ids):
        if (weight := own.get(id(module.weight))) is not None:
            parts.setdefault(weight.member, []).append(weight.check_ids(given).ravel())
        elif is_replica:
            raise _not_an_embedding(module)
    return {member: np.concatenate(each) for member, each in parts.items()}


@contextlib.contextmanager
def submitted_gradients(model: Any, members: Collection[str]) -> Iterator[dict[str, Any]]:
    """Yield a model's gradients for `apply_grad`. On exit, a replica drops the values that it cached for this step.

    They include the changes of a replica's buffers, which must be among `members`, the members of the receiving group.

    Raises:
        InvalidArgumentError: the model uses `Parameters`, but a parameter that has a gradient is not a member.
    """
    named = dict(model.named_parameters())
    weights = [one for one in named.values() if _is_in_parameters(one)]
    dense = _find_dense(model)
    if dense is None and not weights:
        yield named
        return
    grads: dict[str, Any] = {}
    with unguarded():
        for name, parameter in named.items():
            member = parameter.member if _is_in_parameters(parameter) else None
            grad = parameter.grad if parameter.requires_grad else None
            if grad is None:
                grads.setdefault(member or name, None)
            elif member is None and dense is not None:
                raise InvalidArgumentError(
                    f"{name}: this ordinary parameter has a gradient, but is not in Parameters, because it was frozen "
                    f"when make_parameters was called, or was added later. {UNFREEZE_FIRST}"
                )
            elif member is None:
                raise InvalidArgumentError(
                    f"{name}: this ordinary parameter has a gradient, but is not in Parameters; use make_replica"
                )
            else:
                other = grads.get(member)  # Another module may use the same table.
                grads[member] = (grad if grad.ndim else grad[None]) if other is None else other + grad
    if dense is not None and _has_buffers(dense) and any(grad is not None for grad in grads.values()):
        with submitted_buffers(dense, members) as changes:
            yield grads | changes
    else:
        yield grads
    if dense is not None:
        dense.end_step()
        _forget_fetched([one for one in weights if type(one) is TableWeight])


def layers_with_buffers(parameters: Iterable[object]) -> DenseLayers | None:
    """Return the dense layers of the replica that has these parameters, if it has buffers to submit or check."""
    for parameter in parameters:
        if type(parameter) is DenseWeight:
            return parameter.layers if _has_buffers(parameter.layers) else None
    return None


def _has_buffers(dense: DenseLayers) -> bool:
    return bool(dense.buffers) or dense.check_constants is not None


def _is_in_parameters(parameter: Any) -> bool:
    return issubclass(type(parameter), (TableWeight, DenseWeight))  # `isinstance` is slow for parameters.


def _find_dense(model: Any) -> DenseLayers | None:
    """Return the dense layers of a replica, which may be inside wrappers such as that of `torch.compile`."""
    for module in model.modules():
        if _ATTRIBUTE in vars(module):
            return cast(DenseLayers, vars(module)[_ATTRIBUTE])
    return None


def _forget_fetched(weights: list[TableWeight]) -> None:
    for weight in weights:
        weight.fetched = None
