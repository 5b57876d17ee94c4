"""Updates parameters with a user's function, a PyTorch optimizer or an optax transformation.

Frameworks are detected without importing them. A PyTorch optimizer is recognized by its class, if PyTorch is already
loaded, and an optax `GradientTransformation` by its `init` and `update` functions.
"""

from __future__ import annotations

import logging
import sys
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from gradquorum.api.base import AbstractAccumulator
from gradquorum.api.groups import AccumulatorGroup
from gradquorum.api.parameters import Parameters, check_updates
from gradquorum.core.dtypes import as_dtype
from gradquorum.core.errors import InvalidArgumentError, show
from gradquorum.core.inputs.names import renamed
from gradquorum.core.inputs.on_gpu import on_host
from gradquorum.core.inputs.specs import DenseSpec, SparseSpec
from gradquorum.core.values.gradients import GroupGradient, SparseGradient

_ONLY = ""
"""The name of an accumulator's only member."""
_LARGE_TABLE_BYTES = 1 << 24

_logger = logging.getLogger("gradquorum")


class TorchOptimizer(Protocol):
    """Matches a `torch.optim.Optimizer` in annotations, without importing PyTorch."""

    def zero_grad(self) -> None:
        """Clear the gradients."""


class AbstractUpdate(ABC):
    """A callable that updates the parameters with the workers' combined gradient."""

    params: Any = None
    """The current parameters, or None if a user's function manages them."""
    tensor_ids: frozenset[int] = frozenset()
    """The `id` of each PyTorch tensor that this is known to update."""

    @abstractmethod
    def __call__(self, gradient: Any, step: int) -> None:
        """Update the parameters with the gradient of one step."""


def make_update(group: AbstractAccumulator[Any], update: Any, params: Any) -> AbstractUpdate | Parameters:
    """Wrap the `update` argument of `SyncReplicas`.

    A `Parameters` object is returned as is. It fetches its own gradients from the accumulator, so it needs no wrapper.

    Raises:
        InvalidArgumentError: `update` has an unsupported type, or `params` does not match `update` or the members.
    """
    if isinstance(update, Parameters):
        check_updates(update, group)
        if params is not None:
            raise InvalidArgumentError("params: expected None, because update= is a Parameters object")
        return update
    torch = sys.modules.get("torch")
    optimizers = update if isinstance(update, (list, tuple)) else [update]
    if torch is not None and optimizers and all(isinstance(one, torch.optim.Optimizer) for one in optimizers):
        return _TorchUpdate(group, list(optimizers), params)
    if isinstance(update, tuple) and callable(getattr(update, "init", None)) and hasattr(update, "update"):
        return OptaxUpdate(group, update, params)
    if not callable(update):
        raise InvalidArgumentError(
            "update: expected a function of the gradient, Parameters, a torch optimizer or a list of them, or an optax "
            f"transformation, got {show(update)}; for another kind of optimizer, write a function that calls it"
        )
    if params is not None:
        raise InvalidArgumentError("params: expected None, because update= is a function")
    return _FunctionUpdate(update)


class _FunctionUpdate(AbstractUpdate):
    """Calls a user's function with the gradient, and also with the step if the function expects it."""

    def __init__(self, function: Callable[..., object]) -> None:
        self._function = function
        self._wants_step = _wants_step(function)

    def __call__(self, gradient: Any, step: int) -> None:
        if self._wants_step:
            self._function(gradient, step)
        else:
            self._function(gradient)


def _wants_step(function: Callable[..., object]) -> bool:
    """Return whether to pass the step. True if the function's second parameter is required or named ``step``."""
    import inspect  # Imported lazily, because it takes longer to import than this whole package.

    try:
        parameters = list(inspect.signature(function).parameters.values())
    except (TypeError, ValueError):  # Some C functions have no signature.
        return False
    positional = [one for one in parameters if one.kind in (one.POSITIONAL_ONLY, one.POSITIONAL_OR_KEYWORD)]
    takes_any = any(one.kind is one.VAR_POSITIONAL for one in parameters)
    named = [one for one in parameters if one.kind not in (one.VAR_POSITIONAL, one.VAR_KEYWORD)]
    required = [one for one in named if one.default is one.empty]
    if not (positional or takes_any) or len(required) > 2 or any(one.kind is one.KEYWORD_ONLY for one in required):
        raise InvalidArgumentError(
            f"update: expected a function of the gradient, or of the gradient and the step; got {function!r} with "
            f"{len(required)} required arguments"
        )
    return len(required) == 2 or (len(positional) > 1 and positional[1].name == "step")


class _TorchUpdate(AbstractUpdate):
    """Assigns each member's gradient to its parameter's ``.grad``, then calls `step` and `zero_grad`."""

    def __init__(self, group: AbstractAccumulator[Any], optimizers: list[Any], params: Any) -> None:
        for optimizer in optimizers:
            _check_needs_no_closure(optimizer)
        self._optimizers = optimizers
        param_groups = [one for optimizer in optimizers for one in optimizer.param_groups]
        self._params = _members_of(group, _torch_params(group, param_groups) if params is None else params)
        stepped = {id(parameter) for one in param_groups for parameter in one["params"]}
        for name, parameter in self._params.items():
            if id(parameter) not in stepped:
                raise InvalidArgumentError(
                    f"params{(f'[{name!r}]' if name else '')}: expected a parameter that the optimizer has, got "
                    "another tensor, which the optimizer would never update; pass dict(model.named_parameters()), "
                    "not state_dict()"
                )
        self.params, self.tensor_ids = _in_user_structure(group, self._params), frozenset(stepped)

    def __call__(self, gradient: Any, step: int) -> None:
        from gradquorum.torch.workers.assignment import grad_for

        for name, parameter in self._params.items():
            member = _member(gradient, name)
            if isinstance(member, SparseGradient) and member.shape[0] != parameter.shape[0]:
                _check_rows(member, parameter)
            parameter.grad = grad_for(name, parameter, member)
        for optimizer in self._optimizers:
            optimizer.step()
        for optimizer in self._optimizers:
            optimizer.zero_grad()


def _check_needs_no_closure(optimizer: Any) -> None:
    """Reject an optimizer whose `step` requires a closure, such as LBFGS."""
    import inspect

    try:
        inspect.signature(optimizer.step).bind()
    except TypeError:
        raise InvalidArgumentError(
            f"update: expected an optimizer whose step() needs no closure, got {type(optimizer).__name__}"
        ) from None


def _torch_params(group: AbstractAccumulator[Any], param_groups: list[dict[str, Any]]) -> Any:
    """Return the optimizers' parameters by name. If `group` is a single accumulator, return the only parameter."""
    if not isinstance(group, AccumulatorGroup):
        found = [parameter for one in param_groups for parameter in one["params"]]
        if len(found) == 1:
            return found[0]
        raise InvalidArgumentError(
            f"update: an accumulator needs an optimizer with one parameter, got {len(found)} parameters; use an "
            "AccumulatorGroup, or select the parameter with params="
        )
    if not all("param_names" in one for one in param_groups):
        raise InvalidArgumentError(
            "update: the optimizer has no parameter names; create it from model.named_parameters(), or pass params= "
            "as a mapping of members to parameters"
        )
    return {
        name: parameter
        for one in param_groups
        for name, parameter in zip(one["param_names"], one["params"], strict=True)
    }


class OptaxUpdate(AbstractUpdate):
    """Passes dense gradients to the transformation, and adds its updates to the parameters.

    NumPy arrays are updated in place, so workers see the changes. Other arrays, such as JAX's, are replaced with new
    arrays. They are replaced together, so a worker never sees a mix of old and new ones.
    """

    def __init__(self, group: AbstractAccumulator[Any], transformation: Any, params: Any) -> None:
        if params is None:
            raise InvalidArgumentError("params: required with an optax transformation; pass the parameters to update")
        self._group = group
        self._transformation = transformation
        self._params = _members_of(group, params)
        self.params = _in_user_structure(group, self._params)
        _log_cost_of_dense(group, self._params)
        self._state = transformation.init(self._snapshot())

    def __call__(self, gradient: Any, step: int) -> None:
        """Update the parameters with the gradient of one step."""
        dense = {name: _dense(_member(gradient, name), old) for name, old in self._params.items()}
        updates, self._state = self._transformation.update(
            _in_user_structure(self._group, dense), self._state, self._snapshot()
        )
        changed = {}
        for name, old in self._params.items():
            change = updates[name] if isinstance(self._group, AccumulatorGroup) else updates
            if isinstance(old, np.ndarray):
                old += np.asarray(change).astype(old.dtype, copy=False)
                changed[name] = old
            else:
                changed[name] = (old + change).astype(old.dtype)
        self._params = changed
        self.params = _in_user_structure(self._group, changed)

    def state_dict(self) -> dict[str, NDArray[np.generic]]:
        """Return copies of the leaves of the transformation's state, by path."""
        return {path: _as_stored(leaf) for path, leaf in _leaves(self._state).items()}

    def load_state_dict(self, state: Mapping[str, object]) -> None:
        """Replace the transformation's state with a result of `state_dict`, or raise and change nothing."""
        import jax

        leaves = _leaves(self._state)
        if not isinstance(state, Mapping) or set(state) != set(leaves):
            raise InvalidArgumentError(
                f"state: expected the arrays {show(list(leaves))}, got "
                f"{show(list(state) if isinstance(state, Mapping) else state)}; load it into a SyncReplicas with the "
                "same transformation and members"
            )
        restored = [_from_stored(f"state[{path!r}]", state[path], leaf) for path, leaf in leaves.items()]
        self._state = jax.tree.unflatten(jax.tree.structure(self._state), restored)

    def _snapshot(self) -> Any:
        """Copy the NumPy parameters. JAX reads asynchronously, so without a copy it could see a later update."""
        copies = {name: np.array(old) if isinstance(old, np.ndarray) else old for name, old in self._params.items()}
        return _in_user_structure(self._group, copies)


def _leaves(tree: object) -> dict[str, Any]:
    """Return the leaves of a JAX tree, by path."""
    import jax

    return {jax.tree_util.keystr(path): leaf for path, leaf in jax.tree_util.tree_leaves_with_path(tree)}


def _is_key(leaf: object) -> bool:
    import jax

    return isinstance(leaf, jax.Array) and jax.dtypes.issubdtype(leaf.dtype, jax.dtypes.prng_key)


def _as_stored(leaf: Any) -> NDArray[np.generic]:
    """Copy a leaf to an array that any format can store. A random key becomes its data, and bfloat16 float32."""
    import jax

    array = np.array(jax.random.key_data(leaf) if _is_key(leaf) else leaf)
    return array.astype(np.float32) if array.dtype.kind == "V" else array


def _from_stored(what: str, stored: object, leaf: Any) -> object:
    """Return the successor of `leaf` for a result of `_as_stored`."""
    import jax

    array, expected = np.asarray(stored), _as_stored(leaf)
    if array.shape != expected.shape or array.dtype.kind not in "biufc":
        raise InvalidArgumentError(
            f"{what}: expected an array {list(expected.shape)} of {expected.dtype}, got {list(array.shape)} of "
            f"{array.dtype}"
        )
    if _is_key(leaf):
        return jax.random.wrap_key_data(array, impl=jax.random.key_impl(leaf))
    return jax.numpy.array(array, jax.numpy.result_type(leaf))


def _log_cost_of_dense(group: AbstractAccumulator[Any], params: dict[str, Any]) -> None:
    """Warn if the sparse members have large tables, because each step makes several full passes over them."""
    tables = [params[name] for name, spec in group._spec.members.items() if isinstance(spec, SparseSpec)]
    num_bytes = sum(table.nbytes for table in tables)
    if num_bytes >= _LARGE_TABLE_BYTES:
        _logger.warning(
            "update: optax works on dense gradients, so each step allocates, reads and writes all %.0f MB of the "
            "tables several times, however few rows it touches; gradquorum.Parameters updates only the touched rows",
            num_bytes / 1e6,
        )


def _dense(member: Any, parameter: Any) -> NDArray[Any]:
    member = on_host(member)
    if member is None or (isinstance(member, SparseGradient) and not len(member.indices)):
        return np.zeros(parameter.shape, parameter.dtype)
    if not isinstance(member, SparseGradient):
        return np.asarray(member)
    _check_rows(member, parameter)
    dense = np.zeros(parameter.shape, member.values.dtype)
    dense[member.indices] = member.values
    return dense


def _check_rows(member: SparseGradient, parameter: Any) -> None:
    """Reject out-of-range ids. The accumulator checks this only if it knows the table's number of rows."""
    if len(member.indices) and member.indices[-1] >= parameter.shape[0]:
        raise InvalidArgumentError(
            f"update: expected ids below {parameter.shape[0]}, the parameter's number of rows, got "
            f"{member.indices[-1]}; declare the shape of the table, so that such ids are rejected when applied"
        )


def _member(gradient: Any, name: str) -> Any:
    """Return the gradient of a member, or None if all workers omitted it."""
    if isinstance(gradient, GroupGradient):
        return None if name in gradient.untouched else gradient[name]
    return gradient


def _in_user_structure(group: AbstractAccumulator[Any], params: dict[str, Any]) -> Any:
    """Return the parameters in the user's structure: a dict for a group, or a single array for an accumulator."""
    return dict(params) if isinstance(group, AccumulatorGroup) else params[_ONLY]


def _members_of(group: AbstractAccumulator[Any], params: Any) -> dict[str, Any]:
    """Return the parameter of each member, after checking its shape and dtype against the spec."""
    if not isinstance(group, AccumulatorGroup):
        params = {_ONLY: params}
    elif not isinstance(params, Mapping):
        raise InvalidArgumentError(f"params: expected a mapping of members to parameters, got {type(params).__name__}")
    found = {}
    params = renamed(params, group._spec.members)
    for name, spec in group._spec.members.items():
        if name not in params:
            raise InvalidArgumentError(
                f"params: expected a parameter named {name!r}, a member of the group; got {sorted(map(str, params))}"
            )
        _check_fits(f"params[{name!r}]" if name else "params", spec, params[name])
        found[name] = params[name]
    return found


def _check_fits(what: str, spec: SparseSpec | DenseSpec, parameter: Any) -> None:
    shape, dtype = getattr(parameter, "shape", None), getattr(parameter, "grad_dtype", None)
    dtype = dtype or getattr(parameter, "dtype", None)
    if shape is None or dtype is None:
        raise InvalidArgumentError(f"{what}: expected an array or a tensor, got {type(parameter).__name__}")
    sizes = tuple(shape)
    known = spec.shape or (None,) * len(sizes)
    fits = len(known) == len(sizes) and all(a is None or a == b for a, b in zip(known, sizes, strict=False))
    if not fits or as_dtype(dtype) != spec.dtype:
        raise InvalidArgumentError(
            f"{what}: expected an array that matches {spec.describe()}, got shape {sizes} of {as_dtype(dtype).name}"
        )
