"""Checks whether an optax transformation gives the same result on the touched rows of a table as on the whole table.

The check needs only shapes and dtypes. It traces the transformation twice: with whole tables, and with only the touched
rows. The transformation is *row-wise* if both traces apply the same operations, and no untouched row affects a touched
row or a result such as a global norm. An unknown operation fails the check.

If the check fails, `MultiSteps` passes whole tables to the transformation, which is slower but gives the same result.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import Any, Literal, NamedTuple

import jax
import numpy as np
from jax.extend import core

Role = Literal["gradient", "rows", "other"]
"""The role of an input: a table's gradient, another array with one row per table row, or anything else."""

_ZERO_PRESERVING = {
    "abs", "add", "add_any", "and", "complex", "conj", "convert_element_type", "copy", "expm1", "imag", "log1p", "max",
    "min", "ne", "neg", "or", "real", "round", "sharding_constraint", "sign", "sqrt", "square", "stop_gradient", "sub",
    "tanh",
}  # fmt: skip
"""The elementwise operations whose result is 0 wherever all operands are 0."""
_ELEMENTWISE = _ZERO_PRESERVING | {
    "atan2", "clamp", "div", "eq", "exp", "ge", "gt", "integer_pow", "is_finite", "le", "log", "logistic", "lt", "mul",
    "not", "pow", "rsqrt", "select_n",
}  # fmt: skip
_NEUTRAL = {"reduce_sum": 0, "reduce_or": 0, "reduce_and": 1, "reduce_max": None, "reduce_min": None}
"""The reductions, each with its identity element, or None if that is neither 0 nor 1."""
_CALLS = {"jit": "jaxpr", "closed_call": "call_jaxpr", "custom_jvp_call": "call_jaxpr", "custom_vjp_call": "call_jaxpr"}
"""The operations that call a nested jaxpr (a traced JAX program), each with the parameter that holds the jaxpr."""


class _Value(NamedTuple):
    """The description of an array in a trace."""

    expression: int
    """An id that is equal for arrays computed in the same way, regardless of the number of rows."""
    has_rows: bool = False
    """Whether the first axis indexes a table's rows."""
    fill: int | None = None
    """0 or 1 if all untouched rows are known to hold that value, else None.

    If `has_rows` is False, this describes all elements of the array.
    """


class _MixesRowsError(Exception):
    """An operation may let untouched rows affect other values."""


def is_row_wise(function: Callable[..., Any], roles: list[Role], whole: list[Any], rows: list[Any]) -> bool:
    """Return whether a function of arrays can be called with the touched rows instead of whole tables.

    Args:
        function: the function to check.
        roles: the role of each argument.
        whole: the arguments' shapes and dtypes for whole tables. If tracing with them raises, the error propagates.
        rows: the arguments' shapes and dtypes for the touched rows.
    """
    expressions = _Expressions()
    inputs = [
        _Value(expressions.number(i), role != "other", 0 if role == "gradient" else None)
        for i, role in enumerate(roles)
    ]
    on_whole = jax.make_jaxpr(function)(*whole)
    try:
        on_rows = jax.make_jaxpr(function)(*rows)
    except Exception:  # For example, the function uses a constant with one row per table row.
        return False
    try:
        return expressions.results(on_whole, inputs) == expressions.results(on_rows, inputs)
    except _MixesRowsError:
        return False


class _Expressions:
    """Assigns ids to the expressions in traces, and tracks how the rows of tables flow through them."""

    def __init__(self) -> None:
        self._numbers: dict[Hashable, int] = {}

    def number(self, *parts: Hashable) -> int:
        """Return an id that is equal for equal `parts`."""
        return self._numbers.setdefault(parts, len(self._numbers))

    def results(self, closed: Any, inputs: Sequence[_Value]) -> list[_Value]:
        """Describe the outputs of the traced program `closed`, given the descriptions of its inputs."""
        jaxpr = closed.jaxpr
        values = dict(zip(jaxpr.invars, inputs, strict=True))
        values.update(zip(jaxpr.constvars, map(self._constant, closed.consts), strict=True))

        def read(atoms: Sequence[Any]) -> list[_Value]:
            return [self._constant(atom.val) if isinstance(atom, core.Literal) else values[atom] for atom in atoms]

        for equation in jaxpr.eqns:
            values.update(zip(equation.outvars, self._equation(equation, read(equation.invars)), strict=True))
        return read(jaxpr.outvars)

    def _constant(self, constant: Any) -> _Value:
        try:
            array = np.asarray(constant)
        except TypeError:  # This is a tracer of an outer function, or a random key.
            return _Value(self.number("object", id(constant)))
        fill = None if array.any() else 0
        return _Value(self.number(array.dtype, array.shape, array.tobytes()), fill=fill)

    def _equation(self, equation: Any, operands: list[_Value]) -> list[_Value]:
        """Describe the outputs of one operation. Raise `_MixesRowsError` if untouched rows may affect other values."""
        name, params = equation.primitive.name, equation.params
        if name in _CALLS:
            return self.results(params[_CALLS[name]], operands)
        if name == "cond":
            branches = [self.results(branch, operands[1:]) for branch in params["branches"]]
            return [self._elementwise("select_n", "", [operands[0], *each]) for each in zip(*branches, strict=True)]
        if name == "broadcast_in_dim" and (not operands[0].has_rows or params["broadcast_dimensions"][0] == 0):
            return operands[:1]
        settings = str({key: value for key, value in params.items() if not callable(value)})
        if name in _ELEMENTWISE:
            return [self._elementwise(name, settings, operands)]
        expressions = tuple(operand.expression for operand in operands)
        if not any(operand.has_rows for operand in operands):
            # An operand that was broadcast to a table's shape has a different size in each trace, and may thus have a
            # different sum. Include the shapes, so that such results count as different expressions.
            shapes = tuple(atom.aval.shape for atom in equation.invars)
            return [_Value(self.number(name, settings, expressions, shapes, i)) for i in range(len(equation.outvars))]
        if name in _NEUTRAL:
            fill = operands[0].fill
            if 0 not in params["axes"]:
                return [_Value(self.number(name, settings, expressions), True, 0 if fill == 0 else None)]
            if fill is not None and fill == _NEUTRAL[name]:
                return [_Value(self.number(name, settings, expressions))]
        raise _MixesRowsError

    def _elementwise(self, name: str, settings: str, operands: list[_Value]) -> _Value:
        expression = self.number(name, settings, *(operand.expression for operand in operands))
        zeros = [operand.fill == 0 for operand in operands]
        fill = None
        if name == "is_finite" and zeros[0]:
            fill = 1
        elif (
            (name in _ZERO_PRESERVING and all(zeros))
            or (name == "mul" and any(zeros))
            or (name in ("div", "integer_pow") and zeros[0])  # Assume no division by zero, which no optimizer intends.
            or (name == "select_n" and all(zeros[1:]))
        ):
            fill = 0
        return _Value(expression, any(operand.has_rows for operand in operands), fill)
