"""The base class of our optimizers. It handles saving and loading, and delegates `step` to a stepper."""

from __future__ import annotations

import weakref
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

import torch
from torch import Tensor
from torch.optim import Optimizer

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch.automatic.switch import find_tables_if_enabled
from gradquorum.torch.sharding.optimizers import groups_with_shards, whole_state
from gradquorum.torch.steps.kinds import counts_steps
from gradquorum.torch.steps.stepper import AbstractStepper, Group, with_groups
from gradquorum.torch.tensors import DTYPES
from gradquorum.torch.weights.keyed.module_table import check_optimizer_state
from gradquorum.torch.weights.keyed.weight import OPTIMIZERS, KeyedWeight, is_keyed
from gradquorum.torch.weights.sparsified.moments import state_to_save

if TYPE_CHECKING:  # A type checker infers `list[FusedOptimizer]` for a list of our optimizers.
    _Base = Optimizer
else:
    _Base = object


class FusedOptimizer(_Base):
    """Base class of our optimizers. A subclass sets the stepper class, and has PyTorch's class as its second base.

    This class must not derive from `Optimizer` at run time, or importing pykeen would fail. pykeen walks the subclasses
    of `Optimizer` and requires unique names, so it must not find both our ``Adagrad`` and PyTorch's. Its walk skips any
    subclass that is in a different package than its parent. That hides our ``Adagrad``, as long as the only path to it
    leads through PyTorch's class.
    """

    param_groups: list[Group]
    """The parameter groups, each with its options, as in PyTorch."""
    state: dict[Any, dict[str, Any]]  # type: ignore[assignment]
    """The state of each parameter, as in PyTorch."""

    _stepper_class: type[AbstractStepper]
    _was_made_fused = False

    @property
    def _step_supports_amp_scaling(self) -> bool:
        """Whether the step unscales gradients and handles overflows for `GradScaler`, as PyTorch's ``fused`` code does.

        PyTorch sets this attribute once, in the constructor. We recompute it, because a group that is loaded or added
        later may have a different ``fused`` option.
        """
        return self._was_made_fused and all(group.get("fused") for group in self.param_groups)

    @_step_supports_amp_scaling.setter
    def _step_supports_amp_scaling(self, value: bool) -> None:
        self._was_made_fused = value

    def _step_unfused(self, groups: Sequence[Group]) -> None:
        """Update these groups with the `step` of the PyTorch class that this class replaces."""
        step = super(FusedOptimizer, type(self)).step
        if getattr(step, "hooked", False):  # Skip PyTorch's wrapper, or the step hooks would run twice.
            step = step.__wrapped__  # type: ignore[attr-defined]
        step(with_groups(type(self), self, groups))

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        """Update all parameters that have a gradient, and return the closure's result.

        Args:
            closure: a function that computes the loss and the gradients. It is called first.

        Raises:
            InvalidArgumentError: a sparse gradient has an id outside its parameter, a loaded state does not match its
                parameter, or a keyed table has an unsupported option such as momentum. Nothing has changed.
            ResourceExhaustedError: there is no memory to grow a keyed table. Nothing has changed.
        """
        with torch.enable_grad():
            loss = None if closure is None else closure()
        self._step_parameters()
        return loss

    @torch.compiler.disable  # type: ignore[untyped-decorator] # The compiler cannot trace our kernels.
    def _step_parameters(self) -> None:
        """Validate all parameters first, and then update them."""
        stepper = self._stepper_class(self, self._step_unfused)
        find_tables_if_enabled(stepper)
        with groups_with_shards(stepper.optimizer) as groups:
            for action in stepper.prepare(self._effective(groups)):
                action()
        stepper.sort_new_states()

    def _effective(self, groups: list[Group]) -> list[Group]:
        """Return the groups with the options that the step must use. A `state_dict` has these too."""
        return groups

    def _check_loaded_groups(self, groups: list[Group]) -> None:
        """Raise if the step would ignore an option that the saved optimizer may have used."""

    # Saving and loading. The next two methods do their work in hooks, so that the user's post-hooks see the result.

    def state_dict(self) -> dict[str, Any]:
        """Return the state as PyTorch does. A keyed table's state is a copy, which expires at the next step."""

        def complete(_: Any, saved: dict[str, Any]) -> None:
            for parameter, key in self._keys_in(saved):
                saved["state"][key] = self._saved_state(parameter, saved["state"][key])
                if type(parameter) is KeyedWeight and not parameter.passes_for_meta:
                    saved["state"][key] = self._expiring(parameter, saved["state"][key])
            saved["param_groups"] = self._effective(saved["param_groups"])

        with self.register_state_dict_post_hook(complete, prepend=True):
            return super().state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state as PyTorch does, but preserve the dtype of some entries.

        PyTorch casts the state to the parameter's dtype. We do not cast a keyed table's ids. The rest of its state gets
        the dtype of the stored rows, and the per-row sums of our `RowWiseAdagrad` optimizer get at least float32.

        Raises:
            InvalidArgumentError: a keyed table's state is corrupt, or belongs to a different optimizer. Or the state
                has a `weight_decay` that this `SparseAdam` would ignore. Nothing has changed.
        """
        loaded: dict[str, Any] = {}

        def check(_: Any, final: dict[str, Any]) -> dict[str, Any]:
            loaded.update(final)
            if _group_sizes(final["param_groups"]) != _group_sizes(self.param_groups):
                return final  # PyTorch raises its own error.
            self._check_loaded_groups(final["param_groups"])
            self._check_keyed_states(final)
            return {**final, "state": self._states_to_cast(final)}

        def restore(_: Any) -> None:
            for parameter, key in self._keys_in(loaded):
                self._restore_state(parameter, loaded["state"][key])

        with (
            self.register_load_state_dict_pre_hook(check),
            self.register_load_state_dict_post_hook(restore, prepend=True),
        ):
            super().load_state_dict(state_dict)

    def _check_keyed_states(self, saved: dict[str, Any]) -> None:
        stepper = self._stepper_class
        for parameter, key in self._keys_in(saved):
            state = saved["state"][key]
            if type(parameter) is KeyedWeight and state:
                where = f"load_state_dict: state[{key!r}]"
                self._check_keyed_state(where, parameter, state)
                if counts_steps(stepper.rule) and not state.get("step", -1) >= 0:
                    raise InvalidArgumentError(f"{where}: step: expected a number of steps, got {state.get('step')}")

    def _check_keyed_state(self, where: str, parameter: Tensor, state: dict[str, Any]) -> None:
        stepper = self._stepper_class
        check_optimizer_state(where, state, stepper.rule.state_names, stepper.state_shape(parameter)[1:])

    def _state_dtypes(self, parameter: Tensor) -> dict[str, torch.dtype]:
        """Return the dtypes of the state entries that must not be cast to the parameter's dtype, by name."""
        if type(parameter) is not KeyedWeight:
            return {}
        # The table stores float32 or float64, even if its weight is in half precision.
        return dict.fromkeys(self._stepper_class.rule.state_names, DTYPES[parameter.table.dtype])

    def _states_to_cast(self, saved: dict[str, Any]) -> dict[Any, Any]:
        """Return the saved states, with None for the entries that `_restore_state` loads. PyTorch would cast those."""
        states = dict(saved["state"])
        for parameter, key in self._keys_in(saved):
            if names := [name for name in ("ids", *self._state_dtypes(parameter)) if name in states[key]]:
                states[key] = {**states[key], **dict.fromkeys(names)}
        return states

    def _saved_state(self, parameter: Tensor, state: dict[str, Any]) -> dict[str, Any]:
        """Return a parameter's whole state in plain tensors, after applying any deferred updates."""
        state = whole_state(self, parameter, state)
        if type(parameter) is KeyedWeight:
            if parameter.passes_for_meta and parameter.own.is_copy_of_attached(state):
                return state  # The checkpoint takes the columns from the table, part by part.
            state = parameter.own.whole_state(state)
            if "ids" in state:
                self._check_keyed_state("optimizer.state", parameter, state)
            return state
        return state_to_save(parameter, state)

    def _expiring(self, weight: KeyedWeight, state: dict[str, Any]) -> dict[str, Any]:
        """Return a keyed table's state with tensors that expire, so that they never disagree with the step count."""
        names = "ids", "step", *self._stepper_class.rule.state_names

        def entries_of(state: dict[str, Any]) -> dict[str, Tensor]:
            found = {name: one.data for name in names if type(one := state.get(name)) is Tensor and one.is_cpu}
            if "step" in found:  # Each step increments this tensor in place, while the others are copies.
                found["step"] = found["step"].clone()
            return found

        entries = entries_of(state)
        optimizer_reference, weight_reference = weakref.ref(self), weakref.ref(weight)
        # A state from before the first step has no entry for the ids, and a count that is no tensor stays behind.
        can_follow = "ids" in entries and not isinstance(state.get("step"), int)

        def read() -> dict[str, Tensor]:
            optimizer, table = optimizer_reference(), weight_reference()
            if optimizer is None or table is None or not can_follow:
                return {}
            return entries_of(FusedOptimizer._saved_state(optimizer, table, optimizer.state.get(table, {})))

        weight.own.copies.add_optimizer_state(entries, read)
        return state | entries

    def _restore_state(self, parameter: Tensor, saved: dict[str, Any]) -> None:
        """Load the ids of a parameter's saved state, and the entries that have their own dtype."""
        if is_keyed(parameter):  # The saved tensors may expire with another table, but their `data` does not.
            saved = {name: one.data if type(one) is Tensor else one for name, one in saved.items()}
            if type(saved.get("step")) is Tensor:
                self.state[parameter]["step"] = saved["step"].clone()
        if "ids" in saved:
            self.state[parameter]["ids"] = saved["ids"]
        for name, dtype in self._state_dtypes(parameter).items():
            if saved.get(name) is not None:
                self.state[parameter][name] = saved[name].to(parameter.device, dtype)

    def _keys_in(self, saved: dict[str, Any]) -> Iterator[tuple[Any, Any]]:
        """Yield the parameters that have a state in a `state_dict`, each with its key."""
        for group, saved_group in zip(self.param_groups, saved["param_groups"], strict=True):
            for parameter, key in zip(group["params"], saved_group["params"], strict=True):
                if key in saved["state"]:
                    yield parameter, key

    def __getstate__(self) -> dict[str, Any]:
        attributes: Any = super().__getstate__()
        states = defaultdict(dict, self.state)
        for parameter, state in states.items():
            if isinstance(state, dict):  # A program may keep other values here, such as a counter.
                states[parameter] = self._saved_state(parameter, state)
        return {**attributes, "state": states}

    def __setstate__(self, attributes: dict[str, Any]) -> None:
        super().__setstate__(attributes)
        OPTIMIZERS.add(self)


def _group_sizes(groups: Sequence[Group]) -> list[int]:
    return [len(group["params"]) for group in groups]
