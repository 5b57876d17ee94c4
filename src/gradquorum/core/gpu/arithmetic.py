"""Functions for kernels, which round exactly as the CPU does. Triton's plain float32 `/` and `sqrt` do not."""

from __future__ import annotations

import triton
import triton.language as tl


@triton.jit
def divide(x: tl.tensor, y: tl.tensor) -> tl.tensor:
    """Return the correctly rounded quotient of two float32 or float64 operands."""
    x, y = tl.broadcast(x, y)
    if x.dtype == tl.float32:
        quotient = tl.div_rn(x, y)
    else:
        quotient = x / y
    return quotient


@triton.jit
def square_root(x: tl.tensor) -> tl.tensor:
    """Return the correctly rounded root of a float32 or float64 operand."""
    if x.dtype == tl.float32:
        root = tl.sqrt_rn(x)
    else:
        root = tl.sqrt(x)
    return root


@triton.jit
def negative_zeros(shape: tl.constexpr, dtype: tl.constexpr) -> tl.tensor:
    """Return the start of a sum. Adding to -0 changes no number, whereas 0 + -0 is 0."""
    # `tl.full` would drop the sign.
    return tl.full(shape, -(2**31), tl.int32).to(tl.float32, bitcast=True).to(dtype)


@triton.jit
def widen(x: tl.tensor, dtype: tl.constexpr) -> tl.tensor:
    """Convert to a dtype that holds every value."""
    if x.dtype == tl.bfloat16:  # Triton's interpreter converts subnormals wrongly.
        x = (x.to(tl.uint16, bitcast=True).to(tl.uint32) << 16).to(tl.float32, bitcast=True)
    return x.to(dtype)


@triton.jit
def narrow(x: tl.tensor, dtype: tl.constexpr) -> tl.tensor:
    """Round float32 or float64 once, to nearest even."""
    if dtype == tl.bfloat16:
        near = x.to(tl.float32)
        bits = near.to(tl.uint32, bitcast=True)
        if x.dtype == tl.float64:  # Rounding to odd first makes the second rounding exact; see `core/dtypes.py`.
            back = near.to(tl.float64)
            bits = (bits - (tl.abs(back) > tl.abs(x)).to(tl.uint32)) | (back != x).to(tl.uint32)
        bits = (bits + 0x7FFF + ((bits >> 16) & 1)) >> 16
        rounded = tl.where(x == x, bits, 0x7FC0).to(tl.uint16).to(tl.bfloat16, bitcast=True)
    else:
        rounded = x.to(dtype)
    return rounded
