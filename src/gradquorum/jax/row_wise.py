"""Analysis of whether a transformation gives the same result on some rows of a table as on all of it.

It is traced twice, with whole tables and with rows; nothing is computed. It is row-wise if both traces are the same
expression, and if untouched rows affect no other number in it. An operation that is not known here fails the test,
which costs time but never changes a result.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Sequence
from typing import Any, Literal, NamedTuple

import jax
import numpy as np
from jax.extend import core

Role = Literal["gradient", "rows", "other"]
"""An input: a table's gradient, another array with a row for each row of a table, or anything else."""

_KEEP_ZERO = {
    "abs", "add", "add_any", "and", "complex", "conj", "convert_element_type", "copy", "expm1", "imag", "log1p", "max",
    "min", "ne", "neg", "or", "real", "round", "sharding_constraint", "sign", "sqrt", "square", "stop_gradient", "sub",
    "tanh",
}  # fmt: skip
"""Elementwise operations whose result is 0 where all operands are."""
_ELEMENTWISE = _KEEP_ZERO | {
    "atan2", "clamp", "div", "eq", "exp", "ge", "gt", "integer_pow", "is_finite", "le", "log", "logistic", "lt", "mul",
    "not", "pow", "rsqrt", "select_n",
}  # fmt: skip
_NEUTRAL = {"reduce_sum": 0, "reduce_or": 0, "reduce_and": 1, "reduce_max": None, "reduce_min": None}
"""Reductions, and the number that does not affect each."""
_CALLS = {"jit": "jaxpr", "closed_call": "call_jaxpr", "custom_jvp_call": "call_jaxpr", "custom_vjp_call": "call_jaxpr"}


class _Value(NamedTuple):
    """Description of an array in a trace."""

    expression: int
    """Equal for arrays that are computed in the same way, whatever the number of rows."""
    has_rows: bool = False
    """Whether its first axis is that of a table's rows."""
    fill: int | None = None
    """The number in its untouched rows, or everywhere if it has no rows; None unless that is known to be 0 or 1."""


class _MixesRowsError(Exception):
    """An operation may let untouched rows affect other numbers."""


def is_row_wise(function: Callable[..., Any], roles: list[Role], whole: list[Any], rows: list[Any]) -> bool:
    """Tell whether a function of arrays may be called with the touched rows in place of whole tables.

    Args:
        function: of the arrays.
        roles: of each array.
        whole: their shapes and dtypes with whole tables. What the function raises for them is passed on.
        rows: their shapes and dtypes with rows.
    """
    expressions = _Expressions()
    inputs = [
        _Value(expressions.number(i), role != "other", 0 if role == "gradient" else None)
        for i, role in enumerate(roles)
    ]
    on_whole = jax.make_jaxpr(function)(*whole)
    try:
        on_rows = jax.make_jaxpr(function)(*rows)
    except Exception:  # such as a constant with a row for each row of the table
        return False
    try:
        return expressions.results(on_whole, inputs) == expressions.results(on_rows, inputs)
    except _MixesRowsError:
        return False


class _Expressions:
    """Numbers the expressions of traces, and follows the rows of tables through them."""

    def __init__(self) -> None:
        self._numbers: dict[Hashable, int] = {}

    def number(self, *parts: Hashable) -> int:
        return self._numbers.setdefault(parts, len(self._numbers))

    def results(self, closed: Any, inputs: Sequence[_Value]) -> list[_Value]:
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
        except TypeError:  # a tracer of an outer function, or a random key
            return _Value(self.number("object", id(constant)))
        fill = None if array.any() else 0
        return _Value(self.number(array.dtype, array.shape, array.tobytes()), fill=fill)

    def _equation(self, equation: Any, operands: list[_Value]) -> list[_Value]:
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
            shapes = tuple(atom.aval.shape for atom in equation.invars)  # a broadcast may have the size of a table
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
            (name in _KEEP_ZERO and all(zeros))
            or (name == "mul" and any(zeros))
            or (name in ("div", "integer_pow") and zeros[0])  # or not finite, which no transformation intends
            or (name == "select_n" and all(zeros[1:]))
        ):
            fill = 0
        return _Value(expression, any(operand.has_rows for operand in operands), fill)
