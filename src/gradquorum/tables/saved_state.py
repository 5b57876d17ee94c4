"""What a checkpoint has beside its tables, for a program that only reads it."""

from __future__ import annotations

import functools
from typing import Any

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.tables.checkpoint import Manifest, decode_extra, read_encoded_extra


class SavedState:
    """The progress and `extra` of a checkpoint. Create it while the folder is locked."""

    def __init__(self, folder: str, manifest: Manifest) -> None:
        self.progress = manifest.progress
        self._folder, self._is_model = folder, manifest.rest is not None
        self._encoded = read_encoded_extra(folder, manifest)

    @functools.cached_property
    def extra(self) -> dict[Any, Any]:
        """`Parameters.extra`. It is decoded on first use, because it may need PyTorch, and the tables do not."""
        if self._is_model:
            raise InvalidArgumentError(
                f"extra: expected a checkpoint of Parameters, but {self._folder} has a model's; "
                "gq.torch.load_checkpoint returns its extra"
            )
        return decode_extra(self._folder, self._encoded)
