"""What all our optimizers share: dividing a step between the kernels and PyTorch, and saving and loading."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch
from torch import Tensor

from gradquorum.core.engine import engine_name
from gradquorum.core.engine.row_updates import RowUpdate
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.tables import optimizers
from gradquorum.torch.optim._steps import FusedStep, KeyedStep, is_covered
from gradquorum.torch.weights.keyed import OPTIMIZERS, KeyedWeight
from gradquorum.torch.weights.module_table import check_optimizer_state
from gradquorum.torch.weights.sparsified import SparsifiedWeight

Group = dict[str, Any]
"""A group of parameters, with its options."""


class FusedOptimizer:
    """Divides a step between the kernels and PyTorch. Subclasses give the rule, and PyTorch's class as a second base.

    It is no `Optimizer` itself. pykeen indexes the subclasses of `Optimizer` by name, and skips only those whose parent
    is of another package: below a parent of ours it would find a second ``Adagrad``, and fail to import.
    """

    param_groups: list[Group]
    """The groups of parameters, each with its options, as in PyTorch."""
    state: dict[Any, dict[str, Any]]
    """The state of each parameter, as in PyTorch."""

    _rule: type[optimizers.RowOptimizer]
    """The row optimizer that has the same state."""
    _uncovered_options: tuple[str, ...] = ()
    """A group in which one of these is set is left to PyTorch."""
    _was_made_fused = False

    @property
    def _step_supports_amp_scaling(self) -> bool:
        """Whether `GradScaler` leaves unscaling and skipping to the step, which only PyTorch's ``fused`` code does.

        PyTorch sets this once, in the constructor, but a group that is loaded or added may have another ``fused``.
        """
        return self._was_made_fused and all(group.get("fused") for group in self.param_groups)

    @_step_supports_amp_scaling.setter
    def _step_supports_amp_scaling(self, value: bool) -> None:
        self._was_made_fused = value

    def _begin_step(self, group: Group, parameter: Tensor) -> RowUpdate:
        """Make a parameter's state if it has none, count the step in it, and return the step for the kernels."""
        raise NotImplementedError

    def _step_unfused(self, groups: Sequence[Group]) -> None:
        """Step these groups by the code of the class of PyTorch that this one replaces."""
        step = super(FusedOptimizer, type(self)).step  # type: ignore[misc] # of the second base
        if getattr(step, "hooked", False):  # the hooks run around our own step
            step = step.__wrapped__
        view: Any = object.__new__(type(self))
        vars(view).update(vars(self), param_groups=groups)
        step(view)

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Step all parameters that have a gradient, and return what the closure returns.

        Args:
            closure: computes the loss and its gradients; it is called first.

        Raises:
            InvalidArgumentError: a sparse gradient has an id outside its parameter, or a loaded state does not fit its
                parameter, or a keyed table has an option such as momentum. Nothing has changed.
            ResourceExhaustedError: a keyed table has no memory to grow. Nothing has changed.
        """
        with torch.enable_grad():
            loss = None if closure is None else closure()
        self._step_parameters()
        return loss

    @torch.compiler.disable  # type: ignore[untyped-decorator] # the kernels are nothing that it could trace
    def _step_parameters(self) -> None:
        """Check all parameters, and only then step them."""
        steps, unfused = [], []
        for group in self.param_groups:
            ours, rest = self._prepare_group(group)
            steps += ours
            if rest:
                unfused.append({**group, "params": rest})
        if unfused:  # These come first, because PyTorch may refuse them.
            self._step_unfused(unfused)
        for step in steps:
            step()

    def _prepare_group(self, group: Group) -> tuple[list[Callable[[], None]], list[Tensor]]:
        """Return what steps a group by the kernels, and those of its parameters that are left to PyTorch."""
        covers_options = self._covers_options(group)
        steps, rest = [], []
        for parameter in group["params"]:
            if parameter.grad is None:
                continue
            step = self._prepare_step(group, parameter, covers_options)
            if step is None:
                rest.append(parameter)
                if type(parameter) is SparsifiedWeight and not parameter.grad.is_sparse:
                    parameter.policy.count_slow_step(self._why_uncovered(group))
            else:
                steps.append(step)
        return steps, rest

    def _covers_options(self, group: Group) -> bool:
        return engine_name == "native" and not any(group.get(name) for name in self._uncovered_options)

    def _why_uncovered(self, group: Group) -> str:
        options = [name for name in self._uncovered_options if group.get(name)]
        cause = options[0] if options else "an extreme option, its state, its dtype or its device"
        return f"{cause} needs PyTorch's own {type(self).__name__}"

    def _skips_zero_rows(self, group: Group) -> bool:
        """Tell whether a dense gradient's rows of zeros change nothing, so that a step may leave them out."""
        return not group["weight_decay"] and group.get("eps", 1) > 0

    def _prepare_step(self, group: Group, parameter: Tensor, covers_options: bool) -> Callable[[], None] | None:
        """Check a parameter and its gradient. Return what steps it by the kernels, or None to leave it to PyTorch."""
        self._check_state(parameter)
        step: FusedStep | KeyedStep
        if type(parameter) is KeyedWeight:
            step = self._prepare_keyed(group, parameter)
        elif covers_options and is_covered(parameter, self._state_of(parameter)):
            step = FusedStep.of(parameter, negate=group.get("maximize", False), as_rows=self._skips_zero_rows(group))
        else:
            return None
        return lambda: step.run(self._begin_step(group, parameter), self._state_of(parameter))

    def _prepare_keyed(self, group: Group, parameter: KeyedWeight) -> KeyedStep:
        for name in self._uncovered_options:
            if group.get(name):
                raise InvalidArgumentError(
                    f"step: expected no {name} for a keyed table, got {group[name]!r}; gradquorum.torch.optim leaves "
                    "that option to PyTorch, so give the table a parameter group without it. Nothing has changed"
                )
        OPTIMIZERS.add(self)
        parameter.own.attach_optimizer_state(
            self.state[parameter] if self._rule.state_names else {}, self._row_optimizer()
        )
        return KeyedStep.of(parameter, negate=group.get("maximize", False))

    def _row_optimizer(self) -> optimizers.RowOptimizer:
        """Return one that gives a new row the state that it begins with."""
        return self._rule()

    def _check_state(self, parameter: Tensor) -> None:
        """Refuse a state of another shape, which `load_state_dict` lets in."""
        expected = self._state_shape(parameter)
        if type(parameter) is KeyedWeight:
            expected = len(self.state.get(parameter, {}).get("ids", ())), *expected[1:]
        for tensor in self._state_of(parameter):
            if tensor.shape != expected:
                raise InvalidArgumentError(
                    f"step: expected a state of shape {list(expected)} for a parameter of shape "
                    f"{list(parameter.shape)}, got {list(tensor.shape)}; resize the state with the parameter, or make "
                    "a new optimizer. Nothing has changed"
                )

    def _state_shape(self, parameter: Tensor) -> Any:
        return parameter.shape

    def _state_of(self, parameter: Tensor) -> list[Any]:
        state = self.state.get(parameter, {})
        return [state[name] for name in self._rule.state_names if name in state]

    # Saving and loading. Our hooks are the innermost, so the user's can change what is loaded, and see the result.

    def state_dict(self: Any) -> dict[str, Any]:
        """Return the state as PyTorch does. That of a keyed table is a copy, by ascending `ids`."""

        def complete(_: Any, saved: dict[str, Any]) -> None:
            for parameter, key in self._keys_in(saved):
                saved["state"][key] = self._saved_state(parameter, saved["state"][key])

        with self.register_state_dict_post_hook(complete, prepend=True):
            return super().state_dict()  # type: ignore[misc, no-any-return] # of the second base

    def load_state_dict(self: Any, state_dict: dict[str, Any]) -> None:
        """Load a state as PyTorch does, but without rounding ids, or a row's sum, to the dtype of the parameter.

        Raises:
            InvalidArgumentError: the state of a keyed table is damaged, or of another optimizer. Nothing has changed.
        """
        loaded: dict[str, Any] = {}

        def check(_: Any, final: dict[str, Any]) -> None:
            loaded.update(final)
            self._check_keyed_states(final)

        def restore(_: Any) -> None:
            for parameter, key in self._keys_in(loaded):
                self._restore_state(parameter, loaded["state"][key])

        with (
            self.register_load_state_dict_pre_hook(check),
            self.register_load_state_dict_post_hook(restore, prepend=True),
        ):
            super().load_state_dict(state_dict)  # type: ignore[misc] # of the second base

    def _check_keyed_states(self, saved: dict[str, Any]) -> None:
        if [len(one["params"]) for one in saved["param_groups"]] != [len(one["params"]) for one in self.param_groups]:
            return  # PyTorch refuses that.
        for parameter, key in self._keys_in(saved):
            state = saved["state"][key]
            if type(parameter) is KeyedWeight and state:
                where = f"load_state_dict: state[{key!r}]"
                check_optimizer_state(where, state, self._rule.state_names, self._state_shape(parameter)[1:])
                counts_steps = self._rule in (optimizers.Adagrad, optimizers.SparseAdam)
                if counts_steps and not state.get("step", -1) >= 0:
                    raise InvalidArgumentError(f"{where}: step: expected a number of steps, got {state.get('step')}")

    def _saved_state(self, parameter: Tensor, state: dict[str, Any]) -> dict[str, Any]:
        """Return a parameter's state with all its numbers, in plain tensors."""
        if type(parameter) is KeyedWeight:
            return parameter.own.whole_state(state)
        return state

    def _restore_state(self, parameter: Tensor, saved: dict[str, Any]) -> None:
        """Correct what PyTorch has made of a parameter's saved state."""
        if "ids" in saved:
            self.state[parameter]["ids"] = saved["ids"]

    def _keys_in(self, saved: dict[str, Any]) -> Iterator[tuple[Any, Any]]:
        """Yield the parameters that have a state in a `state_dict`, each with its key."""
        for group, saved_group in zip(self.param_groups, saved["param_groups"], strict=True):
            for parameter, key in zip(group["params"], saved_group["params"], strict=True):
                if key in saved["state"]:
                    yield parameter, key

    def __getstate__(self) -> dict[str, Any]:
        attributes: Any = super().__getstate__()
        states = {parameter: self._saved_state(parameter, state) for parameter, state in self.state.items()}
        return {**attributes, "state": defaultdict(dict, states)}

    def __setstate__(self, attributes: dict[str, Any]) -> None:
        super().__setstate__(attributes)  # type: ignore[misc] # of the second base
        OPTIMIZERS.add(self)
