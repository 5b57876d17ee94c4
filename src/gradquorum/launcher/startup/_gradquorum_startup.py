"""Turns on gradquorum's speedups as soon as the program has imported PyTorch, or Keras under `--keras`.

This module runs in every Python process under `gradquorum run`, so it must work on Python 3.7 and later, even without
gradquorum installed. It imports as little as possible, because the program may shadow a standard library module with
its own. If we imported the standard module first, the program would get it instead of its own module.
"""

from __future__ import annotations

import atexit
import os
import sys

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Sequence
    from importlib.abc import Loader
    from importlib.machinery import ModuleSpec
    from types import ModuleType

    from gradquorum.launcher import notes
else:
    # Load `notes.py` by path, so that an interpreter without gradquorum can also write to the status file.
    notes = type(sys)("_gradquorum_notes")
    _path = os.path.join(os.path.dirname(os.path.dirname(__file__)), "notes.py")
    type(__spec__.loader)(notes.__name__, _path).exec_module(notes)

_OPTIONS = os.environ.get(notes.OPTIONS_VARIABLE, "").split()
_awaited: set[str] = set()
"""The frameworks that have not been imported yet."""


class _Finder:
    """A meta path finder that lets the other finders locate a framework, and then wraps its loader."""

    def __init__(self) -> None:
        self._is_asking = False

    def find_spec(self, name: str, path: Sequence[str] | None, target: ModuleType | None = None) -> ModuleSpec | None:
        if name not in _awaited or self._is_asking:
            return None
        self._is_asking = True  # Python's import lock makes this flag thread-safe.
        try:
            specs = (finder.find_spec(name, path, target) for finder in sys.meta_path if hasattr(finder, "find_spec"))
            spec = next(filter(None, specs), None)
        finally:
            self._is_asking = False
        if spec is not None and spec.loader is not None:
            # `_Loader` is not a `Loader` subclass, but it forwards the methods that it lacks to the original.
            spec.loader = _Loader(spec, spec.loader)  # type: ignore[assignment]
        return spec


class _Loader:
    """Loads a framework with its original loader, and then enables gradquorum."""

    def __init__(self, spec: ModuleSpec, loader: Loader) -> None:
        self._spec = spec
        self._loader = loader

    def __getattr__(self, name: str) -> object:
        return getattr(object.__getattribute__(self, "_loader"), name)

    def exec_module(self, module: ModuleType) -> None:
        self._spec.loader = module.__loader__ = self._loader
        self._loader.exec_module(module)
        _awaited.discard(self._spec.name)
        if self._spec.name == "torch" and "--keras" not in _OPTIONS:
            # Build a new list, because another thread may be iterating over the old one.
            sys.meta_path = [finder for finder in sys.meta_path if not isinstance(finder, _Finder)]
        _enable(self._spec.name)


def _enable(framework: str) -> None:
    """Enable gradquorum, and record the outcome in the status file, for the final message of `gradquorum run`."""
    try:
        if framework == "torch":
            _enable_torch()
        else:
            notes.add(notes.USES_KERAS, _enable_keras(framework))
    except Exception as error:
        # `warnings.warn` would stop a program that turns warnings into errors.
        cause = " ".join(f"{type(error).__name__}: {error}".split())
        if notes.add(notes.FAILED, cause):
            notes.say(f"gradquorum: warning: the program runs without gradquorum ({cause}); try `gradquorum doctor`")


def _import(name: str) -> ModuleType | None:
    """Import a module of gradquorum, or return None if this Python lacks the package."""
    import importlib.util

    spec = importlib.util.find_spec("gradquorum")
    if spec is None or spec.origin is None:  # A folder "gradquorum" without `__init__.py` has no origin.
        return None
    return importlib.import_module(f"gradquorum.{name}")


def _enable_torch() -> None:
    switch = _import("torch.automatic.switch")
    if switch is None:
        notes.add(notes.OTHER_PYTHON, sys.executable)
    else:
        switch.enable(defer="--no-defer" not in _OPTIONS, quiet="--quiet" in _OPTIONS)
        notes.add(notes.ENABLED)


def _enable_keras(package: str) -> str:
    """Return the final message for the case that no process prints a report."""
    if package == "tf_keras":
        return "no table was sped up, because the program uses Keras 2 (tf_keras); our optimizers need Keras 3"
    if "--keras" not in _OPTIONS:
        return (
            "the program imported Keras; to speed up its tables, use: gradquorum run --keras PROGRAM "
            "(the flag goes before the program's name)"
        )
    switch = _import("keras.switch")
    if switch is None:
        return (
            f"no table was sped up: Keras ran in another Python, {sys.executable}; "
            "install gradquorum there from a clone"
        )
    switch.enable()
    return "no process has reported a step of Keras 3's optimizers; a killed process writes no report"


def _conclude(first_process: str | None) -> None:
    """Print the final message if `gradquorum run` has replaced itself with this program through `exec`.

    In that case no parent process is left to print the message. `first_process` is the pid of `gradquorum run`, which
    `exec` preserves.
    """
    if "keras" in _awaited and "keras" in sys.modules and "--keras" not in _OPTIONS:
        _enable("keras")  # It was imported after PyTorch, when the finder was gone. This only adds advice.
    if first_process == str(os.getpid()):
        # Stay quiet if the program failed. `sys.argv[0]` remains "-m" if `python -m` did not find its module, and an
        # uncaught exception sets `sys.last_value`.
        lacks_module = sys.argv[:1] == ["-m"]
        quiet = "--quiet" in _OPTIONS or lacks_module or hasattr(sys, "last_value")
        notes.conclude(notes.PATH, quiet=quiet, huge_pages=notes.TORCH_HUGE_PAGES in _OPTIONS)


def _start() -> None:
    notes.add(notes.STARTED)
    # Exit handlers run in reverse order, so `_conclude` runs after the handler that prints the report.
    atexit.register(_conclude, os.environ.get(notes.PROCESS_VARIABLE))
    for framework in "torch", "keras", "tf_keras":
        if framework in sys.modules:  # A .pth file has imported it.
            _enable(framework)
        else:
            _awaited.add(framework)
    sys.meta_path.insert(0, _Finder())


if _OPTIONS:
    _start()
