"""The gradient buffer of `MultiSteps`.

A *window* holds the gradients that have accumulated since the last optimizer step. It keeps them outside JAX, in an
`AccumulatorGroup`. `MultiSteps.update` returns a new optimizer state, but the old and new states share one window. A
state's `mini_step` field counts the gradients in the window.
"""

from __future__ import annotations

import contextlib
import functools
from typing import Any, ClassVar, NamedTuple, SupportsInt

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental.sparse import BCOO

from gradquorum.api.groups import AccumulatorGroup
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.system.locks import new_lock
from gradquorum.jax.callbacks import forget_error
from gradquorum.jax.gradients import pad_rows, padding_id
from gradquorum.jax.row_steps import Leaf, RowStepper


class Form(NamedTuple):
    """The parts of a window that depend on the structure of its gradients."""

    layout: list[Leaf]
    """The name, shape and dtype of each leaf of the gradient pytree, and whether the leaf is sparse."""
    stepper: RowStepper
    """Runs the wrapped optax transformation on gradients with this layout."""
    group: AccumulatorGroup


@jax.tree_util.register_static
class Window:
    """The gradients accumulated between two steps. They are stored outside JAX, so a window is a static pytree node.

    A copied or restored state gets its own empty window.
    """

    form: Form | None = None
    """None until the first valid gradient arrives. All later gradients must have the same layout as that gradient."""
    reported = 0
    """The `mini_step` of the newest state."""
    reported_step = 0
    """The `gradient_step` of the newest state."""
    _has_any_rejected: ClassVar[bool] = False

    def __init__(self, params: Any) -> None:
        self.params = jax.tree.map(_shape_of, params)
        """The parameters' shapes and dtypes."""
        self.lock = new_lock()
        """With ``steps=1`` under `pmap`, devices call back at the same time, and each must take its own gradient."""
        _register_with_flax()

    def __reduce__(self) -> tuple[Any, ...]:
        return Window, (self.params,)

    @classmethod
    def forget_rejection(cls) -> None:
        """Keep JAX from repeating an error of `check_state` in this thread's later callbacks."""
        if cls._has_any_rejected:  # Other programs need not wait for their callbacks.
            forget_error("state: expected mini_step=0", "state: expected the newest state")

    def check_state(self, mini_step: SupportsInt, gradient_step: SupportsInt) -> None:
        """Raise unless the window holds the gradients that a state with these counters has accumulated.

        Dropping the gradients of a newer state would be wrong if that state is used again, because its counters may
        equal those of this state's successor.
        """
        count, step = int(mini_step), int(gradient_step)
        if count == self.reported and (not count or step == self.reported_step):
            return
        Window._has_any_rejected = True
        if self.form is None:
            raise InvalidArgumentError(
                f"state: expected mini_step=0 in a copied or restored state, got {count}. Accumulated gradients are "
                "not saved, so save right after a step or flush(). To go on without those gradients, pass "
                "state._replace(mini_step=state.mini_step * 0). If a jitted update repeats this error, call init once"
            )
        raise InvalidArgumentError(
            f"state: expected the newest state, with mini_step={self.reported} and gradient_step={self.reported_step}, "
            f"got {count} and {step}. All states from one init share their accumulated gradients, so use each state "
            "once. To start again or to restore, call init(params) anew. To compile without a warm-up call, use "
            "jax.jit(f).lower(...).compile(). To change gradient_step while mini_step is not 0, call flush first"
        )

    def report(self, gradient_step: SupportsInt) -> np.int32:
        """Return the `mini_step` for a new state with this `gradient_step`."""
        self.reported, self.reported_step = self.num_held, int(gradient_step)
        return np.int32(self.reported)

    @property
    def num_held(self) -> int:
        """The number of accumulated gradients."""
        return 0 if self.form is None else self.form.group.num_accumulated()

    def hold(self, form: Form, gradients: list[Any]) -> bool:
        """Accumulate a gradient, and return whether it was accepted.

        Raises:
            InvalidArgumentError: the gradient is invalid, or has a different layout. The window is unchanged.
        """
        known = self.form or form
        check_layout(known.layout, form.layout)
        receipt = known.group.apply(dict(zip(known.group.members, gradients, strict=True)), local_step=None)
        self.form = known
        return bool(receipt)


def _shape_of(param: Any) -> Any:
    """Return a parameter's shape and dtype, or None for a leaf that is not an array, such as a function in a model."""
    if not hasattr(param, "dtype") and not isinstance(param, (int, float, complex)):
        return None
    return jax.ShapeDtypeStruct(jnp.shape(param), jnp.result_type(param))


@functools.cache
def _register_with_flax() -> None:
    """Register `Window` with Flax's serialization, if Flax is installed. Flax does not use JAX's pytree registry."""
    with contextlib.suppress(ImportError, AttributeError):  # AttributeError means that Flax does not match this JAX.
        from flax import serialization

        serialization.register_serialization_state(Window, lambda _: {}, lambda window, _: Window(window.params))


def check_layout(expected: list[Leaf], got: list[Leaf]) -> None:
    """Check that the gradients have the same layout as earlier ones."""
    if got != expected:
        raise InvalidArgumentError(f"updates: expected the same layout as earlier gradients, {expected}, got {got}")


def is_sparse(leaf: Any) -> bool:
    """Return whether a gradient is a BCOO matrix."""
    return isinstance(leaf, BCOO)


def leaf_of(path: Any, leaf: Any) -> Leaf:
    """Describe the gradient at a path of the tree."""
    return Leaf(jax.tree_util.keystr(path), tuple(leaf.shape), np.dtype(leaf.dtype), is_sparse(leaf))


def zero_gradient(leaf: Leaf, size: int) -> Any:
    """Return an all-zero gradient. If sparse, it has `size` padding rows, whose ids are past the end of the table."""
    if not leaf.sparse:
        return np.zeros(leaf.shape, leaf.dtype)
    empty = np.empty(0, np.int64), np.empty((0, *leaf.shape[1:]), leaf.dtype)
    return pad_rows(*empty, size, padding_id(leaf.shape[0]))


def as_matrix(leaf: Leaf, ids: Any, rows: Any) -> Any:
    """Return ids and rows as a BCOO matrix with the shape of the whole table."""
    matrix = BCOO((rows, ids[:, None]), shape=leaf.shape, indices_sorted=True, unique_indices=True)
    matrix.__array_priority__ = 100  # Flax restores parameters as NumPy arrays. This makes `array + matrix` work.
    return matrix
