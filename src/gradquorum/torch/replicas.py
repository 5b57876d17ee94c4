"""A worker's replica of a model: it looks up rows and dense layers in `Parameters`, and holds no table."""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, TypeVar

import numpy as np
import torch

from gradquorum.api.parameters import Parameters
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch.embeddings import AbstractEmbedding, Embedding, EmbeddingBag, not_compiled
from gradquorum.torch.parameters import EMBEDDINGS, check_model, find_tables, match_members
from gradquorum.torch.table_weight import SortedIds, TableWeight

M = TypeVar("M", bound=torch.nn.Module)

_ATTRIBUTE = "_gradquorum_dense"
"""Where a replica has its `_DenseLayers`."""


class _DenseLayers:
    """The parameters that a replica holds whole, and the hooks that refresh them when it or a part is called.

    Attributes:
        parameters: by member. They are known by identity, as wrappers may change their names.
        is_fetched: whether a block of `fetch` has them, so that a call need not look them up.
        is_fresh: whether they have been looked up for training since the last gradient was offered.
    """

    def __init__(self, params: Parameters, parameters: dict[str, Any]) -> None:
        self.params, self.parameters = params, parameters
        self.is_fetched = self.is_fresh = False
        self._outermost: int | None = None
        """The `id` of the module whose call has refreshed them, until it returns."""

    def watch(self, replica: Any) -> None:
        """Hook into a replica, and into each of its parts that has any of the parameters."""
        ours = {id(parameter) for parameter in self.parameters.values()}
        for module in replica.modules():
            if any(id(parameter) in ours for parameter in module.parameters()):
                enter, leave = (self.enter, self.leave) if module is replica else (self.enter_part, self.leave_part)
                module.register_forward_pre_hook(enter, prepend=True)
                module.register_forward_hook(leave, always_call=True)

    @not_compiled
    def enter(self, module: Any, args: Any) -> None:
        self.look_up()
        self._outermost = id(module)

    @not_compiled
    def leave(self, module: Any, args: Any, output: Any) -> None:
        self._outermost = None

    # `torch.compile` sees through these two, so that a replica's graph does not break at every layer.

    def enter_part(self, module: Any, args: Any) -> None:
        if not torch.compiler.is_compiling() and self._outermost in (None, id(module)):
            self.enter(module, args)

    def leave_part(self, module: Any, args: Any, output: Any) -> None:
        if not torch.compiler.is_compiling() and self._outermost == id(module):
            self._outermost = None

    def look_up(self) -> None:
        """Refresh the parameters, unless a block of `fetch` has."""
        if self.parameters and not self.is_fetched:
            self.refresh(self.params.lookup(dict.fromkeys(self.parameters)))

    def refresh(self, arrays: Mapping[str, Any]) -> None:
        """Make looked-up arrays the parameters' memory, without a copy where they fit."""
        with torch.inference_mode(False):  # they may be trained later
            for member, parameter in self.parameters.items():
                values = torch.from_numpy(arrays[member].reshape(parameter.shape))
                if not (parameter.is_cpu and parameter.dtype is values.dtype and parameter.is_contiguous()):
                    values = torch.empty_like(parameter).copy_(values)
                parameter.data = values
                if not self.is_fresh:  # so that autograd refuses a graph that used the last step's values
                    torch.autograd.graph.increment_version(parameter)
        self.is_fresh |= torch.is_grad_enabled()

    def __deepcopy__(self, memo: Any) -> _DenseLayers:
        return _DenseLayers(self.params, copy.deepcopy(self.parameters, memo))


def make_replica(model: M, params: Parameters, *, whole: Iterable[str] = ()) -> M:
    """Return a copy of a model, of the same class, that computes with the current values of `Parameters`.

    Its embeddings are this package's `Embedding` and `EmbeddingBag`, and no table is copied. Each call of the replica,
    or of a part on its own, first looks up its dense parameters. Code that reads them without such a call, and a part
    that is compiled on its own, need a block of `fetch`. Buffers, and frozen parameters that are no members, are copies
    of the model's. It pickles wherever `params` does; `multiprocessing` then shares its buffers, like all tensors.

    Args:
        model: the one that `params` were made from, or one like it, whose parameters may all be on ``meta``. It is not
            changed, and may already have modules of this package.
        params: the parameters, or a worker's handle of them.
        whole: names of embeddings to keep and look up whole, like dense layers: for a model that computes with their
            `weight`. One whose weight another kind of layer shares is always kept.

    Raises:
        InvalidArgumentError: the model does not fit the parameters, or has an embedding that cannot be replaced.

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
        raise InvalidArgumentError("model: expected an ordinary model, got a replica; copy that with copy.deepcopy")
    for name, buffer in model.named_buffers():
        if buffer.is_meta:
            raise InvalidArgumentError(f"model: {name}: expected a buffer with values, got one on the meta device")
    named = {name: one for name, one in model.named_parameters() if not isinstance(one, TableWeight)}
    members = match_members(named, params)
    tables = find_tables(model).keys() - _weights_of(model, whole)
    substitutes: dict[int, Any] = {}  # by the `id` of what `deepcopy` must not copy
    dense = _DenseLayers(params, {})
    for name, member in members.items():
        one = named[name]
        if id(one) in tables:
            substitutes[id(one)] = TableWeight(params, member, one.requires_grad)
        else:
            empty = torch.empty_like(one, device="cpu" if one.is_meta else one.device)
            substitutes[id(one)] = dense.parameters[member] = torch.nn.Parameter(empty, one.requires_grad)
    for path, module in model.named_modules():
        if isinstance(module, EMBEDDINGS) and isinstance(weight := substitutes.get(id(module.weight)), TableWeight):
            substitutes[id(module)] = _stand_in(path, module, weight)
    replica = copy.deepcopy(model, substitutes)
    setattr(replica, _ATTRIBUTE, dense)
    dense.watch(replica)
    with torch.no_grad():
        dense.look_up()
    return replica


def _weights_of(model: Any, whole: Any) -> set[int]:
    """Return the `id` of the weight of each named embedding."""
    known = {path: one for path, one in model.named_modules(remove_duplicate=False) if isinstance(one, EMBEDDINGS)}
    paths = list(whole) if isinstance(whole, Iterable) and not isinstance(whole, str) else None
    if paths is None or not all(isinstance(path, str) and path in known for path in paths):
        raise InvalidArgumentError(f"whole: expected a list of embeddings among {list(known)}, got {whole!r}")
    return {id(known[path].weight) for path in paths}


def _stand_in(path: str, module: Any, weight: TableWeight) -> Any:
    """Return our module for one of PyTorch's."""
    is_bag = isinstance(module, torch.nn.EmbeddingBag)
    hooks = [getattr(module, f"_{kind}_hooks") for kind in ("forward_pre", "forward", "backward_pre", "backward")]
    is_plain = getattr(module.forward, "__func__", None) is EMBEDDINGS[is_bag].forward
    if not is_plain or any(hooks) or len([*module.parameters(), *module.buffers()]) > 1:
        raise InvalidArgumentError(
            f"{path or 'model'}: expected a plain embedding, got a {type(module).__name__} with a forward, hooks or "
            f"tensors of its own; move those to a module around it, or look all of it up with whole=[{path!r}]"
        )
    options = {"mode": module.mode, "include_last_offset": module.include_last_offset} if is_bag else {}
    ours = (EmbeddingBag if is_bag else Embedding)(
        weight.params, weight.member, padding_idx=module.padding_idx, **options
    )
    ours.weight = weight  # tied modules share it
    return ours.train(module.training).to("cpu" if module.weight.is_meta else module.weight.device)


@contextlib.contextmanager
def fetch(replica: torch.nn.Module, ids: Mapping[Any, Any] | Iterable[tuple[Any, Any]] = ()) -> Iterator[None]:
    """Get the rows of several embeddings and all dense parameters in one lookup, for the calls in a ``with`` block.

    Without it, each call of an embedding is a lookup, and so is each call of the replica. A call that needs other rows
    than these still looks them up. Enter the block after the step has begun; `apply_grad` ends its effect.

    Args:
        replica: from `make_replica`.
        ids: for embeddings of the replica the ids that they will be called with, of any shape: a mapping, or pairs, in
            which a module may come several times.

    Raises:
        InvalidArgumentError: an argument is invalid. Other errors are those of `Parameters.lookup`.

    Example:
        >>> import torch, gradquorum as gq, gradquorum.torch as gqt
        >>> model = torch.nn.ModuleList(torch.nn.Embedding(1000, 2) for _ in range(8))
        >>> group, params = gqt.make_parameters(model, gq.optim.Adagrad(0.05))
        >>> replica, ids = gqt.make_replica(model, params), torch.randint(1000, (8, 32))
        >>> with gqt.fetch(replica, zip(replica, ids)):
        ...     total = sum(table(column) for table, column in zip(replica, ids))
    """
    check_model(replica)
    dense = _find_dense(replica)
    if dense is None:
        raise InvalidArgumentError(f"replica: expected one from make_replica, got a plain {type(replica).__name__}")
    weights = _table_weights(replica)
    wanted = _group_ids(ids, weights, dense.params)
    rows = dense.params.lookup(
        dict.fromkeys(dense.parameters) | {member: one.distinct for member, one in wanted.items()}
    )
    try:
        dense.refresh(rows)
        dense.is_fetched = True
        for weight in weights:
            if weight.member in wanted and weight.params is dense.params:
                weight.fetched = wanted[weight.member], rows[weight.member]
        yield
    finally:
        _forget_fetched(dense, weights)


def _group_ids(ids: Any, weights: list[TableWeight], params: Parameters) -> dict[str, SortedIds]:
    """Check the ids given to `fetch`, and return them by member."""
    if isinstance(ids, torch.Tensor) or not isinstance(ids, Iterable):
        raise InvalidArgumentError(f"ids: expected a mapping of embeddings to ids, or pairs, got {type(ids).__name__}")
    own = {id(weight): weight for weight in weights if weight.params is params}
    parts: dict[str, list[Any]] = {}
    sizes = {}
    for pair in ids.items() if isinstance(ids, Mapping) else ids:
        module, given = pair if isinstance(pair, tuple | list) and len(pair) == 2 else (pair, None)
        weight = own.get(id(module.weight)) if isinstance(module, AbstractEmbedding) else None
        if weight is None:
            raise InvalidArgumentError(
                f"ids: expected pairs of ids with embeddings that this replica looks up by row, got {module!r}"
            )
        parts.setdefault(weight.member, []).append(weight.check_ids(given).ravel())
        sizes[weight.member] = weight.table.shape[0]
    return {member: SortedIds.of(np.concatenate(each), sizes[member]) for member, each in parts.items()}


@contextlib.contextmanager
def offered_gradients(model: Any) -> Iterator[dict[str, Any]]:
    """Yield a model's gradients for `apply_grad`. Once they are offered, a replica's step is over.

    Raises:
        InvalidArgumentError: they were computed on dense parameters that were not looked up for them.
    """
    dense, weights = _find_dense(model), _table_weights(model)
    if dense is None and not weights:
        yield dict(model.named_parameters())
        return
    members = {} if dense is None or not dense.is_fresh else {id(one): name for name, one in dense.parameters.items()}
    grads: dict[str, Any] = {}
    for name, parameter in model.named_parameters():
        member = parameter.member if isinstance(parameter, TableWeight) else members.get(id(parameter))
        grad = parameter.grad if parameter.requires_grad else None
        if grad is None:
            grads.setdefault(member or name, None)
        elif member is None:
            remedy = "use make_replica" if dense is None else "call the replica, or compute in a block of fetch"
            raise InvalidArgumentError(
                f"{name}: expected a gradient of values that were looked up in this step, got one of others; {remedy}"
            )
        else:
            other = grads.get(member)  # of another module for the same table
            grads[member] = (grad if grad.ndim else grad[None]) if other is None else other + grad
    yield grads
    if dense is not None:
        dense.is_fresh = False
        _forget_fetched(dense, weights)


def _find_dense(model: Any) -> _DenseLayers | None:
    """Return the dense layers of a replica, which may be inside wrappers such as that of `torch.compile`."""
    return next((vars(module)[_ATTRIBUTE] for module in model.modules() if _ATTRIBUTE in vars(module)), None)


def _table_weights(model: Any) -> list[TableWeight]:
    return [parameter for parameter in model.parameters() if isinstance(parameter, TableWeight)]


def _forget_fetched(dense: _DenseLayers, weights: list[TableWeight]) -> None:
    dense.is_fetched = False
    for weight in weights:
        weight.fetched = None
