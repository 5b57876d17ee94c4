"""Pickling of compiled functions and modules for the workers of a `WorkerPool`.

A result of `torch.compile` is sent as its uncompiled original, and each worker compiles it again.
"""

from __future__ import annotations

import io
import operator
from types import FunctionType
from typing import Any

from torch import nn

from gradquorum.torch import _compat


def reduce_compiled(thing: object) -> Any:
    """Return a `__reduce__` tuple for a result of `torch.compile`, `Module.compile` or `torch.jit.script`.

    Return `NotImplemented` for an object that needs no special handling.
    """
    if isinstance(thing, FunctionType) and (parts := _compat.compiled_parts(thing)):
        return operator.call, parts
    if options := _compat.compiler_options(thing):
        return _compat.make_compiler, options
    if isinstance(thing, nn.Module) and (call := vars(thing).get(_compat.COMPILED_CALL)):
        make, arguments, state, *rest = tuple(thing.__reduce_ex__(5))
        if isinstance(state, dict):
            return make, arguments, {**state, _compat.COMPILED_CALL: call}, *rest
    if isinstance(thing, _compat.SCRIPT_FUNCTION):
        return load_script, (thing.save_to_buffer({}),)
    return NotImplemented


def load_script(content: bytes) -> object:
    """Deserialize a TorchScript function or module."""
    load = _compat.script_loader()
    return load(io.BytesIO(content))
