"""All of a checkpoint but its tables: the `state_dict`s of model and optimizers, and the user's own values."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, TypedDict, cast

from torch import Tensor, nn
from torch.optim import Optimizer

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch.checkpoints.trees import Arrays, from_arrays, to_arrays
from gradquorum.torch.pool.ray.lost import only_looking
from gradquorum.torch.weights.keyed import KeyedWeight
from gradquorum.torch.weights.sharded import ShardedWeight

StateDict = dict[str, Any]


class SavedRest(TypedDict):
    """What the file holds. The names are file format."""

    model: StateDict
    optimizers: list[StateDict]
    owners: list[tuple[str, list[list[str]]]]
    """For each optimizer its class, and the names of the parameters in each of its groups."""
    extra: object


class Rest:
    """Saves and loads a model and its optimizers without some tables."""

    def __init__(self, model: nn.Module, optimizers: Sequence[Optimizer], tables: Iterable[Tensor]) -> None:
        self._model = model
        self._optimizers = optimizers
        self._tables = {id(weight): weight for weight in tables}

    def encode(self, extra: object) -> Arrays:
        """Return the content of the file."""
        with self._without_tables():
            optimizers = [self._optimizer_state(one) for one in self._optimizers]
            saved = SavedRest(model=self._model_state(), optimizers=optimizers, owners=self._owners(), extra=extra)
        return to_arrays(saved)

    def decode(self, folder: str, content: Arrays) -> SavedRest:
        """Return what a file holds. Refuse that of another model or other optimizers."""
        saved = cast(SavedRest, from_arrays(folder, content))
        with self._without_tables(), only_looking():
            own = self._model_state()
        for key in (*own, *saved["model"]):
            expected = _describe(own, key)
            got = _describe(saved["model"], key)
            if expected != got and not (key in own and key in saved["model"] and nn.parameter.is_lazy(own[key])):
                raise InvalidArgumentError(
                    f"{folder}: {key}: expected {expected}, got {got}; it is the checkpoint of another model"
                )
        if self._optimizers and saved["owners"] != self._owners():
            raise InvalidArgumentError(
                f"{folder}: expected the state of the optimizers {self._owners()}, got that of {saved['owners']}; to "
                "load only the model, give no optimizer"
            )
        # A `state_dict` also carries the versions of its modules, without which they would convert their entries.
        own.update(saved["model"])
        saved["model"] = own
        return saved

    def restore(self, saved: SavedRest) -> None:
        """Load what `decode` has returned. The optimizers are left without a state for the tables."""
        with self._without_tables():
            self._model.load_state_dict(saved["model"], strict=False)
            for optimizer, state in zip(self._optimizers, saved["optimizers"], strict=False):
                optimizer.load_state_dict(state)

    @contextlib.contextmanager
    def _without_tables(self) -> Iterator[None]:
        """Keep the tables from copying themselves into a `state_dict`, and from refusing one."""
        with contextlib.ExitStack() as undo:
            for weight in self._tables.values():
                if isinstance(weight, (KeyedWeight, ShardedWeight)):
                    undo.callback(setattr, weight, "passes_for_meta", weight.passes_for_meta)
                    weight.passes_for_meta = True
            yield

    def _model_state(self) -> StateDict:
        state = self._model.state_dict()
        for key, value in self._model.state_dict(keep_vars=True).items():
            if id(value) in self._tables:
                del state[key]
        return state

    def _optimizer_state(self, optimizer: Optimizer) -> StateDict:
        with contextlib.ExitStack() as undo:
            for weight in self._tables.values():
                if state := optimizer.state.get(weight):
                    # A keyed table copies its columns only for the very dict from which it has them.
                    undo.callback(optimizer.state.update, {weight: state})
                    optimizer.state[weight] = dict(state)
            saved = optimizer.state_dict()
        for group, saved_group in zip(optimizer.param_groups, saved["param_groups"], strict=True):
            for parameter, key in zip(group["params"], saved_group["params"], strict=True):
                if id(parameter) in self._tables:
                    saved["state"].pop(key, None)
        return saved

    def _owners(self) -> list[tuple[str, list[list[str]]]]:
        names = {id(parameter): name for name, parameter in self._model.named_parameters()}
        owners = []
        for optimizer in self._optimizers:
            groups = [[names.get(id(one), "") for one in group["params"]] for group in optimizer.param_groups]
            owners.append((type(optimizer).__name__, groups))
        return owners


def _describe(state: StateDict, key: str) -> str:
    if key not in state:
        return "no such entry"
    if isinstance(state[key], Tensor) and not nn.parameter.is_lazy(state[key]):
        return f"a tensor {list(state[key].shape)}"
    return "an entry"
