"""Sends the source text of the user's modules to the workers of a pool, which import the modules from that text.

The chief reads each file once. So all workers run the same code even if the file is edited during training.

The chief may have changed a module's global variables since importing the module. `program.py` copies these changes
to a worker at the start of each training loop, but only for the modules that the worker has imported by then. User
modules that only the chief has imported are *watched*. If the worker imports one during a batch, `Importer` interrupts
the batch with `LateImport`, so that the chief can send its changes first.
"""

from __future__ import annotations

import contextlib
import importlib
import importlib.util
import os
import sys
import threading
from collections.abc import Collection, Iterator, Mapping, Sequence
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from types import CodeType, ModuleType
from typing import NamedTuple

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.pool.installed import is_user_source
from gradquorum.pool.script import cache_source_lines


class Source(NamedTuple):
    """The path and the source text of a module."""

    path: str
    text: str


_read: dict[str, tuple[ModuleSpec, Source]] = {}
"""The sources that this process has read. A reloaded module has a new `ModuleSpec`, so its file is read again."""


def users_modules() -> dict[str, ModuleType]:
    """Return the user's modules that this process has imported, except `__main__`."""
    return {
        name: module
        for name, module in sys.modules.copy().items()
        if type(module) is ModuleType
        and is_user_source(vars(module).get("__file__"))
        and module.__name__ == name != "__main__"
    }


def read_sources() -> dict[str, Source]:
    """Return the source of each of the user's imported modules, as it was when this function first read it."""
    sources = {}
    for name, module in users_modules().items():
        spec = module.__spec__
        if spec is None or type(spec.loader) is not SourceFileLoader:
            continue
        if name not in _read or _read[name][0] is not spec:
            try:
                _read[name] = spec, Source(spec.loader.path, spec.loader.get_source(name) or "")
            except (ImportError, SyntaxError, UnicodeError):
                continue  # A worker that needs this module will report the error.
        sources[name] = _read[name][1]
    return sources


class LateImport(BaseException):
    """Interrupts a batch that has just imported a module. The chief may have changed that module's global variables.

    The chief then sends its values of these variables, and the worker runs the batch again from the start.
    """


class Importer:
    """A worker's import hook. It is first in `sys.meta_path`, and imports from the sources that the chief sent."""

    def __init__(self) -> None:
        self.sources: dict[str, Source] = {}
        self._watched: Collection[str] = ()
        """The names of the watched modules, whose import raises `LateImport`."""
        self._thread: int | None = None
        """The id of the thread that computes a batch. It is None between batches, and while a watched module loads."""
        self._late: list[ModuleType] = []
        """The modules whose import has raised `LateImport` during the current batch."""

    def adopt(self, sources: Mapping[str, Source]) -> None:
        """Import from these sources from now on, and reload the modules that the chief has reloaded."""
        if self not in sys.meta_path:
            sys.meta_path.insert(0, self)
        changed = [name for name, source in sources.items() if self.sources.get(name, source) != source]
        self.sources.update(sources)
        for name in [name for name in changed if name in sys.modules]:
            importlib.reload(sys.modules[name])

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        """Return a module's import spec, or None to leave the module to the other finders."""
        if name not in self.sources:
            return None
        file = self.sources[name].path
        if not os.path.exists(file):
            # On another machine, the module may be at a different path. Use that path as `__file__`, so that the module
            # can find the data files next to it.
            file = getattr(PathFinder.find_spec(name, path), "origin", None) or file
        return importlib.util.spec_from_file_location(name, file, loader=_Loader(name, file))

    @contextlib.contextmanager
    def watching(self, names: Collection[str]) -> Iterator[None]:
        """Return a context manager that raises `LateImport` if its body imports one of these modules."""
        self._watched = names
        self._thread = threading.get_native_id()
        try:
            yield
        finally:
            self._thread = None
            # When an import raises, Python removes the module from `sys.modules`. `LateImport` is raised only after
            # the module's code has finished, so put the module back instead of running its code a second time.
            while self._late:
                module = self._late.pop()
                sys.modules[module.__name__] = module
                package, _, name = module.__name__.rpartition(".")
                if package in sys.modules:
                    setattr(sys.modules[package], name, module)

    @contextlib.contextmanager
    def importing(self, module: ModuleType) -> Iterator[None]:
        """Return a context manager around a module's code. On exit, raise `LateImport` if the module is watched.

        Imports nested inside a watched module do not raise, because that would leave the outer module half executed.
        """
        if self._thread != threading.get_native_id() or module.__name__ not in self._watched:
            yield
            return
        self._thread = None
        try:
            yield
        finally:
            self._thread = threading.get_native_id()
        self._late.append(module)
        raise LateImport

    def check(self) -> None:
        """Raise `LateImport` again if the user's code has swallowed it."""
        if self._late:
            raise LateImport


IMPORTER = Importer()


class _Loader(SourceFileLoader):
    """Loads a module from the text that the chief sent, instead of from its file."""

    def get_code(self, fullname: str) -> CodeType:
        text = IMPORTER.sources[fullname].text
        cache_source_lines(self.path, [f"{line}\n" for line in text.split("\n")])
        try:
            return compile(text, self.path, "exec", dont_inherit=True)
        except SyntaxError as error:
            raise InvalidArgumentError(
                f"module {fullname}: its file has a syntax error: {error}. The file was edited after the program "
                "imported it, and the pool sends its workers the edited text. Fix the file, then reload the module "
                "or restart the program"
            ) from error

    def exec_module(self, module: ModuleType) -> None:
        with IMPORTER.importing(module):
            super().exec_module(module)
