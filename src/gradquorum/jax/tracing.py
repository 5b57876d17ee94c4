"""Detection of JAX tracing."""

from __future__ import annotations

from typing import Any

import jax
import jax.numpy as jnp
from jax.extend.core import get_opaque_trace_state

_outside: Any = None
"""JAX's trace state outside of traced functions, cached when first seen."""


def is_tracing(tree: Any = None) -> bool:
    """Tell whether JAX is tracing: the tree holds a tracer, or a new `jax.numpy` array is one."""
    global _outside
    if any(isinstance(leaf, jax.core.Tracer) for leaf in jax.tree.leaves(tree)):
        return True
    state = get_opaque_trace_state()
    if state == _outside:
        return False
    with jax.transfer_guard("allow"):  # the user's guard is not meant for this probe
        tracing = isinstance(jnp.zeros(()), jax.core.Tracer)  # too slow for every call, hence the cache
    if not tracing:
        _outside = state
    return tracing
