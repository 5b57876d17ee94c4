"""Specs: the validated configuration of an accumulator or an accumulator group."""

from __future__ import annotations

import copy
import math
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, NoReturn, Self, cast, get_args

import numpy as np

from gradquorum.core.dtypes import accumulate_dtype_of, as_dtype, real_dtype
from gradquorum.core.engine import get_engine
from gradquorum.core.engine.records import ReducerSpec
from gradquorum.core.errors import InvalidArgumentError, InvalidDTypeError, escaped, show
from gradquorum.core.inputs.arguments import check_choice, check_count, check_flag, check_name
from gradquorum.core.inputs.array_types import DTypeLike, ShapeLike
from gradquorum.core.inputs.arrays import as_dims
from gradquorum.core.inputs.limits import MAX_MEMBERS
from gradquorum.core.inputs.staleness import STRICT, AbstractStaleness, Staleness, as_policy

if TYPE_CHECKING:
    from torch import device as Device
else:
    Device = object  # Annotations must resolve without PyTorch.

EngineName = Literal["native", "reference"]
Reduction = Literal["MEAN", "SUM", "MEAN_BY_COUNT", "MEAN_BY_WEIGHT"]
REDUCTIONS = get_args(Reduction)
LAST = cast("Reduction", "LAST")
"""The reduction of a dense member that must not be averaged: the last gradient's value. It is not public."""
MAX_BYTES = 2**63 - 1


class AbstractSpec:
    """The base class of `SparseSpec` and `DenseSpec`. Specs are immutable and compare by value."""

    __slots__ = ("_device", "dtype", "reduction_type", "shape")

    dtype: np.dtype[Any]
    """The dtype of the gradients."""
    shape: tuple[int | None, ...]
    """The declared shape, with None for unknown sizes; empty if there is no constraint."""
    reduction_type: Reduction
    """The reduction that combines the gradients of a round."""
    keyed = False
    """Whether the ids are arbitrary 64-bit keys, as in a hash table, instead of row numbers."""
    _device: Device | None
    """The GPU on which an accumulator keeps this member, or None for the host. It is neither compared nor stored."""

    def __init__(self, dtype: DTypeLike, shape: ShapeLike | None = None, reduction_type: Reduction = "MEAN") -> None:
        found = as_dtype(dtype)
        if not (isinstance(self, DenseSpec) and isinstance(reduction_type, str) and reduction_type == LAST):
            reduction_type = check_choice("reduction_type", reduction_type, REDUCTIONS)
        if found.kind == "i" and reduction_type != "SUM":
            raise InvalidDTypeError(
                f"reduction_type: expected 'SUM' for {found.name}, got {reduction_type!r}: a mean can be a fraction"
            )
        sizes = () if shape is None else as_dims("shape", shape, unknown=(None,))
        self._check_size(sizes, found)
        object.__setattr__(self, "dtype", found)
        object.__setattr__(self, "shape", sizes)
        object.__setattr__(self, "reduction_type", reduction_type)
        object.__setattr__(self, "_device", None)

    def _on(self, device: Device | None) -> Self:
        """Return this spec for another device."""
        if device == self._device:
            return self
        spec = copy.copy(self)
        object.__setattr__(spec, "_device", device)
        return spec

    def _check_size(self, sizes: tuple[int | None, ...], dtype: np.dtype[Any]) -> None:
        # Skip unknown sizes. Skip sizes of 0 too, because NumPy rejects an empty array whose other sizes are too large.
        known = [size for size in sizes[self._first_dim_of_rows :] if size]
        if math.prod(known) * dtype.itemsize > MAX_BYTES:
            raise InvalidArgumentError(f"shape: expected rows of less than 2**63 bytes, got {sizes}")

    _first_dim_of_rows = 0
    """The index in `shape` at which the shape of a row begins."""

    @property
    def _row_shape(self) -> tuple[int | None, ...]:
        """The declared shape of a row, or of a whole dense gradient."""
        return self.shape[self._first_dim_of_rows :]

    def __setattr__(self, name: str, value: object) -> NoReturn:
        raise AttributeError(f"{name}: a {type(self).__name__} is immutable; create a new one")

    def __delattr__(self, name: str) -> NoReturn:
        self.__setattr__(name, None)

    def __reduce__(self) -> tuple[object, ...]:
        return type(self), (self.dtype, self.shape, self.reduction_type)

    def __eq__(self, other: object) -> bool:
        return self.__reduce__() == other.__reduce__() if isinstance(other, AbstractSpec) else NotImplemented

    def __hash__(self) -> int:
        return hash(self.__reduce__())

    def __repr__(self) -> str:
        return self.describe()

    def describe(self) -> str:
        """Return the spec as text, for messages."""
        keyed = ", keyed" if self.keyed else ""
        text = f"{type(self).__name__}({self.dtype.name}, shape={self.shape or None}, {self.reduction_type}{keyed})"
        return text if self._device is None else f"{text} on {self._device}"


class SparseSpec(AbstractSpec):
    """The specification of a sparse member of a group.

    Args:
        dtype: the dtype of the gradients: float16, bfloat16, float32, float64, complex64 or complex128. ``"SUM"`` also
            allows int32 and int64. Pass a name, or a NumPy, PyTorch, JAX or TensorFlow dtype.
        shape: the shape of the table, `[num_rows, *row_shape]`. An unknown size is None. To accept any shape, pass
            None, `()` or `[]` as the whole shape.
        reduction_type: ``"SUM"``, or a mean. ``"MEAN"`` divides each row by the number of gradients that touched it,
            ``"MEAN_BY_COUNT"`` by the number of gradients in the round, and ``"MEAN_BY_WEIGHT"`` by the sum of the
            gradients' weights. A worker passes each gradient's `weight` to `apply_grad`.
        keyed: whether any 64-bit value, such as a hash, is a valid id. A uint64 id is then reinterpreted as int64. The
            number of rows must be None. Use this for a dynamic (hash) embedding table.

    Raises:
        InvalidArgumentError: an argument is invalid.
        InvalidDTypeError: the dtype is not supported, or does not support this reduction.

    Example:
        >>> import gradquorum as gq
        >>> gq.SparseSpec("float32", (None, 64))
        SparseSpec(float32, shape=(None, 64), MEAN)
    """

    __slots__ = ("keyed",)

    _first_dim_of_rows = 1

    def __init__(
        self,
        dtype: DTypeLike,
        shape: ShapeLike | None = None,
        reduction_type: Reduction = "MEAN",
        *,
        keyed: bool = False,
    ) -> None:
        super().__init__(dtype, shape, reduction_type)
        object.__setattr__(self, "keyed", check_flag("keyed", keyed))
        if self.keyed and self.shape and self.shape[0] is not None:
            raise InvalidArgumentError(
                f"shape: a keyed member has no fixed number of rows, so shape[0] must be None, got {self.shape}; pass "
                f"{(None, *self.shape[1:])}"
            )

    def __reduce__(self) -> tuple[object, ...]:
        return (_keyed_spec, (self.dtype, self.shape, self.reduction_type)) if self.keyed else super().__reduce__()


def _keyed_spec(*arguments: Any) -> SparseSpec:
    return SparseSpec(*arguments, keyed=True)


class DenseSpec(AbstractSpec):
    """The specification of a dense member of a group.

    The arguments are the same as for `SparseSpec`, but `shape` is the shape of the whole array.

    Example:
        >>> import gradquorum as gq
        >>> gq.DenseSpec("float64", (3,), "SUM")
        DenseSpec(float64, shape=(3,), SUM)
    """

    __slots__ = ()


def check_members(members: object) -> dict[str, SparseSpec | DenseSpec]:
    """Validate the `members` of a group, and return a copy."""
    if not isinstance(members, Mapping) or not members:
        raise InvalidArgumentError(f"members: expected a mapping of one or more specs, got {show(members)}")
    if len(members) > MAX_MEMBERS:
        raise InvalidArgumentError(f"members: expected at most {MAX_MEMBERS}, got {len(members)}; use several groups")
    for name, spec in members.items():
        if not isinstance(name, str) or not name:
            raise InvalidArgumentError(f"members: expected non-empty strings as names, got {show(name)}")
        check_name("members", name)
        if not isinstance(spec, SparseSpec | DenseSpec):
            raise InvalidArgumentError(f"members[{show(name)}]: expected SparseSpec or DenseSpec, got {show(spec)}")
    return dict(members)


def where_of(member: str) -> str:
    """Return a member's name as the prefix of a message. The only member of an accumulator has an empty name."""
    return f"{escaped(member)}: " if member else ""


class _Options(NamedTuple):
    order: str = "arrival"
    compact: bool = True
    accumulate_dtype: Any = None
    on_nonfinite: str = "keep"
    expected_workers: int | None = None
    max_per_worker: int | None = None
    max_bytes: int | None = None
    on_full: str = "raise"
    staleness: Staleness = "strict"
    num_threads: int | None = None
    engine: str | None = None


class Options(_Options):
    """The validated keyword options of an accumulator or group. `SparseConditionalAccumulator` documents them."""

    __slots__ = ()

    def __new__(cls, **options: Any) -> Self:
        """Validate the keyword options. Omitted options get their defaults."""
        self = super().__new__(cls, **options)
        return self._replace(**self._checked())

    @classmethod
    def among(cls, arguments: Mapping[str, object]) -> Self:
        """Validate the options among a constructor's arguments."""
        return cls(**{name: arguments[name] for name in cls._fields})

    def __getnewargs_ex__(self) -> tuple[tuple[()], dict[str, Any]]:
        return (), self._asdict()

    def _checked(self) -> dict[str, Any]:
        """Validate all options, and return the normalized values by name."""
        changed: dict[str, Any] = {}
        allowed = {
            "order": ("arrival", "worker"),
            "on_nonfinite": ("keep", "skip", "raise"),
            "on_full": ("raise", "block"),
        }
        for name, values in allowed.items():
            changed[name] = check_choice(name, getattr(self, name), values)
        changed["compact"] = check_flag("compact", self.compact)
        for name in ("expected_workers", "max_per_worker", "max_bytes", "num_threads"):
            value = getattr(self, name)
            if value is not None:
                changed[name] = check_count(name, value, or_none=True)
        policy = as_policy(self.staleness)
        changed["staleness"] = "strict" if policy is STRICT else policy
        if self.accumulate_dtype is not None:
            changed["accumulate_dtype"] = as_dtype(self.accumulate_dtype, "accumulate_dtype")
        if self.engine is not None:
            get_engine(self.engine)  # This raises if the engine is not installed.
        return changed

    @property
    def needs_worker(self) -> bool:
        """Whether each gradient must name its worker."""
        return self.order == "worker" or self.max_per_worker is not None

    @property
    def compacts(self) -> bool:
        """Whether gradients may be summed early, before `take_grad`, to save memory."""
        return self.compact and self.order != "worker"

    def describe(self, *, changed_only: bool) -> list[str]:
        """Return the options that affect results, as ``name=value``. `engine` and `num_threads` affect only speed."""
        default = Options()
        return [
            f"{name}={_describe(getattr(self, name))}"
            for name in Options._fields
            if name not in ("engine", "num_threads")
            and not (changed_only and getattr(self, name) == getattr(default, name))
        ]


class _AccumulatorSpec(NamedTuple):
    kind: str
    members: Mapping[str, SparseSpec | DenseSpec]
    options: Options


class AccumulatorSpec(_AccumulatorSpec):
    """The full configuration of an accumulator or group: its kind, members and options.

    Pickles of released versions store this class's name, so it must not change.

    Attributes:
        kind: the class name of the accumulator or group, used in comparisons and messages.
        members: the spec of each member, by name.
        options: the options, which apply to all members.
    """

    __slots__ = ()

    def __new__(cls, kind: str, members: Mapping[str, SparseSpec | DenseSpec], options: Options) -> Self:
        """Create the spec. Raise if an option is incompatible with a member."""
        self = super().__new__(cls, kind, members, options)
        self.reducer_specs()
        for name, member in members.items():
            if self.policy.weighs and member.dtype.kind == "i":
                raise InvalidArgumentError(
                    f"{where_of(name)}staleness: expected 'strict', Window(k) or Defer() for {member.dtype.name}, got "
                    f"{self.policy!r}: integers cannot be weighted"
                )
        return self

    @property
    def policy(self) -> AbstractStaleness:
        """The policy for stale gradients."""
        return as_policy(self.options.staleness)

    @property
    def devices(self) -> list[Device]:
        """The GPUs that have members."""
        return list({member._device: None for member in self.members.values() if member._device is not None})

    def reducer_specs(self) -> list[ReducerSpec]:
        """Return the settings of the engine's arithmetic for each member."""
        return [
            ReducerSpec(
                spec.dtype,
                accumulate_dtype_of(spec.dtype, self.options.accumulate_dtype),
                spec.reduction_type,
                self.options.num_threads,
            )
            for spec in self.members.values()
        ]

    def weight_dtypes(self) -> list[np.dtype[Any] | None]:
        """Return, for each member, the dtype to which a gradient's `weight` is cast, or None if weights are ignored."""
        return [
            real_dtype(spec.accumulate_dtype) if spec.reduction_type == "MEAN_BY_WEIGHT" else None
            for spec in self.reducer_specs()
        ]

    def describe(self) -> str:
        """Return all settings that affect results, as text."""
        return self._format(self.options.describe(changed_only=False))

    def summary(self) -> str:
        """Return the settings that differ from their defaults, as text."""
        return self._format(self.options.describe(changed_only=True))

    def check_same(self, shared_name: str, other: AccumulatorSpec) -> None:
        """Raise unless `other` matches `self`. `self` is the spec of the existing accumulator named `shared_name`.

        Raises:
            InvalidArgumentError: the specs differ. The message shows both, and lists the differences.
        """
        made, got = self.describe(), other.describe()
        if made == got:
            return
        before = set(self._parts(self.options.describe(changed_only=False)))
        different = [part for part in other._parts(other.options.describe(changed_only=False)) if part not in before]
        raise InvalidArgumentError(
            f"shared_name {show(shared_name)}: expected the spec it was made with, {made}, got {got}; different: "
            f"{', '.join(different) or 'missing or reordered members'}. To start over, close the accumulator first: "
            "attach(shared_name, target).close(for_all=True)"
        )

    def _format(self, options: list[str]) -> str:
        """Format the spec like a constructor call, with the given options."""
        kind, *parts = self._parts(options)
        return f"{kind}({', '.join(parts)})"

    def _parts(self, options: list[str]) -> list[str]:
        members = [where_of(name) + spec.describe() for name, spec in self.members.items()]
        return [self.kind, *members, *options]


def _describe(option: object) -> str:
    """Format an option's value. A dtype is shown by its canonical name."""
    return option.name if isinstance(option, np.dtype) else repr(option)


RoundSpec = AccumulatorSpec  # Stored pickles of handles use this name.
