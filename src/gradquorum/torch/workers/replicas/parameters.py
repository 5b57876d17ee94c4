"""Creates `gradquorum.Parameters` from an ordinary PyTorch model, and loads their values back into a model."""

from __future__ import annotations

import functools
import os
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from numpy.typing import NDArray

from gradquorum.api.groups import AccumulatorGroup
from gradquorum.api.parameters import Parameters
from gradquorum.core.dtypes import accumulate_dtype_of
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.names import renamed
from gradquorum.core.inputs.specs import DenseSpec, Reduction
from gradquorum.tables.initializers import Initializer
from gradquorum.tables.optimizers import RowOptimizer, Statistic
from gradquorum.tables.settings import InitWithRows, Keying
from gradquorum.torch.nn.keyed import AbstractKeyedEmbedding, note_load
from gradquorum.torch.survey import EMBEDDINGS, check_model, survey
from gradquorum.torch.tensors import DTYPES, check_parameters
from gradquorum.torch.weights.keyed.weight import KeyedWeight, is_keyed
from gradquorum.torch.workers.replicas.buffers import as_member, buffer_specs, initial_buffers, load_buffers
from gradquorum.torch.workers.replicas.table import TableWeight, check_params
from gradquorum.torch.workers.specs import sparse_spec

UNFREEZE_FIRST = "To train a layer only later, pass it to make_parameters unfrozen, and freeze it on the replica"


def make_parameters(
    model: torch.nn.Module,
    optimizer: RowOptimizer | Mapping[str, RowOptimizer],
    *,
    num_workers: int | None = None,
    reduction_type: Reduction = "MEAN_BY_COUNT",
    init: Initializer | Mapping[str, object] | None = None,
    seed: int = 0,
    max_norm: float | None = None,
    checkpoint: str | os.PathLike[str] | None = None,
    checkpoint_every: int | None = None,
    **options: object,
) -> tuple[AccumulatorGroup, Parameters]:
    """Return a new `AccumulatorGroup` for a model's gradients, and `Parameters` that start with the model's values.

    The members are named after the model's parameters. A weight that only `Embedding` or `EmbeddingBag` layers use is a
    sparse member, which has sparse gradients. This holds even if the weight is frozen or has ``sparse=False``. Other
    trainable parameters are dense members, and a scalar gets the shape `[1]`.

    Persistent buffers are dense float64 members, to which `optimizer`, `reduction_type` and `max_norm` do not apply.
    An update sets a running statistic to its mean over the workers that changed it. As in `BatchNorm`, that is a buffer
    named ``running_*`` or ``num_batches_tracked``, in a module with a `momentum`. Any other buffer gets the values of
    one worker that changed it. If a checkpoint lacks a buffer, loading gives it the model's values.

    Unless `init` names it, a buffer is taken for a constant if it has over 65,536 elements and its module has no
    `momentum`, or if it starts with a NaN, an integer beyond 2**53, or an infinity that `on_nonfinite` rejects. Sparse
    and complex buffers, and those of TorchScript modules, always are. If a constant changes between a replica's first
    two gradients, `apply_grad` raises.

    A keyed table stays keyed, and keeps its module's settings. If the table evicts idle rows, the idle time of
    every row restarts at zero.

    Args:
        model: the model. It is not modified. Tables on the ``meta`` device are allocated and initialized only inside
            the `Parameters`.
        optimizer: one optimizer for all members, or a mapping by member name, as for `Parameters`.
        num_workers: the number of workers, for synchronous training. The group then expects this many workers to join
            (``expected_workers``), and by default accepts one gradient per worker in each round (``max_per_worker``).
        reduction_type: the reduction of all members. The default gives the gradient of the workers' mean loss.
        init: the distribution for the tables on ``meta``, which need one. A table's `padding_idx` row is set to zeros.
            `init` can also be a mapping by member name, as for `Parameters`. The mapping may include members that are
            not on ``meta``.
        seed: the seed of the initializers, as for `Parameters`.
        max_norm: the workers' combined gradient is clipped to this global norm, as for `Parameters`.
        checkpoint: a folder to resume from and save to, as for `Parameters`.
        checkpoint_every: the number of steps between two saves, as for `Parameters`.
        **options: other options of `AccumulatorGroup`.

    Raises:
        InvalidArgumentError: an argument is invalid, an embedding module sets its own `max_norm` or
            `scale_grad_by_freq`, or a parameter on ``meta`` has no `init`. For other errors, see `Parameters`.
            After an error, no group is left open.

    Example:
        >>> import torch, gradquorum as gq, gradquorum.torch as gqt
        >>> model = torch.nn.Sequential(torch.nn.Embedding(1000, 2, device="meta"), torch.nn.Linear(2, 1))
        >>> group, params = gqt.make_parameters(model, gq.optim.Adagrad(0.05), init=gq.init.Normal(0, 0.1))
        >>> params
        <Parameters {'0.weight': (1000, 2), '1.weight': (1, 2), '1.bias': (1,)}: step 0>
    """
    named, tables = _ordinary_parameters(model), find_tables(model)
    members = {name: one for name, one in named.items() if one.requires_grad or id(one) in tables}
    check_parameters(members.values())
    specs = {
        name: sparse_spec(one, one.dtype, reduction_type)
        if id(one) in tables
        else DenseSpec(one.dtype, _shape_of(one), reduction_type)
        for name, one in members.items()
    }
    inits = _choose_inits(members, tables, init, seed)
    rows = {}
    for name, one in members.items():
        padding_idx = tables[id(one)].padding_idx if id(one) in tables else None
        if padding_idx is not None and isinstance(inits[name], Initializer):
            rows[name] = functools.partial(_zero_row, padding_idx, one.shape[1], specs[name].dtype)
        elif isinstance(one, KeyedWeight) and inits[name] is one.own.table.keying and one.num_rows():
            # `init` has no entry for this keyed table, so copy the rows that the model already has.
            rows[name] = functools.partial(_rows_of, one)
    if buffers := initial_buffers(model, inits, accepts_infinity=options.get("on_nonfinite", "keep") == "keep"):
        specs |= buffer_specs(model, buffers)
        inits |= {name: as_member(inits.get(name, values)) for name, values in buffers.items()}
        asked = options.get("accumulate_dtype")
        if {accumulate_dtype_of(specs[name].dtype, asked).name for name in members} == {"float32"}:
            options.pop("accumulate_dtype", None)  # This is the parameters' default, and the buffers would reject it.
        if not isinstance(optimizer, Mapping):
            optimizer = dict.fromkeys(members, optimizer)
        optimizer = {**optimizer, **{name: Statistic(initial=values.tobytes()) for name, values in buffers.items()}}
    if num_workers is not None:
        options = {"expected_workers": num_workers, "max_per_worker": 1, **options}
    group = AccumulatorGroup(specs, **options)  # type: ignore[arg-type]
    try:
        saving: dict[str, Any] = {"checkpoint": checkpoint, "checkpoint_every": checkpoint_every}
        params = Parameters(group, optimizer, init=InitWithRows(inits, rows), seed=seed, max_norm=max_norm, **saving)
    except BaseException:
        group.close()
        raise
    return group, params


def _zero_row(index: int, dim: int, dtype: np.dtype[Any]) -> tuple[NDArray[np.int64], NDArray[Any]]:
    return np.array([index], np.int64), np.zeros((1, dim), dtype)


def _rows_of(weight: KeyedWeight) -> tuple[NDArray[np.int64], NDArray[Any]]:
    return weight.export_rows(None)[:2]


def _choose_inits(members: dict[str, Any], tables: dict[int, Any], init: Any, seed: int) -> dict[str, Any]:
    """Return each member's initializer: its entry in `init`, else the model's values, else a distribution."""
    if not (init is None or isinstance(init, Mapping | Initializer)):
        raise InvalidArgumentError(
            f"init: expected gq.init.Uniform(low, high), gq.init.Normal(mean, std) or a mapping by member, got {init!r}"
        )
    if isinstance(init, Initializer) and not any(one.is_meta and not is_keyed(one) for one in members.values()):
        raise InvalidArgumentError(
            "init: an initializer applies only to tables on the meta device, but the model has all its values; to "
            "replace some values, pass a mapping by member"
        )
    inits = dict(init) if isinstance(init, Mapping) else {}
    for name, one in members.items():
        if isinstance(one, KeyedWeight):
            own = one.own.table.keying
            inits[name] = Keying.of(inits[name], seed, name, own.admit_after, own.evict_after) if name in inits else own
        elif name in inits:
            continue
        elif not one.is_meta:
            inits[name] = one.detach().reshape(_shape_of(one))
        elif id(one) in tables:
            if not isinstance(init, Initializer):
                raise InvalidArgumentError(
                    f"init: expected an initializer for {name!r}, which is on the meta device, where PyTorch discards "
                    "values. Pass one even if you load a checkpoint; PyTorch's default is init=gq.init.Normal(0, 1)"
                )
            inits[name] = init
        else:
            raise InvalidArgumentError(
                f"model: {name}: this dense parameter is on the meta device and has no values; create only the "
                f"embeddings on that device, or pass init={{{name!r}: ...}}"
            )
    return inits


def load_parameters(model: torch.nn.Module, params: Parameters) -> None:
    """Copy the values of `Parameters` into an ordinary model. The model's weights on ``meta`` move to the CPU.

    This includes the buffers that are members, such as the running statistics of `BatchNorm`.

    Raises:
        InvalidArgumentError: the model does not match the parameters. Nothing has changed. For other errors, see
            `Parameters.export`.

    Threads:
        Call this while no update is running. Otherwise the members may come from different steps.
    """
    named = _ordinary_parameters(model)
    members = match_members(named, params)
    for module in model.modules():
        if isinstance(module, AbstractKeyedEmbedding):
            note_load(module)
    for name, member in members.items():
        parameter = named[name]
        if isinstance(parameter, KeyedWeight):
            parameter.own.fill(params.export_rows(member))
            if parameter.is_meta:
                _replace(model, parameter, KeyedWeight(parameter.own, parameter.requires_grad))
            continue
        values = torch.from_numpy(params.export(member)).reshape(parameter.shape)
        if parameter.is_meta:
            _replace(model, parameter, torch.nn.Parameter(values, parameter.requires_grad))
        else:
            parameter.detach().copy_(values)
    load_buffers(model, params)


def _replace(model: Any, old: Any, new: Any) -> None:
    """Replace a parameter in all modules that share it."""
    for module in model.modules():
        for name, parameter in list(module.named_parameters(recurse=False, remove_duplicate=False)):
            if parameter is old:
                setattr(module, name, new)


def find_tables(model: Any) -> dict[int, Any]:
    """Find the weights that are used only by embedding modules. Map each weight's `id` to its first such module.

    Raises:
        InvalidArgumentError: an embedding has an option that cannot work with several workers.
    """
    for path, module in model.named_modules():
        if isinstance(module, EMBEDDINGS) and (module.max_norm is not None or module.scale_grad_by_freq):
            raise InvalidArgumentError(
                f"{path or 'model'}: expected an embedding without max_norm and scale_grad_by_freq, got {module}; a "
                "worker cannot modify the table, or count the ids of other workers. Scale the module's output instead"
            )
    tables = [usage for usage in survey(model) if usage.is_table or isinstance(usage.weight, KeyedWeight)]
    return {id(usage.weight): usage.owners[0][0] for usage in tables}


def match_members(named: Mapping[str, Any], params: Parameters) -> dict[str, str]:
    """Map each parameter name to its member name. A parameter that requires no gradient may lack a member.

    Raises:
        InvalidArgumentError: a parameter has no member, or differs from its member in shape or dtype.
    """
    tables, found = check_params(params), {}
    for member, name in renamed({name: name for name in named}, tables).items():
        parameter, table = named[name], tables.get(member)
        if table is None:
            if parameter.requires_grad or parameter.is_meta:
                raise InvalidArgumentError(
                    f"model: {name!r} is not among the Parameters, {list(tables)}; it belongs to a different model, or "
                    f"was frozen when make_parameters was called. {UNFREEZE_FIRST}"
                )
            continue
        check_parameters([parameter])
        if (_shape_of(parameter), parameter.dtype) != (table.shape, DTYPES[table.dtype]):
            raise InvalidArgumentError(
                f"model: {name}: expected {table.dtype} of shape {list(table.shape)} as in the Parameters, got "
                f"{parameter.dtype} of shape {list(parameter.shape)}"
            )
        found[name] = member
    return found


def _ordinary_parameters(model: Any) -> dict[str, Any]:
    """Return a model's parameters by name. Raise if the model is a replica that looks up its tables in `Parameters`."""
    check_model(model)
    named = dict(model.named_parameters())
    for name, parameter in named.items():
        if isinstance(parameter, TableWeight):
            raise InvalidArgumentError(
                f"model: expected an ordinary model, got a replica, whose table {name} is in Parameters"
            )
    return named


def _shape_of(parameter: Any) -> tuple[int, ...]:
    """Return the shape of a parameter's member. A scalar gets the shape `(1,)`."""
    return parameter.table.shape if isinstance(parameter, KeyedWeight) else tuple(parameter.shape) or (1,)
