"""A self-test of the PyTorch internals that sparsified tables rely on. It takes a few milliseconds."""

from __future__ import annotations

import functools
import logging
from collections.abc import Iterator
from typing import Any

import numpy as np
import torch
from torch import Tensor

from gradquorum.core.engine import engine_name
from gradquorum.core.system.threads import run_in_new_thread
from gradquorum.torch import _compat
from gradquorum.torch.weights.gradients import has_rows
from gradquorum.torch.weights.sparsified.bypasses import patch_bypasses
from gradquorum.torch.weights.sparsified.weight import SparsifiedWeight, make_plain, make_sparsified
from gradquorum.torch.weights.swapping import is_held_by_pytorch


@functools.cache
def passes_check() -> bool:
    """Return whether tables can be sparsified. If not, warn once."""
    fault = find_fault()
    if fault is not None:
        logging.getLogger("gradquorum").warning("no table is sparsified, because %s", fault)
    return fault is None


def find_fault() -> str | None:
    """Return why no table can be sparsified in this process and how to fix that, or None if the test passes."""
    if engine_name != "native":
        return "gradquorum has no native engine; install it again, with a C++ compiler"
    try:
        patch_bypasses()  # Patch the PyTorch functions that read a tensor without `__torch_function__`.
        # A new thread has none of the caller's modes, such as `no_grad` or a default device.
        cause = run_in_new_thread(_first_wrong_assumption)
    except Exception as error:
        cause = f"{type(error).__name__}: {error}"
    if cause is None:
        return None
    return (
        f"PyTorch {torch.__version__} fails our check ({cause}); upgrade gradquorum from a clone, or install an "
        "earlier PyTorch"
    )


def _first_wrong_assumption() -> str | None:
    return next((f"expected that {what}" for what, holds in _assumptions() if not holds), None)


def _backward_by_hand(rows: Tensor) -> None:
    """Run a lookup's backward pass. On a machine with a GPU, autograd's engine would then fail in a forked child."""
    lookup: Any = rows.grad_fn
    with torch.no_grad():
        lookup.next_functions[0][0](lookup.apply(torch.ones_like(rows))[0])


def _assumptions() -> Iterator[tuple[str, bool]]:
    """Yield a description of each assumption about PyTorch, and whether it holds."""
    memory = torch.ones(4, 2, dtype=torch.float32, device="cpu")
    others = memory[1:], memory.numpy()
    yield "views and arrays count as users of a storage", _compat.num_users(memory) == 1 + len(others)
    yield "a view keeps a reference to its base", is_held_by_pytorch(memory)
    del others
    yield "an unshared storage has one user", _compat.num_users(memory) == 1
    yield "PyTorch's own memory is recognized", _compat.is_allocated_by_pytorch(memory)
    yield "NumPy's memory is recognized as foreign", not _compat.is_allocated_by_pytorch(torch.from_numpy(np.ones(1)))

    table = torch.nn.Embedding.from_pretrained(memory, freeze=False)
    weight = table.weight
    hooked: list[Tensor] = []
    weight.register_post_accumulate_grad_hook(hooked.append)
    edge = torch.autograd.graph.get_gradient_edge(weight)
    yield "a reference to an AccumulateGrad node is detected", is_held_by_pytorch(weight)
    del edge
    make_sparsified(weight)
    yield "a parameter can change its class", type(weight) is SparsifiedWeight
    assert isinstance(weight, SparsifiedWeight)
    # Call `forward` directly, so that the user's global module hooks do not run.
    _backward_by_hand(table.forward(torch.tensor([1], device="cpu")))
    yield "a lookup gives a row-sparse gradient", has_rows(weight.grad)
    yield "hooks survive a change of class", len(hooked) == 1

    readers = {
        "an ATen operator": lambda: torch.as_tensor(weight, dtype=torch.float64),
        "tolist": weight.tolist,
        "state_dict": table.state_dict,
        "an assignment to .data": lambda: setattr(memory, "data", weight),
    }
    for name, read in readers.items():
        weight.deferred.full_access = None  # The subclass sets this when it intercepts a read of the whole table.
        read()
        yield f"a subclass intercepts {name}", weight.deferred.full_access is not None
    kept = table.state_dict()["weight"]
    num_unwatched = _compat.num_users(weight.memory())
    weight.policy.kept.watch(weight)
    num_added = _compat.num_users(weight.memory()) - num_unwatched
    yield "watching a kept tensor adds one user to its storage", num_added == (type(kept) is not Tensor)
    make_plain(weight)
    yield "a parameter can become plain again", type(weight) is torch.nn.Parameter
