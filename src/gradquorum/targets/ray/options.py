"""`gradquorum.ray.Target`, the placement and durability options for an accumulator. This does not import Ray."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.arguments import check_choice, check_count, check_timeout
from gradquorum.core.inputs.arrays import as_integer

_START_SECONDS = 60.0


class Target:
    """The options for creating an accumulator on a Ray cluster. A `Target` can be pickled.

    The first accumulator with a given `shared_name` creates the Ray actors. One actor, the *coordinator*, accepts
    gradients and answers `take_grad` calls. The others, the *shards*, hold the gradients' rows. Later accumulators with
    that name in the same Ray namespace attach to these actors. They ignore their own `Target` options, except
    `start_timeout`.

    Args:
        num_shards: the number of shards, across which the row ids are partitioned.
        resources: the resources that each shard requires, as for `ray.remote`: ``{"num_cpus": 1, "memory": 2**30}``.
            Other names are custom resources. With None, a shard requires no resources.
        lifetime: with None, the accumulator closes when no process that used it is left. With ``"detached"``, it stays
            open until ``close(for_all=True)``.
        durability: with None, an actor's death can lose the gradients that `take_grad` has not returned yet. With
            ``"checkpoint"``, no gradient is lost. Every call that changes the accumulator then waits until the whole
            state is written to a file, so the cost of a call grows with the state.
        folder: where ``durability="checkpoint"`` keeps its files. All nodes must share this folder.
        bounds: None partitions ids by hash. To partition by range, pass ``num_shards - 1`` increasing ids. Shard i then
            holds the ids from ``bounds[i - 1]`` up to but excluding ``bounds[i]``.
        start_timeout: the seconds to wait for the actors when creating, attaching to or unpickling an accumulator, or
            None for no limit. Increase it if the cluster has to scale up first.

    Raises:
        InvalidArgumentError: an argument is invalid.

    Lifetime:
        If the folder is unusable, Ray rejects the resources, or an actor fails to start, the error is raised without
        waiting for `start_timeout`. A start that fails or is interrupted removes its actors and frees the name, unless
        another process is using or waiting for the accumulator. A new accumulator never reuses the actors of an earlier
        one.

        The shards can also store a model's weights, for `gradquorum.Parameters`, our parameter server. The shards then
        stay alive, so that the weights can still be saved, until the process that created the `Parameters` object
        closes that object or dies.

    Limits:
        * Ctrl-C cancels an `apply_grad` call. If the cancellation came too late, or may have, a note on the
          `KeyboardInterrupt` says so.
        * If a `take_grad` call is interrupted or canceled after it has received its result, the next `take_grad` call
          returns that result. If an actor has died meanwhile, or the same process has started another `take_grad` call,
          then only the same accumulator object can return the result.
        * `take_grad_async` blocks its event loop for one call to the coordinator when it starts, and for another if it
          fails or is canceled. While an actor restarts, such a call takes seconds.
        * A ``__del__`` method may run in the thread in which Ray delivers replies. On Linux, such a method may call the
          accumulator's `close` or a worker handle's `leave`. The call then finishes in the background, and `close`
          reports 0 discarded gradients. Any other call could block forever, as `ray.get` would.
        * When Ray unpickles an accumulator, it waits up to two seconds for the accumulator to attach to its actors. If
          attaching takes longer, the accumulator's first method call waits, and raises if attaching has failed.
        * Pass an accumulator as an argument, or get it with `ray.get` or `gradquorum.attach`. Receiving it through
          ``await reference`` or ``reference.future()`` blocks all of Ray's replies to that process for two seconds.
    """

    __slots__ = ("bounds", "durability", "folder", "lifetime", "num_shards", "resources", "start_timeout")

    def __init__(
        self,
        num_shards: int = 1,
        resources: Mapping[str, Any] | None = None,
        lifetime: str | None = None,
        durability: str | None = None,
        *,
        bounds: Sequence[int] | None = None,
        folder: str | os.PathLike[str] | None = None,
        start_timeout: float | None = _START_SECONDS,
    ) -> None:
        try:
            self.start_timeout = check_timeout(start_timeout)
        except InvalidArgumentError:
            raise InvalidArgumentError(
                f"start_timeout: expected 0 or more seconds, or None; got {start_timeout!r}"
            ) from None
        self.num_shards = check_count("num_shards", num_shards)
        check_choice("lifetime", lifetime, (None, "detached"))
        check_choice("durability", durability, (None, "checkpoint"))
        if (folder is None) is not (durability is None):
            raise InvalidArgumentError(f"folder: expected a path if durability='checkpoint', else None; got {folder!r}")
        self.durability = durability
        self.folder = None if folder is None else os.path.abspath(os.fspath(folder))
        if resources is not None and not isinstance(resources, Mapping):
            raise InvalidArgumentError(f"resources: expected a mapping or None, got {resources!r}")
        self.resources = dict(resources or {})
        self.lifetime = lifetime
        self.bounds = None if bounds is None else tuple([as_integer("bounds", bound) for bound in bounds])
        if self.bounds is not None and (
            list(self.bounds) != sorted(set(self.bounds)) or len(self.bounds) != self.num_shards - 1
        ):
            raise InvalidArgumentError(
                f"bounds: expected {self.num_shards - 1} ascending ids for {self.num_shards} shards, got {bounds!r}"
            )

    # Old pickle protocols need this method for a class with `__slots__`.
    def __getstate__(self) -> tuple[None, dict[str, Any]]:
        return None, {name: getattr(self, name) for name in self.__slots__}

    def __setstate__(self, state: tuple[None, dict[str, Any]]) -> None:
        for name, value in {"start_timeout": _START_SECONDS, **state[1]}.items():  # Older pickles lack `start_timeout`.
            setattr(self, name, value)

    def __repr__(self) -> str:
        shown = [name for name in self.__slots__ if name != "start_timeout" or self.start_timeout != _START_SECONDS]
        return f"Target({', '.join(f'{name}={getattr(self, name)!r}' for name in shown)})"
