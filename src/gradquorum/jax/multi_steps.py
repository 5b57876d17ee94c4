"""Gradient accumulation for optax: a transformation that merges the gradients of several micro-batches.

The gradients are accumulated outside JAX, in a `Window`. The optimizer state refers to the window, and traced code
reaches it through a host callback.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal, NamedTuple, Protocol, TypeVar

import jax
import jax.numpy as jnp
import numpy as np

from gradquorum.api.groups import AccumulatorGroup
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.arguments import check_choice, check_count
from gradquorum.core.inputs.specs import DenseSpec, SparseSpec
from gradquorum.jax.callbacks import call_in_order
from gradquorum.jax.gradients import narrow_and_pad
from gradquorum.jax.row_steps import Leaf, RowStepper
from gradquorum.jax.tracing import is_tracing, num_mapped_devices, shape_only_counter
from gradquorum.jax.windows import Form, Window, as_matrix, check_layout, is_sparse, leaf_of, zero_gradient

T = TypeVar("T")


class _GradientTransformation(Protocol):
    @property
    def init(self) -> Callable[..., Any]: ...
    @property
    def update(self) -> Callable[..., Any]: ...


class MultiStepsState(NamedTuple):
    """The state of `MultiSteps`.

    You can save the state with pickle, `flax.serialization`, Orbax or `eqx.tree_serialise_leaves`, but the accumulated
    gradients are not saved. If you restore a state that was saved while `mini_step` was not 0, the next update
    raises.

    Attributes:
        mini_step: an int32 scalar, the number of gradients currently accumulated.
        gradient_step: an int32 scalar, the number of optimizer steps so far.
        num_skipped: an int32 scalar, the number of gradients dropped because they contained NaN or infinity.
        inner_state: the state of the inner transformation.
        window: the mutable buffer of accumulated gradients. Later states share it, so use each state once.

    Example:
        >>> import jax.numpy as jnp, optax, gradquorum.jax as gqj
        >>> state = gqj.MultiSteps(optax.sgd(0.1), steps=4).init(jnp.ones((10, 2)))
        >>> int(state.mini_step), int(state.gradient_step)
        (0, 0)
    """

    mini_step: Any
    gradient_step: Any
    num_skipped: Any
    inner_state: Any
    window: Any


class MultiSteps:
    """A transformation that accumulates `steps` gradients and passes their mean to `inner`, like `optax.MultiSteps`.

    Pass the gradients of embeddings as BCOO matrices, JAX's sparse format (see `as_bcoo`). As with
    `torch.optim.SparseAdam`, only the touched rows change, both in the embedding and in its optimizer state. Those rows
    get the same values as with a dense gradient.

    If `inner` does not depend on the untouched rows, it receives only the touched ones, and no dense gradient is ever
    allocated. Examples are SGD, Adam, AdamW, Adagrad, RMSProp, Lion, and clipping by value or by global norm.

    LAMB, LARS, SM3 and `clip_by_block_rms` depend on all rows of a table. They receive whole tables, and a warning is
    logged once. `optax.masked` and `optax.multi_transform` also receive whole tables if you pass the mask or labels as
    a function that looks at array sizes. To avoid that, pass a pytree instead. Factored Adafactor raises an error,
    because its state is not per row.

    Each call of `init` creates a new gradient buffer, so a jitted update is recompiled. JAX's compilation cache keeps
    the old buffer alive. To free it, call `jax.clear_caches()` between training runs.

    Args:
        inner: the transformation that receives the merged gradients: an `optax.GradientTransformation`, or any object
            with `init` and `update` functions.
        steps: the number of gradients to merge, at least 1.
        reduction_type: ``"MEAN_BY_COUNT"`` divides by the number of gradients. ``"MEAN"`` divides each row by the
            number of gradients that touched it. ``"SUM"`` does not divide.
        on_nonfinite: the handling of a gradient that contains NaN or infinity. ``"skip"`` drops it, and counts it in
            the state's `num_skipped` but not toward `steps`. ``"raise"`` raises an error, and ``"keep"`` accepts it.
        size: the maximum number of rows in the merged gradient of one embedding. It is required under tracing, where
            gradients are padded to this size. The padding does not affect the results.

    Raises:
        InvalidArgumentError: an argument is invalid.

    Threads:
        Use a state from one thread at a time. Its gradients stay in this process and are not saved with the state.

    Example:
        >>> import jax.numpy as jnp, optax, gradquorum.jax as gqj
        >>> params = {"table": jnp.ones((10, 1)), "bias": jnp.zeros(2)}
        >>> tx = gqj.MultiSteps(optax.sgd(0.5), steps=2)
        >>> state = tx.init(params)
        >>> for ids in ([7, 1], [1, 1]):
        ...     grads = {"table": gqj.as_bcoo(jnp.array(ids), jnp.ones((2, 1)), 10), "bias": jnp.ones(2)}
        ...     updates, state = tx.update(grads, state, params)
        ...     params = gqj.apply_updates(params, updates)
        >>> params["table"][jnp.array([0, 1, 7]), 0], params["bias"]
        (Array([1.  , 0.25, 0.75], dtype=float32), Array([-0.5, -0.5], dtype=float32))

    Source:
        The optax equivalent is `optax.MultiSteps`. Unlike this class, it accumulates only dense gradients.
    """

    def __init__(
        self,
        inner: _GradientTransformation,
        steps: int,
        *,
        reduction_type: Literal["MEAN", "SUM", "MEAN_BY_COUNT"] = "MEAN_BY_COUNT",
        on_nonfinite: Literal["keep", "skip", "raise"] = "skip",
        size: int | None = None,
    ) -> None:
        self._inner = inner
        self._steps = check_count("steps", steps)
        self._size = None if size is None else check_count("size", size, 0, or_none=True)
        check_choice("reduction_type", reduction_type, ("MEAN", "SUM", "MEAN_BY_COUNT"))
        self._reduction_type = reduction_type
        self._on_nonfinite = on_nonfinite
        self._make_group([Leaf("", (1,), np.dtype(np.float32), sparse=False)]).close()  # This validates the options.

    def init(self, params: object) -> MultiStepsState:
        """Return the initial state.

        Do not call this in a compiled function, because all its runs would share one gradient buffer. It does work
        under `jax.eval_shape`, for example to build the target for restoring a checkpoint.

        Raises:
            InvalidArgumentError: the call is inside a function that JAX compiles.
        """
        one, two, three = (jnp.zeros((), jnp.int32) for _ in range(3))  # Separate arrays allow buffer donation.
        if is_tracing(params):
            one = shape_only_counter(
                "init cannot be called in a traced function, because all runs of that function would share "
                "one gradient buffer; call init first, and pass the state to the function"
            )
        else:
            Window.forget_rejection()
        return MultiStepsState(one, two, three, self._inner.init(params), Window(params))

    def update(
        self, updates: object, state: MultiStepsState, params: object = None, **extra: object
    ) -> tuple[Any, MultiStepsState]:
        """Accumulate a gradient. After every `steps` gradients, run the inner transformation on the merged gradient.

        If the inner transformation raises outside a traced function, the gradients are kept for the next update or
        `flush`.

        Args:
            updates: the gradients, as a pytree like the parameters. An embedding's gradient is a BCOO matrix.
            state: the state that `init` or the last `update` returned.
            params: the parameters. They are required if the inner transformation uses them or keeps per-row state.
            **extra: further arguments for the inner transformation.

        Returns:
            The updates and the new state. The updates have a BCOO matrix wherever the gradients did; pass them to
            `gradquorum.jax.apply_updates`. Between optimizer steps, the updates are zero.

        Raises:
            InvalidArgumentError: the gradients differ from earlier ones in structure, shape or dtype, sparse gradients
                are traced without `size`, several devices would share the buffer, or the buffer does not hold the
                gradients of `state`, which was used before or restored. The state is then unchanged.
            jax.errors.JaxRuntimeError: in a traced function, the buffer does not hold the gradients of `state`, an id
                is out of range, or there are more rows than `size`.
        """
        leaves, structure = jax.tree_util.tree_flatten_with_path(updates, is_leaf=is_sparse)
        layout = [leaf_of(path, leaf) for path, leaf in leaves]
        form = self._form_of(state.window, layout, structure)
        gradients = [leaf for _, leaf in leaves]
        if is_tracing((gradients, state.mini_step)):
            accepted, held, due, merged = self._accumulate_traced(state, form, gradients)
            state = state._replace(mini_step=held, num_skipped=state.num_skipped + jnp.where(accepted, 0, 1))
            return self._advance(due, merged, form, state, params, extra)
        state.window.check_state(state.mini_step, state.gradient_step)  # This waits for a running jitted update.
        accepted, due = self._accumulate(state.window, form, gradients)
        state = state._replace(num_skipped=state.num_skipped + (0 if accepted else 1))
        if due:
            return self._step(state, params, extra)
        zeros, state = self._advance(False, [zero_gradient(leaf, 0) for leaf in layout], form, state, params, extra)
        return zeros, _as_newest(state)

    def flush(self, state: MultiStepsState, params: object = None, **extra: object) -> tuple[Any, MultiStepsState]:
        """Run the inner transformation now on the gradients that have been accumulated so far.

        ``"MEAN_BY_COUNT"`` divides by the actual number of gradients, not by `steps`. This method waits for the
        computation that produced `state` to finish. Do not call it in a traced function.

        Returns:
            The updates and the new state, as for `update`.

        Raises:
            InvalidArgumentError: no gradients have been accumulated, or the buffer does not hold those of `state`.
        """
        window = state.window
        if is_tracing():
            raise InvalidArgumentError("flush cannot be called in a traced function")
        window.check_state(state.mini_step, state.gradient_step)  # This waits for a running jitted update.
        if window.form is None or not (window.num_held or window.form.group.num_undelivered):
            raise InvalidArgumentError("flush: no gradients have been accumulated since the last optimizer step")
        return self._step(state, params, extra)

    def _make_group(self, layout: list[Leaf]) -> AccumulatorGroup:
        members: dict[str, SparseSpec | DenseSpec] = {}
        for leaf in layout:
            kind = SparseSpec if leaf.sparse else DenseSpec
            members[leaf.name or "grad"] = kind(leaf.dtype, leaf.shape, self._reduction_type)
        return AccumulatorGroup(members, name="multi_steps", target="local", on_nonfinite=self._on_nonfinite)

    def _form_of(self, window: Window, layout: list[Leaf], structure: Any) -> Form:
        """Return the window's `Form`, or a new one if the window has not received a valid gradient yet."""
        if window.form is not None:
            check_layout(window.form.layout, layout)
            return window.form
        return Form(layout, RowStepper(self._inner, layout, structure, window.params), self._make_group(layout))

    def _accumulate(self, window: Window, form: Form, gradients: list[Any]) -> tuple[bool, bool]:
        """Accumulate a gradient. Return whether it was accepted, and whether an optimizer step is due."""
        accepted = window.hold(form, gradients)
        assert window.form is not None
        # `num_undelivered` counts the merged gradients that were kept because their optimizer step raised.
        return accepted, window.num_held >= self._steps or window.form.group.num_undelivered > 0

    def _accumulate_traced(
        self, state: MultiStepsState, form: Form, gradients: list[Any]
    ) -> tuple[Any, Any, Any, list[Any]]:
        """Accumulate a traced gradient through a host callback.

        Return whether it was accepted, the number accumulated, whether a step is due, and the merged gradients.
        """
        window, size = state.window, self._size
        if size is None and any(leaf.sparse for leaf in form.layout):
            raise InvalidArgumentError(
                "size is required for sparse gradients in a traced function; use MultiSteps(..., size=...)"
            )
        if self._steps > 1 and num_mapped_devices() > 1:
            raise InvalidArgumentError(
                "MultiSteps cannot accumulate under pmap or shard_map, because the devices would share one gradient "
                "buffer; use jax.jit with sharded inputs, or call update outside the mapped function"
            )
        none = [zero_gradient(leaf, size or 0) for leaf in form.layout]

        def on_host(mini_step: jax.Array, step: jax.Array, gradients: list[Any]) -> tuple[Any, Any, Any, list[Any]]:
            with window.lock:
                window.check_state(mini_step, step)
                accepted, due = self._accumulate(window, form, gradients)
                merged = self._take(window, lambda merged: merged, size) if due else none
                return np.bool_(accepted), window.report(int(step) + due), np.bool_(due), merged

        results = (np.bool_(0), np.int32(0), np.bool_(0), none)
        return call_in_order(on_host, results, state.mini_step, state.gradient_step, gradients)

    def _take(self, window: Window, use: Callable[[list[Any]], T], size: int | None = None) -> T:
        """Take the merged gradients and return `use(merged)`. If `use` raises, the gradients are kept.

        An embedding's gradient is `(ids, rows)`, padded to `size` if that is set. Other gradients are arrays.
        """
        assert window.form is not None
        group = window.form.group

        def build(merged: Any) -> T:
            built = group._build(merged)
            return use([narrow_and_pad(name, spec, built[name], size) for name, spec in group.members.items()])

        return group._take_as(1, 0.0, False, build)  # Take all accumulated gradients, without waiting.

    def _step(self, state: MultiStepsState, params: Any, extra: Any) -> tuple[Any, MultiStepsState]:
        """Run the inner transformation on the accumulated gradients. If it raises, the gradients are kept."""
        form = state.window.form
        assert form is not None

        def use(merged: list[Any]) -> tuple[Any, MultiStepsState]:
            return self._advance(True, jax.tree.map(jax.device_put, merged), form, state, params, extra)

        updates, state = self._take(state.window, use)
        return updates, _as_newest(state)

    def _advance(
        self, due: Any, merged: list[Any], form: Form, state: MultiStepsState, params: Any, extra: Any
    ) -> tuple[Any, MultiStepsState]:
        """Run the inner transformation on the merged gradients if a step is due. Otherwise return zero updates."""

        def step(merged: list[Any], inner_state: Any) -> tuple[list[Any], Any]:
            return form.stepper.step(self._inner, merged, inner_state, params, extra)

        def no_step(merged: list[Any], inner_state: Any) -> tuple[list[Any], Any]:
            changes, _ = jax.eval_shape(step, merged, inner_state)
            return [jnp.zeros(change.shape, change.dtype) for change in changes], inner_state

        if isinstance(due, bool):
            changes, inner_state = (step if due else no_step)(merged, state.inner_state)
        else:
            changes, inner_state = jax.lax.cond(due, step, no_step, merged, state.inner_state)
        updates = [
            as_matrix(leaf, each[0], change) if leaf.sparse else change
            for leaf, each, change in zip(form.layout, merged, changes, strict=True)
        ]
        state = state._replace(gradient_step=state.gradient_step + jnp.where(due, 1, 0), inner_state=inner_state)
        return form.stepper.structure.unflatten(updates), state


def _as_newest(state: MultiStepsState) -> MultiStepsState:
    """Return the state with the number of gradients in its window, and make the window expect it next."""
    return state._replace(mini_step=jnp.asarray(state.window.report(state.gradient_step)))
