"""Helpers to detect JAX tracing, and to let a function work under `jax.eval_shape` but raise if it is compiled."""

from __future__ import annotations

import math
from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import Primitive, get_opaque_trace_state
from jax.interpreters import mlir

from gradquorum.core.errors import InvalidArgumentError

_outside: Any = None
"""JAX's trace state outside traced functions, cached when it is first seen."""


def has_tracer(tree: object) -> bool:
    """Return whether any leaf of a tree is a tracer."""
    return any(isinstance(leaf, jax.core.Tracer) for leaf in jax.tree.leaves(tree))


def is_tracing(tree: Any = None) -> bool:
    """Return whether JAX is tracing: either the tree contains a tracer, or a new `jax.numpy` array is a tracer."""
    global _outside
    if has_tracer(tree):
        return True
    state = get_opaque_trace_state()
    if state == _outside:
        return False
    with jax.transfer_guard("allow"):  # The user's transfer guard should not apply to this probe.
        tracing = isinstance(jnp.zeros(()), jax.core.Tracer)  # This probe is slow, so we cache `_outside`.
    if not tracing:
        _outside = state
    return tracing


def num_mapped_devices() -> int:
    """Return the number of this process's devices that each run the traced code, under `pmap` or `shard_map`."""
    mesh = jax.sharding.get_abstract_mesh()
    return int(min(math.prod(mesh.shape[axis] for axis in mesh.manual_axes), jax.local_device_count()))


def _reject(*_: Any, why: str) -> Any:
    raise InvalidArgumentError(why)


_shape_only = Primitive("gradquorum_shape_only")
_shape_only.def_abstract_eval(lambda why: jax.core.ShapedArray((), jnp.int32))
_shape_only.def_impl(_reject)
mlir.register_lowering(_shape_only, _reject)


def shape_only_counter(why: str) -> Any:
    """Return a placeholder int32 scalar that works only under `jax.eval_shape`.

    Compiling or running a function that uses the placeholder raises `InvalidArgumentError(why)`.
    """
    return _shape_only.bind(why=why)
