"""The engines, and the choice between them."""

from __future__ import annotations

import importlib.util
import warnings

from gradquorum.core.engine.interface import AbstractEngine
from gradquorum.core.errors import InvalidArgumentError, level_of_caller
from gradquorum.core.system.support import how_to_compile

# A broken native module must not pass for a missing one, so it is looked for, not tried.
_NAMES = ("reference",) if importlib.util.find_spec("gradquorum._native") is None else ("native", "reference")


def _make_engine(name: str) -> AbstractEngine:
    if name == "native":
        from gradquorum.core.engine.native import NativeEngine

        return NativeEngine()
    from gradquorum.core.engine.reference import ReferenceEngine

    return ReferenceEngine()


_engines = {_NAMES[0]: _make_engine(_NAMES[0])}
"""Those that have been asked for."""
_warned = False

engine_name: str = _NAMES[0]
"""The default engine: ``"native"`` (C++) if it is installed, else ``"reference"`` (NumPy), which warns once."""

coo_memory = _engines[engine_name].coo_memory
"""See `AbstractEngine.coo_memory`."""

coo_tensors = _engines[engine_name].coo_tensors
"""See `AbstractEngine.coo_tensors`."""

share_openmp_threads = _engines[engine_name].share_openmp_threads
"""See `AbstractEngine.share_openmp_threads`."""

TENSOR_MEMORY: tuple[type, ...] = _engines[engine_name].tensor_memory
"""The types of what `coo_memory` returns."""


def available_engines() -> tuple[str, ...]:
    """Return the names of the engines of this installation, the default one first."""
    return _NAMES


def get_engine(name: str | None = None) -> AbstractEngine:
    """Return the engine of that name, or the default one.

    Raises:
        InvalidArgumentError: there is no such engine in this installation.
    """
    if name is None:
        _warn_if_slow()
        return _engines[engine_name]
    if not isinstance(name, str) or name not in _NAMES:
        raise InvalidArgumentError(f"engine: expected one of {available_engines()} in this installation, got {name!r}")
    return _engines.get(name) or _engines.setdefault(name, _make_engine(name))


def trim_memory(from_bytes: int = 0) -> int:
    """Give the memory that engines keep for reuse back to the system, in pieces from that size on.

    Returns:
        How many bytes that were.
    """
    return sum(engine.trim_memory(from_bytes) for engine in list(_engines.values()))


def _warn_if_slow() -> None:
    """Say once that the default engine is the reference engine, for want of a better one."""
    global _warned
    if engine_name == "native" or _warned:
        return
    _warned = True
    warnings.warn(
        "gradquorum was installed without its native engine, because there was no C++ compiler that can build it. It "
        "uses the reference engine, which gives the same results far more slowly; engine='reference' silences this. "
        f"For the native one, {how_to_compile()}",
        RuntimeWarning,
        stacklevel=level_of_caller(),
    )
