"""Compiled functions and modules do not pickle. They travel as their originals, and each worker compiles its own."""

from __future__ import annotations

import io
import operator
from types import FunctionType
from typing import Any

from torch import nn

from gradquorum.torch import _compat


def reduce_compiled(thing: object) -> Any:
    """Return how to rebuild what `torch.compile`, `Module.compile` or `torch.jit.script` has made."""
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
    """Return a function or module of TorchScript."""
    load = _compat.script_loader()
    return load(io.BytesIO(content))
