"""The launcher of all kernels. It sets the device and the exact rounding, and takes little of the host's time.

Triton's own launcher compiles a kernel again for some values of an integer, and passes a float as float32. It also
takes longer than most of our kernels run.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import NamedTuple, TypeAlias

import numpy as np
import torch
import triton
import triton.language as tl
from numpy.typing import NDArray
from triton.backends.compiler import GPUTarget
from triton.compiler import ASTSource, CompiledKernel
from triton.runtime import driver

from gradquorum.core.system.locks import new_rlock
from gradquorum.core.system.signals import HeldSignals

ALIGNMENT = 16
"""A kernel moves this many bytes at a time, if its addresses are multiples of this number."""

Argument: TypeAlias = torch.Tensor | int | float | None
Constant: TypeAlias = int | bool | str | torch.dtype
Grid: TypeAlias = tuple[int, int]

_TYPES = {
    torch.bool: "u1",
    torch.uint8: "u8",
    torch.int32: "i32",
    torch.int64: "i64",
    torch.float16: "fp16",
    torch.bfloat16: "bf16",
    torch.float32: "fp32",
    torch.float64: "fp64",
    int: "i64",
    float: "fp64",
    type(None): "constexpr",
}
_OPTIONS = {"enable_fp_fusion": False, "debug": True, "sanitize_overflow": False}
"""The compiler's options. With the last two, it keeps a kernel's own `device_assert`, and adds no others."""
_lock = new_rlock()
"""Held while Triton compiles or interprets."""


class Variant(NamedTuple):
    """All that the compiled code of a kernel depends on."""

    kinds: tuple[tuple[torch.dtype, bool] | type, ...]
    """For a tensor, its dtype and whether it is aligned. For any other argument, its class."""
    constants: tuple[tuple[str, object], ...]


class Kernel:
    """A decorator that replaces `triton.jit` on a function that the host launches.

    Launch it as ``kernel(device, (x, y), name=value, ...)``, on the device's current stream.

    * The arguments are tensors on that device, ints or floats. An int arrives as int64, a float as float64, and an
      omitted argument as None. Their values never cause a new compilation.
    * The constants are the last parameters, of type `tl.constexpr`. A `torch.dtype` arrives as Triton's.
    * A product and a sum are never fused. For exact division and roots, see `arithmetic.py`.
    """

    def __init__(self, function: Callable[..., None]) -> None:
        self.function = triton.jit(function)
        self._names = list(inspect.signature(function).parameters)
        self.arguments = [name for name in self._names if function.__annotations__[name] != "tl.constexpr"]
        self._loaded: dict[object, CompiledKernel] = {}

    def __call__(self, device: torch.device, grid: Grid, /, **named: Argument | Constant) -> None:
        """Launch the kernel. An empty grid launches nothing."""
        index = device.index
        if index is not None and index != torch.cuda.current_device():
            with torch.cuda.device(index):
                return self(device, grid, **named)
        values: list[int | float | None] = []
        kinds: list[tuple[torch.dtype, bool] | type] = []
        for name in self.arguments:
            argument = named.pop(name, None)
            kind = type(argument)
            if kind is int or kind is float or argument is None:  # `isinstance` is slow for tensors.
                values.append(argument)  # type: ignore[arg-type]
                kinds.append(kind)
            else:
                address = argument.data_ptr()  # type: ignore[union-attr]
                values.append(address)
                kinds.append((argument.dtype, not address % ALIGNMENT))  # type: ignore[union-attr]
        key = index, tuple(kinds), tuple(named.items())
        if index is None:
            self._interpret(Variant(*key[1:]), grid, values)
        elif grid[0] and grid[1]:
            code = self._loaded.get(key) or self._loaded.setdefault(key, self.compile(Variant(*key[1:])))
            values += [None] * (len(self._names) - len(values))  # Triton expects, but ignores, the constants.
            stream = driver.active.get_current_stream(index)
            # The three Nones are for profilers' hooks.
            code.run(grid[0], grid[1], 1, stream, code.function, code.packed_metadata, None, None, None, *values)

    def compile(self, variant: Variant, target: GPUTarget | None = None) -> CompiledKernel:
        """Compile a variant for `target`. By default, compile it for the current device, and load it there."""
        constants = _for_triton(variant)
        signature = dict.fromkeys(self._names, "constexpr")
        hints = {}
        for position, (name, kind) in enumerate(zip(self._names, variant.kinds, strict=False)):
            signature[name] = _type_of(kind)
            if kind is type(None):
                constants[name] = None
            elif isinstance(kind, tuple) and kind[1]:
                hints[position,] = [["tt.divisibility", ALIGNMENT]]
        with _lock:
            code = triton.compile(ASTSource(self.function, signature, constants, hints), target, _OPTIONS)
            if target is None:
                code[1, 1, 1]  # Indexing loads the code.
        return code

    def _interpret(self, variant: Variant, grid: Grid, values: list[int | float | None]) -> None:
        """Run the kernel on the CPU, with the types that it has on a GPU."""
        from triton.runtime.interpreter import TensorHandle

        arguments: list[tl.tensor | None] = []
        for kind, value in zip(variant.kinds, values, strict=True):
            if value is None:
                arguments.append(None)
                continue
            dtype = tl.str_to_ty(_type_of(kind), None)
            data: NDArray[np.generic] = np.array([value], np.uint64 if isinstance(kind, tuple) else kind)
            arguments.append(tl.tensor(TensorHandle(data, dtype), dtype))
        with _lock, HeldSignals() as signals, np.errstate(all="ignore"):
            signals.hold()  # The interpreter patches Triton while it runs.
            self.function[grid](*arguments, **_for_triton(variant))


def _type_of(kind: tuple[torch.dtype, bool] | type) -> str:
    return f"*{_TYPES[kind[0]]}" if isinstance(kind, tuple) else _TYPES[kind]


def _for_triton(variant: Variant) -> dict[str, object]:
    return {
        name: tl.dtype(_TYPES[value]) if isinstance(value, torch.dtype) else value for name, value in variant.constants
    }


@functools.cache
def tile_of(width: int, size: int, max_lanes: int, max_columns: int) -> dict[str, int]:
    """Return the constants of a kernel whose programs hold at most `size` elements: a row in each of their lanes."""
    columns = min(1 << max(width - 1, 0).bit_length(), max_columns)
    return {"WIDTH": width, "LANES": min(size // columns, max_lanes), "COLUMNS": columns}


def num_tiles(size: int, tile: int) -> int:
    """Return the number of tiles that cover `size` elements. This is much faster than `triton.cdiv`."""
    return (size + tile - 1) // tile
