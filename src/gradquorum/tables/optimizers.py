"""The optimizers of `gradquorum.optim`, which update only the rows that a gradient touches.

An optimizer holds only immutable hyperparameters. Each table stores its own optimizer state.
"""

import math
import numbers
from collections.abc import Callable
from typing import Any, ClassVar

from msgspec import Struct

from gradquorum.core.engine.row_updates import RowUpdate
from gradquorum.core.errors import InvalidArgumentError, show

LearningRate = float | Callable[[int], float]
"""A constant, or a schedule: a function of the global step, which starts at 0."""


class RowOptimizer(Struct, frozen=True):
    """The base class of the row optimizers, which read and write only the rows that a gradient touches.

    Rows are indexed by the first axis, so each element of a vector is a row. The C++ and NumPy implementations give the
    same results, with any number of threads.

    Attributes:
        lr: the learning rate: a constant, or a function of the global step, which starts at 0. Only the chief calls
            the function.
    """

    lr: LearningRate = 1e-3

    is_rowwise: ClassVar[bool] = False
    """Whether the state has one element per row instead of one per table element."""

    def __post_init__(self) -> None:
        for name in self.__struct_fields__:
            value = getattr(self, name)
            if name == "betas":
                _check_betas(f"{type(self).__name__}: {name}", value)
            elif not (name == "lr" and callable(value)):
                _check_number(f"{type(self).__name__}: {name}", value)

    @property
    def kind(self) -> str:
        """The optimizer's name in checkpoints."""
        return ""

    @property
    def state_names(self) -> tuple[str, ...]:
        """The names of the state arrays, which match PyTorch's."""
        return ()

    @property
    def initial_state(self) -> float:
        """The initial value of the state."""
        return 0.0

    def learning_rate(self, step: int) -> float:
        """Return the learning rate at a step.

        Raises:
            InvalidArgumentError: `lr` is a function that did not return a finite, non-negative number.
        """
        return _check_number(f"lr({step})", self.lr(step)) if callable(self.lr) else float(self.lr)

    def row_update(self, lr: float, count: int, *, dense: bool = False) -> RowUpdate:
        """Return the name of the update rule, such as "sgd", and its coefficients for one update.

        `count` is 1 for the table's first update, 2 for its second, and so on.
        `dense` is whether the gradient is dense.
        """
        raise NotImplementedError


class _WithMomentum(RowOptimizer, frozen=True, kw_only=True):
    """Makes `momentum` keyword-only, so that it takes no position from a field of `SGD` or of a user's subclass."""

    momentum: float = 0


class SGD(_WithMomentum, frozen=True):
    """Stochastic gradient descent: ``b = momentum * b + g + weight_decay * w``, then ``w -= lr * b``.

    On a dense member, this is PyTorch's update. On a table, only the touched rows move: any other row keeps its `w` and
    `b` until a gradient touches it, whereas PyTorch's momentum would keep moving it.

    With momentum, the state `b` is as large as the table. Without, there is no state. So a checkpoint loads only if
    both optimizers have momentum, or neither has.

    Attributes:
        lr: the learning rate: a constant, or a function of the global step.
        weight_decay: the L2 penalty on the touched rows. Without momentum, it multiplies them by
            ``1 - lr * weight_decay``.
        momentum: the momentum factor, such as 0.9. Pass it by keyword.

    Source:
        The PyTorch equivalent is `torch.optim.SGD`, without `dampening` and `nesterov`.
    """

    weight_decay: float = 0

    def __repr__(self) -> str:
        names = [name for name in self.__struct_fields__ if name != "momentum" or self.momentum]
        settings = ", ".join(f"{name}={getattr(self, name)!r}" for name in names)
        return f"{type(self).__name__}({settings})"

    @property
    def kind(self) -> str:
        return "SGD with momentum" if self.momentum else "SGD"

    @property
    def state_names(self) -> tuple[str, ...]:
        return ("momentum_buffer",) if self.momentum else ()

    def row_update(self, lr: float, count: int, *, dense: bool = False) -> RowUpdate:
        if self.momentum:
            return RowUpdate("momentum", lr, rate1=float(self.momentum), rate2=float(self.weight_decay))
        return RowUpdate("sgd", lr, keep=1 - lr * float(self.weight_decay))


class Statistic(RowOptimizer, frozen=True):
    """The rule for a dense member that is measured rather than trained, such as a running mean: ``w = g``.

    Its "gradient" is the new value, which is neither clipped nor part of the norm. It is not public.

    Attributes:
        initial: the bytes of the member's values after loading a checkpoint that lacks it, as those of 0.12.0 do.
    """

    initial: bytes = b""

    kind = "Statistic"

    def __post_init__(self) -> None:
        """Skip the check of hyperparameters, because there are none."""

    def row_update(self, lr: float, count: int, *, dense: bool = False) -> RowUpdate:
        return RowUpdate("sgd", -1.0, keep=0.0)


class Adagrad(RowOptimizer, frozen=True):
    """Adagrad: ``s += g ** 2``, then ``w -= lr * g / (sqrt(s) + eps)``. Its state is as large as the table.

    In float32, Adagrad amplifies rounding errors, so reordering a batch soon leads to different parameters. Use float64
    to compare training runs.

    Attributes:
        lr: the learning rate: a constant, or a function of the global step.
        eps: a term added to the denominator for numerical stability.
        initial_accumulator_value: the initial value of `s`.
        weight_decay: each touched row is first multiplied by ``1 - lr * weight_decay``.

    Source:
        The PyTorch equivalent is `torch.optim.Adagrad`. See Duchi et al., "Adaptive Subgradient Methods", 2011.
    """

    lr: LearningRate = 1e-2
    eps: float = 1e-10
    initial_accumulator_value: float = 0
    weight_decay: float = 0

    kind = "Adagrad"
    state_names = ("sum",)

    @property
    def initial_state(self) -> float:
        return float(self.initial_accumulator_value)

    def row_update(self, lr: float, count: int, *, dense: bool = False) -> RowUpdate:
        return RowUpdate("adagrad", lr, self.eps, 1 - lr * float(self.weight_decay))


class RowWiseAdagrad(RowOptimizer, frozen=True):
    """Adagrad with one state element per row: ``s += mean(g ** 2)``, then ``w -= lr * g / (sqrt(s) + eps)``.

    Attributes:
        lr: the learning rate: a constant, or a function of the global step.
        eps: a term added to the denominator for numerical stability.
        weight_decay: each touched row is first multiplied by ``1 - lr * weight_decay``.

    Source:
        The FBGEMM equivalent is ``EXACT_ROWWISE_ADAGRAD``.
    """

    lr: LearningRate = 1e-2
    eps: float = 1e-8
    weight_decay: float = 0

    kind = "RowWiseAdagrad"
    state_names = ("sum",)
    is_rowwise = True

    def row_update(self, lr: float, count: int, *, dense: bool = False) -> RowUpdate:
        return RowUpdate("rowwise_adagrad", lr, self.eps, 1 - lr * float(self.weight_decay))


class SparseAdam(RowOptimizer, frozen=True):
    """Adam that skips the untouched rows, like TensorFlow's LazyAdam. Its state is twice as large as the table.

    ``m += (1 - beta1) * (g - m)`` and ``v += (1 - beta2) * (g ** 2 - v)``, then
    ``w -= lr * sqrt(1 - beta2 ** t) / (1 - beta1 ** t) * m / (sqrt(v) + eps)``, where t counts the table's updates.
    A gradient with no rows counts as an update, but a step in which no worker sent a gradient for the table does not.
    For a dense gradient, `eps` is multiplied by ``sqrt(1 - beta2 ** t)``, which matches `torch.optim.Adam`.

    Attributes:
        lr: the learning rate: a constant, or a function of the global step.
        betas: the decay rates of the first and second moments, each in [0, 1).
        eps: a term added to the denominator for numerical stability.
        weight_decay: each touched row is first multiplied by ``1 - lr * weight_decay``.

    Source:
        The PyTorch equivalent is `torch.optim.SparseAdam`. See Kingma and Ba, "Adam: A Method for Stochastic
        Optimization", 2015.
    """

    betas: tuple[float, float] = (0.9, 0.999)
    eps: float = 1e-8
    weight_decay: float = 0

    kind = "SparseAdam"
    state_names = ("exp_avg", "exp_avg_sq")

    def row_update(self, lr: float, count: int, *, dense: bool = False) -> RowUpdate:
        return adam_update(lr, self.betas, self.eps, self.weight_decay, count, dense=dense)


class AdamW(RowOptimizer, frozen=True):
    """Adam with decoupled weight decay. Its state is twice as large as the table.

    On a dense member, this is PyTorch's update. On a table, only the touched rows move: any other row keeps its values
    and its moments, whereas PyTorch would keep moving and decaying it. The bias correction counts the table's updates,
    as in `SparseAdam`. That class differs in its default `weight_decay`, and in how `eps` applies to a table.

    Attributes:
        lr: the learning rate: a constant, or a function of the global step.
        betas: the decay rates of the first and second moments, each in [0, 1).
        eps: a term added to the denominator for numerical stability.
        weight_decay: each touched row is first multiplied by ``1 - lr * weight_decay``.

    Source:
        The PyTorch equivalent is `torch.optim.AdamW`, without `amsgrad`. See Loshchilov and Hutter, "Decoupled Weight
        Decay Regularization", 2019.
    """

    betas: tuple[float, float] = (0.9, 0.999)
    eps: float = 1e-8
    weight_decay: float = 1e-2

    kind = "AdamW"
    state_names = ("exp_avg", "exp_avg_sq")

    def row_update(self, lr: float, count: int, *, dense: bool = False) -> RowUpdate:
        # A row that every gradient touches moves as a dense member does.
        return adam_update(lr, self.betas, self.eps, self.weight_decay, count, dense=True)


def is_custom(optimizer: RowOptimizer) -> bool:
    """Return whether the optimizer is a user-defined subclass, whose updates need extra validation."""
    return type(optimizer).__module__ != __name__


def adam_update(
    lr: float, betas: tuple[float, float], eps: float, weight_decay: float, count: int, *, dense: bool
) -> RowUpdate:
    """Return the coefficients of Adam's step `count`, with the bias corrections folded into `lr` and `eps`."""
    beta1, beta2 = map(float, betas)
    root = math.sqrt(1 - beta2**count)
    step_size = lr * root / (1 - beta1**count)
    decay_factor = 1 - lr * float(weight_decay)
    return RowUpdate("adam", step_size, float(eps) * root if dense else eps, decay_factor, 1 - beta1, 1 - beta2)


def _check_number(what: str, value: Any) -> float:
    """Validate a finite, non-negative number. Accept a 0-d array, which is what framework schedules return."""
    number = value.item() if getattr(value, "shape", None) == () else value
    if isinstance(number, bool) or not isinstance(number, numbers.Real) or not 0 <= float(number) < math.inf:
        raise InvalidArgumentError(f"{what}: expected a finite number of 0 or more, got {show(value)}")
    return float(number)


def _check_betas(what: str, betas: Any) -> None:
    is_pair = isinstance(betas, (tuple, list)) and len(betas) == 2
    if not is_pair or not all(isinstance(beta, numbers.Real) and 0 <= float(beta) < 1 for beta in betas):
        raise InvalidArgumentError(f"{what}: expected two numbers in [0, 1), got {show(betas)}")
