"""`gradquorum.ray.Target`: the placement and durability of a round on Ray. Does not import Ray."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any

from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.inputs.arguments import check_choice, check_count, check_timeout
from gradquorum.core.inputs.arrays import as_integer

_START_SECONDS = 60.0


class Target:
    """Says where on a Ray cluster to create a round, and how. Can be pickled.

    The first accumulator with a `shared_name` creates a *coordinator* actor for the round, and `num_shards` *shard*
    actors for the gradients. Others with that name in the same Ray namespace attach to these, whatever target they
    give: only its `start_timeout` counts.

    Args:
        num_shards: number of actors over which the ids are spread.
        resources: what each shard requires of its node, as for `ray.remote`: ``{"num_cpus": 1, "memory": 2**30}``;
            other names are custom resources. None requires nothing.
        lifetime: None ends the round when no process that used it is left; ``"detached"`` keeps it until
            ``close(for_all=True)``.
        durability: with None, a round can become void when one of its actors dies. With ``"checkpoint"`` it never is: a
            call that changes the round is answered once the whole round is in a file, which costs as much as it holds.
        folder: where ``"checkpoint"`` keeps its files; it must be the same folder on all nodes.
        bounds: None spreads ids by their hash. Ascending ids, one fewer than there are shards, give each shard a range:
            shard i holds the ids from ``bounds[i - 1]`` to below ``bounds[i]``.
        start_timeout: seconds that making, attaching or unpickling an accumulator waits for the actors; None for no
            limit. Raise it if the cluster has to grow first.

    Raises:
        InvalidArgumentError: an argument is invalid.

    Lifetime:
        An unusable folder, resources that Ray refuses and an actor that fails to start raise without waiting for
        `start_timeout`. A start that fails or is interrupted removes its actors and frees the name, unless another
        process waits for the round or uses it. A new round never uses the actors of an earlier one. Shards that hold
        `Parameters` stay until the chief has closed those or has died, so that the chief can still save.

    Limits:
        * Ctrl-C during an apply withdraws the gradient. If it is too late for that, or if nobody can tell, a note on
          the `KeyboardInterrupt` says so.
        * Ctrl-C or a cancellation after a take has acknowledged its result keeps the round for the next take. If
          meanwhile another take of that process has begun, or an actor has died, only the same accumulator object can
          still get that round.
        * `take_grad_async` blocks its event loop for one call to the coordinator when it begins, and for another if it
          fails or is cancelled. While an actor restarts, such a call takes seconds.
        * A ``__del__`` may run in the thread in which Ray delivers answers. On Linux it may call `leave` or `close`,
          which then finish in the background; `close` returns 0. Any other call could block for good, like `ray.get`.
        * Unpickling an accumulator in Ray waits up to two seconds for it to attach. After that, its first use waits, or
          raises what went wrong.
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
            raise InvalidArgumentError(f"folder: expected one exactly with durability='checkpoint', got {folder!r}")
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

    def __getstate__(self) -> tuple[None, dict[str, Any]]:  # the old protocols of pickle need it, as there are slots
        return None, {name: getattr(self, name) for name in self.__slots__}

    def __setstate__(self, state: tuple[None, dict[str, Any]]) -> None:
        for name, value in {"start_timeout": _START_SECONDS, **state[1]}.items():  # older pickles have none
            setattr(self, name, value)

    def __repr__(self) -> str:
        shown = [name for name in self.__slots__ if name != "start_timeout" or self.start_timeout != _START_SECONDS]
        return f"Target({', '.join(f'{name}={getattr(self, name)!r}' for name in shown)})"
