"""The window of `MultiSteps`: the gradients held between two optimizer steps."""

from __future__ import annotations

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np
from jax.experimental.sparse import BCOO

from gradquorum.api.groups import AccumulatorGroup
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.jax.gradients import pad_rows, padding_id
from gradquorum.jax.row_steps import Leaf


class Form(NamedTuple):
    """The layout of a window's gradients, and the group that accumulates them."""

    layout: list[Leaf]
    owners: dict[int, int]
    """Maps each per-row leaf of the inner state to the index of its embedding's gradient."""
    group: AccumulatorGroup


@jax.tree_util.register_static
class Window:
    """The gradients between two steps. A static node of the state's tree, as they live outside of JAX."""

    def __init__(self, params: Any) -> None:
        self.params = jax.tree.map(lambda param: jax.ShapeDtypeStruct(jnp.shape(param), jnp.result_type(param)), params)
        """The parameters' shapes and dtypes."""
        self.form: Form | None = None
        """The form of the first valid gradient, which all later ones must have."""

    @property
    def num_held(self) -> int:
        """The number of gradients held."""
        return 0 if self.form is None else self.form.group.num_accumulated()

    def hold(self, form: Form, gradients: list[Any]) -> bool:
        """Hold a gradient, and return whether it counts.

        Raises:
            InvalidArgumentError: it differs in form from those before, or cannot be right. Nothing has changed.
        """
        known = self.form or form
        check_layout(known.layout, form.layout)
        receipt = known.group.apply(dict(zip(known.group.members, gradients, strict=True)), local_step=None)
        self.form = known
        return bool(receipt)


def check_layout(expected: list[Leaf], got: list[Leaf]) -> None:
    """Check that gradients have the form of those before."""
    if got != expected:
        raise InvalidArgumentError(f"updates: expected gradients as before, {expected}, got {got}")


def is_sparse(leaf: Any) -> bool:
    """Tell whether a gradient is sparse."""
    return isinstance(leaf, BCOO)


def leaf_of(path: Any, leaf: Any) -> Leaf:
    """Describe the gradient at a path of the tree."""
    return Leaf(jax.tree_util.keystr(path), tuple(leaf.shape), np.dtype(leaf.dtype), is_sparse(leaf))


def zero_gradient(leaf: Leaf, size: int) -> Any:
    """Return a gradient that changes nothing."""
    if not leaf.sparse:
        return np.zeros(leaf.shape, leaf.dtype)
    empty = np.empty(0, np.int64), np.empty((0, *leaf.shape[1:]), leaf.dtype)
    return pad_rows(*empty, size, padding_id(leaf.shape[0]))


def as_matrix(leaf: Leaf, ids: Any, rows: Any) -> Any:
    """Return ids and rows as a BCOO matrix of the whole table."""
    return BCOO((rows, ids[:, None]), shape=leaf.shape, indices_sorted=True, unique_indices=True)
