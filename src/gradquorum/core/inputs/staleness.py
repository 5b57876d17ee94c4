"""Staleness policies, which handle late gradients.

Late gradients still undergo the accumulator's usual checks: for row shapes, duplicates, NaN and infinity
(`on_nonfinite`), the limit per worker (`max_per_worker`) and the memory limit (`max_bytes`).
"""

import math
import numbers
from collections.abc import Callable, Sequence
from typing import Any, Literal, NoReturn

from gradquorum.core.errors import InvalidArgumentError, show
from gradquorum.core.inputs.arguments import check_count
from gradquorum.core.inputs.arrays import as_real


class AbstractStaleness:
    """The base class of staleness policies. Policies are immutable, and equal if their settings are equal.

    Attributes:
        max_lag: the largest lag at which a gradient still counts in the current round; infinity means no limit.
        weighs: whether a late gradient is weighted by its lag.
        defers: whether a gradient beyond `max_lag` is kept for the next round instead of being dropped.
    """

    __slots__ = ("_settings", "max_lag")

    weighs = False
    defers = False
    max_lag: float
    _settings: tuple[Any, ...]
    """The policy's settings as a tuple, for comparing, printing and pickling it."""

    def weight(self, lag: int) -> float:
        """Return the weight of a gradient with this lag. It is 1 unless the policy weights gradients."""
        return 1.0

    def _set(self, settings: tuple[Any, ...], **attributes: Any) -> None:
        object.__setattr__(self, "_settings", settings)
        for name, value in attributes.items():
            object.__setattr__(self, name, value)

    def __setattr__(self, name: str, value: object) -> NoReturn:
        raise AttributeError(f"{name}: a {type(self).__name__} is immutable; create a new one")

    def __eq__(self, other: object) -> bool:
        return type(self) is type(other) and self._settings == other._settings

    def __hash__(self) -> int:
        return hash((type(self), self._settings))

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), self._settings

    def __repr__(self) -> str:
        return f"{type(self).__name__}({', '.join(map(repr, self._settings))})"


class _Strict(AbstractStaleness):
    __slots__ = ()

    def __init__(self) -> None:
        self._set((), max_lag=0)


STRICT = _Strict()
"""The policy of ``staleness="strict"``."""


class Window(AbstractStaleness):
    """A policy that accepts gradients up to `max_lag` steps late at full weight, and drops older gradients.

    Args:
        max_lag: 0 or more; 0 is the same as ``"strict"``.

    Raises:
        InvalidArgumentError: `max_lag` is not an integer of 0 or more.

    Example:
        >>> import gradquorum as gq
        >>> acc = gq.SparseConditionalAccumulator("float32", staleness=gq.Window(1))
        >>> acc.set_global_step(5)
        >>> acc.apply_grad([0], [[1.0]], local_step=4)
        ApplyReceipt(ACCEPTED, step=5, num_accumulated=1, lag=1)
        >>> acc.apply_grad([0], [[1.0]], local_step=3)
        ApplyReceipt(STALE, step=5, num_accumulated=1, lag=2)

    Source:
        The bound comes from stale synchronous parallel training (Ho et al., "More Effective Distributed ML via a Stale
            Synchronous Parallel Parameter Server", NIPS 2013). There, a fast worker waits until no worker is more than
            k steps behind. Here, no worker waits, and gradients that are further behind are dropped.
    """

    __slots__ = ()

    def __init__(self, max_lag: int) -> None:
        number = check_count("max_lag", max_lag, 0)
        self._set((number,), max_lag=number)


class Weighted(AbstractStaleness):
    """A policy that gives a late gradient a weight w(lag) in (0, 1]. A gradient that is on time has weight 1.

    The weight is also in the denominator of a mean, so the rows of the result remain averages. The details depend on
    the accumulator's `reduction_type`. With ``"MEAN"``, row i is ``sum(w * g[i]) / sum(w)`` over the gradients that
    touched it. With ``"MEAN_BY_COUNT"``, the denominator is the sum of w over all gradients of the round. With
    ``"MEAN_BY_WEIGHT"``, the `weight` passed to `apply_grad` is first multiplied by w. ``"SUM"`` has no denominator.

    If no gradient is late, the result is bitwise identical to that of ``"strict"``. Integer gradients cannot be
    weighted. The weights do not affect a result's `counts` (gradients per row) or `num_gradients`.

    A gradient's weight is rounded to `accumulate_dtype`, the dtype of the accumulator's sums. With the default `decay`,
    ``"exponential"`` weights are powers of two, so they are exact. Denominators are summed in float64 and rounded once.
    A weighted value below 1e-38 loses precision in a float32 sum. Use ``accumulate_dtype="float64"`` to avoid that.

    A round normally uses up to three times the memory of its distinct rows. With ``"MEAN"``, each row that a late
    gradient touches needs 24 extra bytes. If the rows are very short, this can raise the factor from three to six.

    You can pass your own function for w. If the step advances during `apply_grad`, the function is called again with
    the new lag. If the function raises, so does `apply_grad`, unless the gradient is dropped as a duplicate. Code is
    never sent to other processes, so accumulators on Ray or on a `gradquorum.Server` reject a custom function.

    Args:
        weight: ``"inverse"`` for 1 / (1 + lag), ``"exponential"`` for ``decay ** lag``, or a function. The function
            gets the lag, an int from 1 to `max_lag`, and returns a weight in (0, 1]. It runs in the thread that calls
            `apply_grad`, with no lock held. When policies are compared, functions match by module and qualified name.
        decay: the base for ``"exponential"``, above 0 and below 1; None means 0.5. Must be None for any other
            `weight`.
        max_lag: gradients with a larger lag are dropped; None means no limit. A gradient is also dropped if w(lag)
            times the `weight` passed to `apply_grad` rounds to 0 in `accumulate_dtype`.

    Raises:
        InvalidArgumentError: an argument is invalid. `apply_grad` raises this error if the function returns an invalid
            weight; then nothing has changed.

    Example:
        >>> import gradquorum as gq
        >>> acc = gq.SparseConditionalAccumulator("float32", staleness=gq.Weighted("inverse"))
        >>> acc.set_global_step(1)
        >>> _ = acc.apply_grad([0], [[4.0]], local_step=1)
        >>> _ = acc.apply_grad([0], [[1.0]], local_step=0)  # weight 1/2
        >>> acc.take_grad(2).values  # (4 + 0.5) / 1.5
        array([[3.]], dtype=float32)

    Source:
        Two papers use similar weights. One divides the learning rate by the staleness (Zhang, Gupta, Lian and Liu,
            "Staleness-aware Async-SGD for Distributed Deep Learning", IJCAI 2016). The other has a polynomial weight,
            which is 1 / (1 + lag) for exponent 1 (Xie, Koyejo and Gupta, "Asynchronous Federated Optimization", 2019).
            Both papers scale the *update*. Here, a mean divides by the sum of the weights. So with ``"MEAN"``, a row
            is not scaled down even if all of its gradients are late.
    """

    __slots__ = ("_function",)

    weighs = True
    _function: Callable[[int], float]

    def __init__(
        self,
        weight: Literal["inverse", "exponential"] | Callable[[int], float] = "inverse",
        *,
        decay: float | None = None,
        max_lag: int | None = None,
    ) -> None:
        setting = str(weight) if isinstance(weight, str) else None  # np.str_ has a different repr than str.
        if decay is None:
            decay = 0.5
        elif setting != "exponential":
            raise InvalidArgumentError(
                f"decay: expected None unless weight='exponential', got {show(decay)} with {show(weight)}"
            )
        if isinstance(decay, bool) or not isinstance(decay, numbers.Real) or not 0 < decay < 1:
            raise InvalidArgumentError(f"decay: expected a number above 0 and below 1, got {show(decay)}")
        base = float(decay)
        if setting == "inverse":
            function: Callable[[int], float] = _inverse
        elif setting == "exponential":
            function = base.__pow__
        elif callable(weight):
            function = weight
        else:
            raise InvalidArgumentError(f"weight: expected 'inverse', 'exponential' or a function, got {show(weight)}")
        number = None if max_lag is None else check_count("max_lag", max_lag, 0)
        self._set((setting or weight, base, number), max_lag=math.inf if number is None else number, _function=function)

    def weight(self, lag: int) -> float:
        """Return the weight of a gradient with this lag.

        Raises:
            InvalidArgumentError: the function did not return a number above 0 and at most 1.
        """
        if lag == 0:
            return 1.0
        weight = self._function(lag)
        if getattr(weight, "ndim", None) == 0:
            weight = as_real("staleness", weight)
        if isinstance(weight, bool) or not isinstance(weight, numbers.Real) or not 0 <= weight <= 1:
            raise InvalidArgumentError(
                f"staleness: expected a weight above 0 and at most 1 for lag {lag}, got {show(weight)}"
            )
        # A weight of 0 is an error only from a custom function. The built-in functions may underflow to 0.
        if weight == 0 and self._function is self._settings[0]:
            raise InvalidArgumentError(f"staleness: expected a weight above 0 for lag {lag}, got {show(weight)}")
        return float(weight)

    def __eq__(self, other: object) -> bool:
        return type(self) is type(other) and repr(self) == repr(other)

    def __hash__(self) -> int:
        return hash(repr(self))

    def __reduce__(self) -> tuple[object, ...]:
        return _weighted, self._settings

    def __repr__(self) -> str:
        weight, decay, max_lag = self._settings
        parts = [repr(weight) if isinstance(weight, str) else _name_of(weight)]
        if isinstance(weight, str) and weight == "exponential":
            parts.append(f"decay={decay}")
        if max_lag is not None:
            parts.append(f"max_lag={max_lag}")
        return f"Weighted({', '.join(parts)})"


class Defer(AbstractStaleness):
    """A policy that keeps a late gradient for the next round, in which it counts in full.

    For such a gradient, `apply_grad` returns a falsy receipt with the status `DEFERRED`. When a take ends the current
    round, the deferred gradients enter the next round in order of arrival, ahead of new gradients. They count toward
    that round's `max_per_worker` and its quorum, so they can satisfy a take by themselves.

    Until the current round ends, deferred gradients are stored separately and count toward `max_bytes`. The
    accumulator's `num_deferred` counts them. Its `discard` and `close` methods drop them, and include them in the
    returned count.

    * Every deferred gradient ends up in the result of exactly one take, or is counted by `discard` or `close`.
    * A late gradient that exceeds the next round's `max_per_worker` is `REFUSED`.
    * ``take_grad(n, exact=True)`` takes only the first n gradients. The rest enter the next round before any deferred
      gradient. If a worker then already has `max_per_worker` gradients in that round, its deferred gradients wait for
      one more round.
    * A deferred gradient counts toward the next round's quorum even after its worker has left. This matters because a
      take fails if too few workers remain to reach its quorum.

    Example:
        >>> import gradquorum as gq
        >>> acc = gq.SparseConditionalAccumulator("float32", staleness=gq.Defer())
        >>> acc.set_global_step(1)
        >>> acc.apply_grad([0], [[1.0]], local_step=0)
        ApplyReceipt(DEFERRED, step=1, num_accumulated=0, lag=1)
        >>> _ = acc.apply_grad([0], [[5.0]], local_step=1)
        >>> acc.take_grad(1).values, acc.take_grad(1).values
        (array([[5.]], dtype=float32), array([[1.]], dtype=float32))

    Source:
        Applying every gradient, some of them with a delay, is delayed stochastic gradient descent (Langford, Smola
        and Zinkevich, "Slow Learners are Fast", NIPS 2009).
    """

    __slots__ = ()

    defers = True

    def __init__(self) -> None:
        self._set((), max_lag=0)


Staleness = Literal["strict"] | AbstractStaleness
"""The type of the option `staleness`."""


def as_policy(staleness: Any) -> AbstractStaleness:
    """Return the policy for a value of the `staleness` option.

    Raises:
        InvalidArgumentError: there is no such policy.
    """
    if isinstance(staleness, AbstractStaleness):
        return STRICT if isinstance(staleness, Window) and staleness.max_lag == 0 else staleness
    if isinstance(staleness, str) and staleness == "strict":
        return STRICT
    raise InvalidArgumentError(
        f"staleness: expected 'strict', Window(k), Weighted(...) or Defer(), got {show(staleness)}"
    )


def serialize_policy(staleness: Staleness) -> tuple[str | float | None, ...]:
    """Serialize a policy to plain values that can be sent to another process.

    Raises:
        InvalidArgumentError: the policy has a custom weight function, which cannot be sent.
    """
    policy = as_policy(staleness)
    if any(callable(setting) for setting in policy._settings):
        raise InvalidArgumentError(
            f"staleness: expected a policy that can be sent to another process, got {policy!r}; "
            "use 'inverse' or 'exponential', or a local accumulator"
        )
    return type(policy).__name__, *policy._settings


def to_settings(policy: AbstractStaleness) -> dict[str, Any]:
    """Return a policy in checkpoint format, with a function stored by name.

    If you add a setting, omit it when it has its default value, so that existing checkpoints still match.
    """
    if not isinstance(policy, Weighted):
        return {"policy": type(policy).__name__, **({"max_lag": policy.max_lag} if isinstance(policy, Window) else {})}
    weight, decay, max_lag = policy._settings
    settings = {"weight": weight} if isinstance(weight, str) else {"function": _name_of(weight)}
    if settings.get("weight") == "exponential":
        settings["decay"] = decay
    if max_lag is not None:
        settings["max_lag"] = max_lag
    return {"policy": "Weighted", **settings}


def deserialize_policy(settings: Sequence[Any]) -> Staleness:
    """Deserialize the result of `serialize_policy`.

    Raises:
        InvalidArgumentError: there is no such policy.
    """
    kinds = {"_Strict": lambda: "strict", "Window": Window, "Weighted": _weighted, "Defer": Defer}
    try:
        policy: Staleness = kinds[settings[0]](*settings[1:])  # type: ignore[operator]
        return policy
    except (KeyError, IndexError, TypeError) as error:
        raise InvalidArgumentError(f"staleness: expected a serialized policy, got {show(settings)}") from error


def _inverse(lag: int) -> float:
    return 1.0 / (1 + lag)


def _weighted(weight: Any, decay: float, max_lag: int | None) -> Weighted:
    return Weighted(weight, decay=decay if weight == "exponential" else None, max_lag=max_lag)


def _name_of(function: Any) -> str:
    module, name = getattr(function, "__module__", None), getattr(function, "__qualname__", None)
    return f"{module}.{name}" if name else repr(function)
