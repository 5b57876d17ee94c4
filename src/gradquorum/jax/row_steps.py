"""Optimizer steps that change only the touched rows of a table and of its state.

`MultiSteps` uses `RowStepper` to run the user's optax transformation, called `inner`.

Under `jax.jit`, gradients are padded to a fixed size. The padding rows have ids that are out of range.
"""

from __future__ import annotations

import logging
from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
from jax.experimental.sparse import BCOO

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.jax.gradients import id_dtype
from gradquorum.jax.row_wise import Role, is_row_wise

_logger = logging.getLogger("gradquorum")


class Leaf(NamedTuple):
    """The description of one parameter's gradient."""

    name: str
    shape: tuple[int, ...]
    dtype: Any
    sparse: bool


class RowStepper:
    """Runs an optax transformation on a mix of sparse (row) gradients and dense gradients.

    A row-wise transformation receives only the touched rows instead of whole tables. Any other transformation receives
    whole tables and dense gradients, and only the touched rows of its results are kept.

    Args:
        inner: the transformation.
        layout: the description of each gradient.
        structure: the tree structure of the gradients.
        params: the parameters' shapes and dtypes.

    Raises:
        InvalidArgumentError: the gradients do not match the parameters, or the state cannot be indexed by row.
    """

    def __init__(self, inner: Any, layout: list[Leaf], structure: Any, params: Any) -> None:
        self._inner = inner
        self._layout = layout
        self.structure = structure
        self._table_of_state = self._find_per_row_state(self._leaves_of(params))
        """Maps the index of a leaf of `inner`'s state to the index of its table in `layout`.

        This covers only per-row state, such as Adam's moments.
        """
        self._is_row_wise: dict[Any, bool] = {}
        """Cached results of `is_row_wise`, keyed by array shapes, because `inner`'s behavior may depend on them."""
        self._has_warned = False

    def step(self, inner: Any, merged: list[Any], inner_state: Any, params: Any, extra: Any) -> tuple[list[Any], Any]:
        """Return the updates for the averaged (or summed) gradients, and the new state for all rows.

        Args:
            inner: the transformation. It may differ between calls, for example to change the learning rate.
            merged: the averaged or summed gradients. A sparse gradient is `(ids, rows)`, and a dense one is an array.
            inner_state: the transformation's state for all rows.
            params: the parameters with all their rows, or None.
            extra: further arguments for the transformation.
        """
        if inner is not self._inner:
            self._inner, self._is_row_wise = inner, {}
        ids = [each[0] if leaf.sparse else None for leaf, each in zip(self._layout, merged, strict=True)]
        values = [each[1] if leaf.sparse else each for leaf, each in zip(self._layout, merged, strict=True)]
        states, state_structure = jax.tree.flatten(inner_state)
        state_ids = [ids[self._table_of_state[k]] if k in self._table_of_state else None for k in range(len(states))]
        # `others` holds the state arrays and the parameters. For each of them, `other_ids` holds the ids of the touched
        # rows, or None if the whole array is used.
        others = states if params is None else states + self._leaves_of(params)
        other_ids = state_ids if params is None else state_ids + ids

        def update(*arrays: Any) -> tuple[list[Any], list[Any]]:
            gradients, rest = arrays[: len(values)], arrays[len(values) :]
            updates, new_state = inner.update(
                self.structure.unflatten(gradients),
                state_structure.unflatten(rest[: len(states)]),
                None if params is None else self.structure.unflatten(rest[len(states) :]),
                **extra,
            )
            changes = self.structure.flatten_up_to(updates)
            self._check_shapes(gradients, changes)
            return changes, state_structure.flatten_up_to(new_state)

        rows = [*values, *map(_rows, others, other_ids)]
        if self._can_run_on_rows(update, rows, others, other_ids, extra):
            changes, new_states = update(*rows)
        else:
            changes, new_states = update(*map(_dense, self._layout, values, ids), *others)
            changes, new_states = list(map(_rows, changes, ids)), list(map(_rows, new_states, state_ids))
        return changes, state_structure.unflatten(map(_with_rows, states, state_ids, new_states))

    def _can_run_on_rows(
        self, update: Any, rows: list[Any], others: list[Any], other_ids: list[Any], extra: Any
    ) -> bool:
        """Return whether `update` can run on the touched rows alone. Log a warning the first time that it cannot."""
        if not any(leaf.sparse for leaf in self._layout):
            return True
        key = tuple(map(jnp.shape, rows)), tuple(extra)
        if key not in self._is_row_wise:
            roles: list[Role] = ["gradient" if leaf.sparse else "other" for leaf in self._layout]
            roles += ["other" if ids is None else "rows" for ids in other_ids]
            gradients = [jax.ShapeDtypeStruct(leaf.shape, leaf.dtype) for leaf in self._layout]
            self._is_row_wise[key] = is_row_wise(update, roles, gradients + others, rows)
        if not self._is_row_wise[key] and not self._has_warned:
            self._has_warned = True
            _logger.warning(
                "MultiSteps: the inner transformation depends on the size of a table or on its untouched rows, so each "
                "step builds dense gradients, and its cost grows with the table size. To avoid that, use a row-wise "
                "transformation for tables, and pass masks and labels as trees, not as functions"
            )
        return self._is_row_wise[key]

    def _check_shapes(self, gradients: Any, changes: list[Any]) -> None:
        for leaf, gradient, change in zip(self._layout, gradients, changes, strict=True):
            if change.shape != gradient.shape:
                raise InvalidArgumentError(
                    f"{leaf.name}: the inner transformation returned an update of shape {change.shape} for a gradient "
                    f"of shape {gradient.shape}; the shapes must match"
                )

    def _leaves_of(self, params: Any) -> list[Any]:
        """Return the parameter for each gradient. Skip parameters whose gradient is None, as in Equinox."""
        places = self.structure.unflatten(range(len(self._layout)))
        found: list[Any] = []

        def pick(place: int | None, param: Any) -> None:
            if place is not None:
                found.append(param)

        try:
            jax.tree.map(pick, places, params, is_leaf=lambda leaf: leaf is None)
        except ValueError as error:
            raise InvalidArgumentError(f"updates: the tree structure does not match the parameters: {error}") from error
        return found

    def _find_per_row_state(self, params: list[Any]) -> dict[int, int]:
        """Find the state arrays that have one row per table row. Resize each table, and see which shapes change."""
        for leaf, param in zip(self._layout, params, strict=True):
            if getattr(param, "shape", None) != leaf.shape:
                raise InvalidArgumentError(
                    f"{leaf.name}: the gradient's shape {leaf.shape} does not match the parameter, {param}"
                )
        # Use plain shapes and dtypes, because Flax NNX wraps each parameter in an object of its own.
        shapes = [jax.ShapeDtypeStruct(param.shape, param.dtype) for param in params]

        def state_for(shapes: list[Any]) -> tuple[list[Any], Any]:
            leaves, structure = jax.tree.flatten(jax.eval_shape(self._inner.init, self.structure.unflatten(shapes)))
            return leaves, structure

        table_of: dict[int, int] = {}
        before, structure = state_for(shapes)
        for i, leaf in enumerate(self._layout):
            if not leaf.sparse:
                continue
            num_rows, *row = leaf.shape
            has_compared = False
            # Also try a single row, because optimizers such as Adafactor keep a different state for small tables.
            for rows in sorted({num_rows + 1, max(num_rows - 1, 1), 1} - {num_rows}, reverse=True):
                resized = jax.ShapeDtypeStruct((rows, *row), shapes[i].dtype)
                after, other_structure = state_for([*shapes[:i], resized, *shapes[i + 1 :]])
                # `inner` may combine several optimizers, and assign a table of this size to a different one.
                if other_structure != structure:
                    continue
                has_compared = True
                for k, (one, other) in enumerate(zip(before, after, strict=True)):
                    if one.shape == other.shape and table_of.get(k) != i:
                        continue
                    if one.shape[:1] != (num_rows,) or other.shape != (rows, *one.shape[1:]):
                        raise InvalidArgumentError(
                            f"{leaf.name}: the inner transformation's state must have one row per table row, or be "
                            f"independent of the number of rows. Its shape is {one.shape}, but would be "
                            f"{other.shape} for {rows} rows. Use a dense gradient or another "
                            "transformation for this table; Adafactor works with "
                            "min_dim_size_to_factor above the table's size"
                        )
                    table_of[k] = i
            if not has_compared:
                raise InvalidArgumentError(
                    f"{leaf.name}: the inner transformation selects tables of exactly {num_rows} rows, but must treat "
                    "tables of similar sizes alike; compute its mask or labels once from the "
                    "parameters, and pass that tree in place of the function"
                )
        return table_of


def _rows(table: Any, ids: Any) -> Any:
    """Gather rows by id, with zeros for padding. If `ids` is None, return the whole table."""
    return table if ids is None else jnp.asarray(table).at[ids].get(mode="fill", fill_value=0)


def _with_rows(table: Any, ids: Any, rows: Any) -> Any:
    """Replace rows by id, ignoring padding. If `ids` is None, `rows` is the whole table."""
    return rows if ids is None else jnp.asarray(table).at[ids].set(rows, mode="drop")


def _dense(leaf: Leaf, rows: Any, ids: Any) -> Any:
    """Return the dense gradient of a parameter."""
    return rows if ids is None else _with_rows(jnp.zeros(leaf.shape, leaf.dtype), ids, rows)


def apply_updates(params: object, updates: object) -> Any:
    """Return the parameters with the updates added, like `optax.apply_updates` but also for sparse (BCOO) updates.

    Rows whose ids are out of range are ignored. This includes negative ids, which do not wrap around. If an update is
    None, the parameter is unchanged. Equinox uses None for a model's frozen parameters and non-array leaves.

    Example:
        >>> import jax.numpy as jnp, gradquorum.jax as gqj
        >>> gqj.apply_updates(jnp.zeros((3, 1)), gqj.as_bcoo(jnp.array([1]), jnp.ones((1, 1)), 3)).ravel()
        Array([0., 1., 0.], dtype=float32)
    """
    if params is None or updates is None:
        return params
    # Descend one level at a time, because either tree may have None for a subtree.
    if not jax.tree_util.all_leaves([params]):
        return jax.tree.map(apply_updates, params, updates, is_leaf=lambda node: node is not params)
    if isinstance(updates, BCOO):
        table = jnp.asarray(params)
        ids = updates.indices[:, 0].astype(id_dtype())
        ids = jnp.where(ids < 0, jnp.iinfo(ids.dtype).max, ids)  # JAX would wrap negative ids around.
        return table.at[ids].add(updates.data.astype(table.dtype), mode="drop")
    return jnp.asarray(params + updates).astype(jnp.asarray(params).dtype)  # type: ignore[operator] # Both are leaves.
