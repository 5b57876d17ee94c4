"""Keeps a `state_dict` from `gathered` from mixing old tables with new dense layers.

In PyTorch, all tensors of a kept `state_dict` follow the training. A gathered table is a copy, so it cannot.
"""

from __future__ import annotations

import contextlib
import logging
import weakref
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

import torch
from torch import Tensor, UntypedStorage, nn

from gradquorum.torch import _compat
from gradquorum.torch.patches import Function, Patches
from gradquorum.torch.weights.partial import PartialTensor
from gradquorum.torch.weights.swapping import become

References = list[weakref.ref[Tensor]]


class Leftovers(NamedTuple):
    """Copies of one table or of its optimizer state, which mislead while one of the `followers` exists."""

    copies: References
    followers: References
    storage: weakref.ref[UntypedStorage] | None = None
    """The memory of the gathered table."""
    others: Sequence[Tensor] = ()
    """The model's other trained parameters."""

    def expire(self, name: str) -> None:
        """Make the copies raise when they are used, because their table has been updated."""
        if all(reference() is None for reference in self.followers):
            self._warn_of_aliases(name)
            return
        what = (
            f"a copy of {name!r} from gathered() that training has made outdated; to keep a state_dict, pass it to "
            "copy.deepcopy in that block, or use gq.torch.save_checkpoint"
        )
        for reference in self.copies:
            if type(tensor := reference()) is Tensor:
                _compat.revive(tensor)
                become(tensor, PartialTensor(tensor, None, what), None)

    def _warn_of_aliases(self, name: str) -> None:
        """Warn of tensors that we cannot reach, such as the results of `detach`."""
        if self.storage is None or self.storage() is None:
            return
        plain = [one for one in self.others if type(one) is nn.Parameter and one.layout is torch.strided]
        if plain and all(_compat.num_users(one) > 1 for one in plain):
            logging.getLogger("gradquorum").warning(
                "%s: a tensor that was kept from gathered() is now outdated, but those of the other layers follow the "
                "training; clone all tensors that you keep",
                name,
            )


@contextlib.contextmanager
def recording_entries(lists: Mapping[int, References]) -> Iterator[None]:
    """Append each tensor that `state_dict` returns for a parameter to the list for that parameter's `id`."""

    def save(
        original: Function, module: nn.Module, destination: dict[str, object], prefix: str, keep_vars: bool
    ) -> None:
        original(module, destination, prefix, keep_vars)
        for name, member in _compat.own_members(module):
            if id(member) in lists and type(entry := destination.get(prefix + name)) is Tensor:
                lists[id(member)].append(weakref.ref(entry))

    with Patches() as patches:
        patches.wrap(nn.Module, _compat.SAVE_METHOD, save)
        yield
