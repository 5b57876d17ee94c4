"""The engines, which do the arithmetic on gradients, and the selection of an engine."""

from __future__ import annotations

import importlib.util
import warnings

from gradquorum.core.engine.interface import AbstractEngine
from gradquorum.core.errors import InvalidArgumentError, level_of_caller, show
from gradquorum.core.system.support import how_to_compile

# Use `find_spec` instead of catching ImportError, so that a broken native module is not mistaken for a missing one.
_NAMES = ("reference",) if importlib.util.find_spec("gradquorum._native") is None else ("native", "reference")


def _make_engine(name: str) -> AbstractEngine:
    if name == "native":
        from gradquorum.core.engine.native import NativeEngine

        return NativeEngine()
    from gradquorum.core.engine.reference import ReferenceEngine

    return ReferenceEngine()


_engines = {_NAMES[0]: _make_engine(_NAMES[0])}
"""The engines created so far, by name."""
_warned = False

engine_name: str = _NAMES[0]
"""The name of the default engine: ``"native"`` (C++) if it is installed, and otherwise ``"reference"`` (NumPy)."""

coo_memory = _engines[engine_name].coo_memory
"""Return zero-copy buffers of a sparse COO tensor's indices and values. See `AbstractEngine.coo_memory`."""

coo_tensors = _engines[engine_name].coo_tensors
"""Wrap an accumulated gradient's ids and rows in tensors, without a copy. See `AbstractEngine.coo_tensors`."""

hash_references = _engines[engine_name].hash_references
"""Hash which objects some Python containers hold. See `AbstractEngine.hash_references`."""

share_openmp_threads = _engines[engine_name].share_openmp_threads
"""Let the engine use the threads of a loaded OpenMP runtime. See `AbstractEngine.share_openmp_threads`."""

TENSOR_MEMORY: tuple[type, ...] = _engines[engine_name].tensor_memory
"""The types of the objects that `coo_memory` returns."""


def available_engines() -> tuple[str, ...]:
    """Return the names of the installed engines, with the default first."""
    return _NAMES


def get_engine(name: str | None = None) -> AbstractEngine:
    """Return the named engine, or the default engine if `name` is None.

    Raises:
        InvalidArgumentError: there is no such engine in this installation.
    """
    if name is None:
        _warn_if_slow()
        return _engines[engine_name]
    if not isinstance(name, str) or name not in _NAMES:
        raise InvalidArgumentError(
            f"engine: expected one of {available_engines()} in this installation, got {show(name)}"
        )
    return _engines.get(name) or _engines.setdefault(name, _make_engine(name))


def trim_memory(min_bytes: int = 0) -> int:
    """Release the engines' cached buffers to the operating system. Keep those smaller than `min_bytes`.

    Returns:
        The number of bytes released.
    """
    return sum(engine.trim_memory(min_bytes) for engine in list(_engines.values()))


def _warn_if_slow() -> None:
    """Warn once if the default has fallen back to the reference engine."""
    global _warned
    if engine_name == "native" or _warned:
        return
    _warned = True
    warnings.warn(
        "gradquorum was installed without its native engine, because no suitable C++ compiler was found. Falling back "
        "to the reference engine, which gives the same results far more slowly. Pass engine='reference' to silence "
        f"this warning. To build the native engine, {how_to_compile()}",
        RuntimeWarning,
        stacklevel=level_of_caller(),
    )
