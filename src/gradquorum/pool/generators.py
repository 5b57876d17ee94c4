"""Seeds the random generators for each batch: the libraries' global ones, and those that the user created.

A batch's draws depend only on the seed of its task, and on the state that a user's generator has in the chief. So they
do not depend on which worker computes the batch, or on the batches that it computed before.
"""

from __future__ import annotations

import contextlib
import functools
import random
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, TypeAlias, cast

import numpy as np

if TYPE_CHECKING:
    import torch

Generator: TypeAlias = "random.Random | np.random.RandomState | np.random.Generator | torch.Generator"


def generator_types() -> tuple[type, ...]:
    """Return the classes of random generators in the libraries that this process has imported."""
    of_torch = getattr(sys.modules.get("torch"), "Generator", random.Random)
    return random.Random, np.random.RandomState, np.random.Generator, of_torch


def global_name(generator: object) -> tuple[str, str] | None:
    """Return the module and attribute name of a library's global random generator, or None for any other object."""
    for module, name in ("random", "_inst"), ("numpy.random.mtrand", "_rand"), ("torch", "default_generator"):
        if generator is getattr(sys.modules.get(module), name, name):
            return module, name
    return None


def is_own_generator(thing: object) -> bool:
    """Return whether an object is a random generator that the user created, and that has a state."""
    has_state = issubclass(type(thing), generator_types()) and not issubclass(type(thing), random.SystemRandom)
    return has_state and global_name(thing) is None


def state_of(generator: Generator) -> object:
    """Return a generator's state, for `set_state`."""
    if isinstance(generator, random.Random):
        return generator.getstate()
    if isinstance(generator, np.random.RandomState):
        return generator.get_state(legacy=False)
    if isinstance(generator, np.random.Generator):
        return generator.bit_generator.state
    return generator.get_state()


def set_state(generator: Generator, state: object) -> None:
    """Set a generator's state to a result of `state_of`."""
    if isinstance(generator, random.Random):
        generator.setstate(cast(tuple[object, ...], state))
    elif isinstance(generator, np.random.Generator):
        generator.bit_generator.state = cast(dict[str, object], state)
    else:
        generator.set_state(state)  # type: ignore[arg-type]


def _draw(generator: Generator) -> int:
    if isinstance(generator, random.Random | np.random.RandomState | np.random.Generator):
        return int(generator.random() * 2**53)
    return int(sys.modules["torch"].randint(2**53, (), generator=generator, device=generator.device))


def _initialize(bits: np.random.BitGenerator, sequence: object) -> None:
    """Seed a bit generator in place. Unlike setting its state, this also seeds the children that it spawns."""
    bits.__init__(sequence)  # type: ignore[misc]


def _seed(generator: Generator, sequence: np.random.SeedSequence) -> None:
    if isinstance(generator, np.random.Generator):
        _initialize(generator.bit_generator, sequence)
    elif isinstance(generator, np.random.RandomState):
        kind = getattr(np.random, generator.get_state(legacy=False)["bit_generator"])
        generator.set_state(np.random.RandomState(kind(sequence)).get_state(legacy=False))
    elif isinstance(generator, random.Random):
        generator.seed(int(sequence.generate_state(1, np.uint64)[0]))
    else:
        generator.manual_seed(int(sequence.generate_state(1, np.uint64)[0]))


@contextlib.contextmanager
def seeding(seed: tuple[int, ...], own: Iterable[tuple[Generator, int]]) -> Iterator[None]:
    """Return a context manager in which all generators are seeded for one batch.

    Args:
        seed: the seed of the batch's task.
        own: the user's generators, whose states are restored on exit. Each comes with a number that differs between
            copies of one generator, so that the copies do not repeat each other's draws.
    """
    torch = sys.modules.get("torch")
    with contextlib.ExitStack() as stack:
        # Use three seeds. With a single seed, the three Mersenne Twisters would produce the same stream.
        for_torch, for_numpy, for_random = np.random.SeedSequence(seed).generate_state(3).tolist()
        if torch is not None:
            if _has_cuda():
                torch.cuda.manual_seed_all(for_torch)
            torch.default_generator.manual_seed(for_torch)
        np.random.seed(for_numpy)
        random.seed(for_random)
        for generator, copy in own:
            stack.callback(set_state, generator, state_of(generator))
            if isinstance(generator, np.random.Generator):
                stack.callback(_initialize, generator.bit_generator, generator.bit_generator.seed_seq)
            _seed(generator, np.random.SeedSequence([*seed, _draw(generator), copy]))
        yield


@contextlib.contextmanager
def restoring_globals() -> Iterator[None]:
    """Return a context manager that restores the states of the libraries' global generators on exit."""
    with contextlib.ExitStack() as stack:
        stack.callback(random.setstate, random.getstate())
        stack.callback(np.random.set_state, _state_of_numpy())
        if (torch := sys.modules.get("torch")) is not None:
            stack.callback(torch.set_rng_state, torch.get_rng_state())
            if _has_cuda():
                stack.callback(_restorer_of_cuda())
        yield


def _state_of_numpy() -> dict[str, object]:
    state = np.random.get_state(legacy=False)
    if state["bit_generator"] == "MT19937":  # NumPy sets this key ten times as fast from a list.
        state["state"]["key"] = state["state"]["key"].tolist()
    return cast(dict[str, object], state)


@functools.cache
def _has_cuda() -> bool:
    """Return whether PyTorch sees a GPU. Unlike `is_available`, counting them leaves CUDA usable in a forked child."""
    return bool(sys.modules["torch"].cuda.device_count())


def _restorer_of_cuda() -> Callable[[], None]:
    """Return a function that restores the GPUs' generators. Before CUDA has started, they have only the global seed."""
    torch = sys.modules["torch"]
    if torch.cuda.is_initialized():
        return functools.partial(torch.cuda.set_rng_state_all, torch.cuda.get_rng_state_all())
    return functools.partial(torch.cuda.manual_seed_all, torch.initial_seed())
