"""The type of the options that name a file or a folder."""

from __future__ import annotations

import os

import click

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.paths import check_path


class LocalPath(click.Path):
    """A `click.Path` that rejects URLs and expands ``~``, which a shell leaves alone in ``--option=~/file``."""

    def convert(
        self, value: str | os.PathLike[str], param: click.Parameter | None, ctx: click.Context | None
    ) -> str | bytes | os.PathLike[str]:
        """Return the validated path."""
        try:
            path = check_path(None, value, "a local path")
        except InvalidArgumentError as error:
            self.fail(str(error), param, ctx)
        return super().convert(path, param, ctx)
