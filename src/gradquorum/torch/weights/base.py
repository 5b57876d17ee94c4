"""Helpers for our tensor subclasses, and `MemberWeight`, a parameter whose values are stored outside the model."""

from __future__ import annotations

import copy
import functools
import sys
from collections.abc import Callable, Iterable
from typing import Any, Self, TypeVar

import torch

from gradquorum.torch import _compat
from gradquorum.torch._compat import unguarded

T = TypeVar("T")

NEED_NO_VALUES = frozenset(
    {"size", "dim", "ndimension", "numel", "nelement", "element_size", "__len__", "__dir__", "get_device"}
    | {"is_floating_point", "is_complex", "is_signed", "is_contiguous", "is_shared", "is_inference"}
    | {"requires_grad_", "retain_grad", "register_hook", "register_post_accumulate_grad_hook", "grad", "backward"}
    | {"new_empty", "new_zeros", "new_ones", "new_full", "new_tensor", "new", "_has_compatible_shallow_copy_type"}
    | {"empty_like", "zeros_like", "ones_like", "full_like", "rand_like", "randn_like", "result_type", "attribute"}
)
"""The functions that do not read a tensor's values. The names are those that `name_of` returns."""
READ_MEMORY = frozenset({"numpy", "tolist", "__array__", "__dlpack__", "apply_", "map_"})
"""The methods that access a tensor's memory directly, so `__torch_dispatch__` cannot intercept them."""
_GRAD: Any = torch.Tensor.grad
_VIEWS = frozenset({"data", "T", "mT", "H", "mH", "real", "imag"})

_State = tuple[dict[str, Any], list[Any], list[Any]]
"""User state on a parameter: its attributes, and the hooks that run before and after gradient accumulation."""


@functools.lru_cache(4096)
def name_of(function: Any) -> str:
    """Return the name of the function that was passed to `__torch_function__`.

    Attribute accesses also go through `__torch_function__`. For a view such as ``.data`` or ``.T``, a read is named
    like ``"data"``, and a write like ``"data="``. All other attribute accesses are named ``"attribute"``.
    """
    name: str = getattr(function, "__name__", "")
    if name not in ("__get__", "__set__", "__delete__"):
        return name.partition(".")[0]  # Strip the overload, as in "mul_.Tensor".
    attribute = getattr(function.__self__, "__name__", "")
    return "attribute" if attribute not in _VIEWS else attribute if name == "__get__" else f"{attribute}="


def written_by(name: str, args: Any, kwargs: dict[str, Any]) -> Any:
    """Return the tensor or tensors that a call changes in place, or None."""
    is_in_place = name in ("__setitem__", "data=") or (name[-1:] == "_" and name[-2:] != "__")
    if is_in_place or kwargs.get("inplace"):
        return args[0] if args else next(iter(kwargs.values()))
    if name in ("embedding", "embedding_bag") and kwargs.get("max_norm") is not None:
        return args[1]
    return kwargs.get("out")


def find(kind: type, arguments: Iterable[Any]) -> list[Any]:
    """Return the arguments of the given type, including those nested in lists and tuples."""
    found = []
    for one in arguments:
        if kind in type(one).__mro__:  # `isinstance` is slow for parameters.
            found.append(one)
        elif isinstance(one, (list, tuple)):
            found += find(kind, one)
    return found


def replaced(kind: type[T], replace: Callable[[T], object], thing: Any) -> Any:
    """Return nested lists, tuples and dicts with `replace` applied to each item of the given type."""
    if kind in type(thing).__mro__:
        return replace(thing)
    if type(thing) in (list, tuple):
        return type(thing)([replaced(kind, replace, one) for one in thing])
    if type(thing) is dict:
        return {key: replaced(kind, replace, one) for key, one in thing.items()}
    return thing


def memory_of(tensor: torch.Tensor) -> torch.Tensor:
    """Return a plain tensor that shares the memory of `tensor`, bypassing any subclass overrides."""
    with unguarded(), _compat.undispatched():
        return torch.Tensor.detach(tensor)


class TransparentTensorMeta(type(torch.Tensor)):  # type: ignore[misc]
    """The metaclass of subclasses that replace a plain tensor transparently.

    Code such as `torch.testing.assert_close` checks ``isinstance(other, type(tensor))``. That check must accept any
    tensor, as it would if `tensor` were plain.
    """

    def __instancecheck__(cls, thing: object) -> bool:
        return isinstance(thing, torch.Tensor)


class MemberWeight(torch.nn.Parameter):
    """Base class of the parameters whose values are stored elsewhere, usually in a member of `Parameters`.

    Unlike plain parameters, they keep their hooks when copied or pickled. A worker gets a copy of the model, and the
    hooks must run in that copy.

    Attributes:
        OWN_ATTRIBUTES: the attributes that gradquorum sets. All other attributes are the user's, and are copied too.
        member: the member's name. Error messages use it too.
    """

    OWN_ATTRIBUTES: tuple[str, ...]
    member: str

    @property
    def grad(self) -> Any:
        """The gradient. Each step reads it several times, so this override bypasses the slow `__torch_function__`."""
        with unguarded():
            return _GRAD.__get__(self)

    @grad.setter
    def grad(self, grad: Any) -> None:
        with unguarded():
            _GRAD.__set__(self, grad)

    @grad.deleter
    def grad(self) -> None:
        self.grad = None

    def _arguments(self, memo: Any) -> tuple[Any, ...]:
        """Return the constructor arguments of a copy. `memo` is the memo of `deepcopy`, or None for `pickle`."""
        raise NotImplementedError

    def adopt(self, parameter: Any, memo: Any) -> None:
        """Copy the attributes and hooks of `parameter`. `memo` is the memo of the `deepcopy` call in progress."""
        self.__setstate__(copy.deepcopy(_state_of(parameter), memo))

    def __setstate__(self, state: _State) -> None:
        attributes, hooks, later_hooks = state
        self.__dict__.update(attributes)
        requires_grad, self.requires_grad = self.requires_grad, True  # Hooks need `requires_grad=True`.
        for hook in hooks:
            self.register_hook(hook)
        for hook in later_hooks:
            self.register_post_accumulate_grad_hook(hook)
        self.requires_grad = requires_grad

    def __reduce_ex__(self, protocol: Any) -> tuple[object, ...]:
        return type(self), self._arguments(None), _state_of(self)

    def __deepcopy__(self, memo: Any) -> Self:
        other = memo[id(self)] = type(self)(*self._arguments(memo))
        other.adopt(self, memo)
        return other


def _state_of(parameter: Any) -> _State:
    own = getattr(parameter, "OWN_ATTRIBUTES", ())
    hooks, later_hooks = _compat.gradient_hooks(parameter)
    attributes = {name: value for name, value in vars(parameter).items() if name not in own}
    return attributes, list(hooks.values()), list(later_hooks.values())


def user_call_site() -> str:
    """Return the file and line of the innermost caller outside this package and PyTorch."""
    frame = sys._getframe()  # noqa: SLF001, TID251
    while frame.f_back and frame.f_globals.get("__name__", "").partition(".")[0] in ("gradquorum", "torch"):
        frame = frame.f_back
    return f"{frame.f_code.co_filename}:{frame.f_lineno}"
