"""The model's part of `save_checkpoint` and `load_checkpoint`: its `state_dict`, without the members."""

from __future__ import annotations

import copy
import logging
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from torch import Tensor, nn

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.torch import _compat
from gradquorum.torch.checkpoints import custom
from gradquorum.torch.checkpoints.trees import ModelDecoder, OwnRows
from gradquorum.torch.nn.keyed import AbstractKeyedEmbedding
from gradquorum.torch.sharding.shard import FixedShard
from gradquorum.torch.survey import Usage
from gradquorum.torch.tensors import SUPPORTED_DTYPES
from gradquorum.torch.weights.sparsified.watched import flushed_memory
from gradquorum.torch.weights.sparsified.weight import SparsifiedWeight

StateDict = dict[str, Any]

_WRONG_MODEL = "the checkpoint belongs to a different model"

_logger = logging.getLogger("gradquorum")


class ModelState:
    """Saves a model, or loads it with one call of its `load_state_dict`.

    A load has two phases: `read` validates without changing the model, and `apply` changes it. Between the two, the
    caller runs `ModelDecoder.fill`, which loads the data of large tensors. To save memory, `fill` overwrites the
    model's tensors in place if it can.

    Attributes:
        current: the model's `state_dict` before the load.
    """

    def __init__(self, model: nn.Module, members: Iterable[Tensor]) -> None:
        self._model = model
        self.current: StateDict = model.state_dict()
        member_ids = set(map(id, members))
        tensor_ids = set(map(id, (*model.parameters(), *model.buffers())))
        self._ids = ids = {key: id(value) for key, value in model.state_dict(keep_vars=True).items()}
        self._members = {key: self.current[key] for key in ids if ids[key] in member_ids}
        self._rest = {key: value for key, value in self.current.items() if key not in self._members}
        self._tensors = {key: value for key, value in self._rest.items() if ids.get(key) in tensor_ids}
        self._saved: StateDict = {}

    def to_save(self) -> dict[str, object]:
        """Return the model's entries of a checkpoint. The keys are part of the file format."""
        versions = {name: entry.get("version") for name, entry in getattr(self.current, _compat.METADATA, {}).items()}
        return {"model": self._rest, "versions": versions}

    def tables(self, usages: Iterable[Usage]) -> dict[str, Tensor]:
        """Return the float32 and float64 embedding weights that are not members.

        `gradquorum.load_tables` can later read these weights from the checkpoint.
        """
        tables = {}
        for usage in usages:
            is_table = usage.embeddings or isinstance(usage.weight, SparsifiedWeight)
            rows = self._rest.get(usage.name)
            if is_table and type(rows) is Tensor and rows.ndim == 2 and rows.numel() and rows.dtype in SUPPORTED_DTYPES:
                tables[usage.name] = rows
        return tables

    def read(self, folder: str, decoder: ModelDecoder, shards: Mapping[int, FixedShard]) -> None:
        """Read the saved state, and raise if the model would certainly reject it. The model is not modified.

        `shards` has the sharded tables that were saved whole, by the Python `id` of their parameters.
        """
        sharded = {key: shards[one] for key, one in self._ids.items() if one in shards}
        own_rows = {key: OwnRows(shard, flushed_memory(shard.local, "a load")) for key, shard in sharded.items()}
        # A module with custom loading code may read its old values, so its tensors are not overwritten in place.
        converted = self._prefixes(custom.converts_state)
        in_place = {key: one for key, one in self._tensors.items() if not key.startswith(converted)}
        saved, versions = decoder.read(model=in_place | own_rows, versions=None).values()
        for key, wanted in own_rows.items():
            if saved.pop(key, None) is not wanted.current:
                raise InvalidArgumentError(f"{folder}: {key}: the checkpoint has no such table; {_WRONG_MODEL}")
        if versions is None:  # The checkpoint is from gradquorum 0.4.0 or older.
            saved |= self._never_saved(folder, saved)
        unchecked = self._prefixes(custom.may_accept_other_keys)
        for key in (*self._rest, *saved):
            expected = _describe(self._rest, key)
            got = _describe(saved, key)
            is_extra_state = key in saved and key in self._rest and key.endswith("_extra_state")
            if expected != got and not key.startswith(unchecked) and not is_extra_state:
                raise InvalidArgumentError(f"{folder}: {key}: expected {expected}, got {got}; {_WRONG_MODEL}")
        self._saved = copy.copy(self.current)  # Copy and clear, to get an empty dict that keeps the `_metadata`.
        self._saved.clear()
        self._saved.update(self._members | saved)
        for name, version in (versions or {}).items():
            getattr(self._saved, _compat.METADATA, {}).setdefault(name, {})["version"] = version

    def may_raise(self) -> bool:
        """Return whether `apply` may raise even though `read` succeeded."""
        return any(custom.may_accept_other_keys(one) or custom.has_extra_state(one) for one in self._model.modules())

    def apply(self, folder: str) -> None:
        """Copy the saved state into the model. The caller must already have loaded the members and run `fill`."""
        try:
            # Use `strict=False`, because a model may leave parameters out of its own `state_dict`.
            result = self._model.load_state_dict(self._saved, strict=False)
        except RuntimeError as error:
            if str(error).startswith("Error(s) in loading state_dict"):
                raise InvalidArgumentError(f"{folder}: {_WRONG_MODEL}: {error}") from error
            raise
        for key in getattr(result, "missing_keys", ()):
            if key in self.current and key not in self._saved:
                raise InvalidArgumentError(f"{folder}: {key}: this key is missing from the checkpoint; {_WRONG_MODEL}")
        for key in getattr(result, "unexpected_keys", ()):
            if key not in self.current:
                raise InvalidArgumentError(f"{folder}: {key}: the model has no such key; {_WRONG_MODEL}")

    def _never_saved(self, folder: str, saved: StateDict) -> StateDict:
        """Return the current values of what subclasses add to keyed embeddings, which 0.4.0 did not save."""
        keyed = self._prefixes(lambda module: isinstance(module, AbstractKeyedEmbedding))
        keys = [key for key in self._rest if key not in saved and key[: key.rfind(".") + 1] in keyed]
        if keys:
            _logger.warning(
                "%s: %s keep their current values, because gradquorum 0.4.0 did not save them", folder, ", ".join(keys)
            )
        return {key: self._rest[key] for key in keys}

    def _prefixes(self, predicate: Callable[[nn.Module], bool]) -> tuple[str, ...]:
        """Return the `state_dict` key prefixes of the modules that satisfy a predicate."""
        modules = self._model.named_modules(remove_duplicate=False)
        return tuple(f"{name}.".removeprefix(".") for name, module in modules if predicate(module))


def _describe(state: StateDict, key: str) -> str:
    if key not in state:
        return "no such entry"
    if isinstance(state[key], Tensor) and not nn.parameter.is_lazy(state[key]):
        return f"a tensor {list(state[key].shape)}"
    return "an entry"
