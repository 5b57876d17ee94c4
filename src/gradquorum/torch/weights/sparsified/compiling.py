"""Lets `torch.compile` take our tensor subclasses into its graphs.

Dynamo traces them as plain tensors, so they never break a graph. Each finished graph then passes through this module on
its way to the backend. If the graph only looks up a table's rows, `rewriting.py` keeps the table sparse. Any other
table is brought up to date before each run of the graph.

An exported or precompiled graph runs without this module, so Dynamo does not get our subclasses for those.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import NamedTuple, cast

import torch
from torch import Tensor
from torch.fx import GraphModule, Node

from gradquorum.torch import _compat
from gradquorum.torch.kernels.devices import is_on_gpu
from gradquorum.torch.patches import Function, Patches
from gradquorum.torch.weights.base import memory_of
from gradquorum.torch.weights.gradients import TableGradient
from gradquorum.torch.weights.sparsified.rewriting import has_static_shape, try_rewrite
from gradquorum.torch.weights.sparsified.row_operators import link_to, register_operators
from gradquorum.torch.weights.sparsified.watched import Watched, flush_for_full_access

_LINKED = "gradquorum_link"
"""A key in the metadata of an input that has become a link. Dynamo may pass one graph to the backend several times."""

_has_precompiled = False
_has_compiled_a_table = False
_patches = Patches()
_users: set[Patches] = set()


def watch_compiler(user: Patches) -> None:
    """Patch Dynamo, until the last `user` has closed."""
    if user in _users or (places := _compat.dynamo_places()) is None:
        return
    if not _users:
        if _compat.has_compiled():  # Guards would notice that a table has changed its class, but they are optional.
            _compat.forget_compiled_code()
        _patches.wrap(*places.wrap_value, _wrap_value)
        _patches.wrap(*places.subclass_of, _subclass_of)
        _patches.wrap(*places.call_backend, _call_backend)
        _patches.wrap(*places.check_limit, _check_limit)
        _patches.precede(*places.trace_backward, _note_precompiling)
        precede_exports(_patches, _note_precompiling)
        if torch.__version__ < "2.16":  # These releases would miss a table's new class, and keep its dense graph.
            _patches.enter_context(_compat.dynamo_config().patch(skip_tensor_guards_with_matching_dict_tags=False))
    _users.add(user)
    user.callback(_stop_watching, user)


def _stop_watching(user: Patches) -> None:
    _users.discard(user)
    if not _users:
        _patches.close()


def _note_precompiling() -> None:
    global _has_precompiled
    _has_precompiled |= not torch.compiler.is_exporting()  # An exported module calls ordinary operators.


def needs_plain_tables() -> bool:
    """Return whether compiled code may read a table's memory without this module, or trace our backward passes."""
    return _has_precompiled or (_compat.has_compiled() and _compat.dynamo_places() is None)


def precede_exports(patches: Patches, before: Callable[[], None]) -> None:
    """Call `before` whenever Dynamo starts on a graph that needs plain tables."""

    def start(original: Function, graph: object, /, *args: object, **kwargs: object) -> None:
        original(graph, *args, **kwargs)
        if not _compat.runs_through_us(graph):
            before()

    patches.wrap(*_compat.graph_constructor(), start)


def _is_ours(kind: type) -> bool:
    return kind is TableGradient or issubclass(kind, Watched)


def _wrap_value(original: Function, builder: _compat.VariableBuilder, value: object) -> object:
    if not _is_ours(type(value)) or not _compat.runs_through_us(builder.tx.output):
        return original(builder, value)
    with _compat.unguarded():
        return builder.wrap_tensor(value)


def _subclass_of(original: Function, value: object) -> object:
    return None if _is_ours(type(value)) else original(value)


def _check_limit(original: Function, /, *args: object) -> object:
    """Double the limit on a function's graphs, because each may exist for the plain and for the sparsified table."""
    config = _compat.dynamo_config()
    with config.patch(recompile_limit=config.recompile_limit * (2 if _has_compiled_a_table else 1)):
        return original(*args)


def _call_backend(original: Function, output: object, graph: GraphModule, inputs: list[object]) -> object:
    """Compile a graph, after rewriting the lookups of its tables."""
    global _has_compiled_a_table
    if not _compat.runs_through_us(output):
        return original(output, graph, inputs)
    attributes = [operator.attrgetter(str(node.target))(graph) for node in graph.graph.find_nodes(op="get_attr")]
    constants = [one for one in attributes if isinstance(one, Tensor)]
    given = [*inputs, *constants]
    inputs = list(inputs)
    linked: list[int] = []
    uses: dict[int, str] = {}
    kept = []
    for place, node in enumerate(graph.graph.find_nodes(op="placeholder")):
        if isinstance(table := inputs[place], Watched):
            _has_compiled_a_table = True
            register_operators()
            link, keeper = link_to(table)
            link = link.detach().requires_grad_()
            if not node.meta.get(_LINKED) and (
                use := _why_whole(table, node, output, given) or try_rewrite(node, link)
            ):
                uses[place] = use
            else:
                node.meta[_LINKED] = True
                inputs[place] = link
                linked.append(place)
                kept.append(keeper)  # A backend may run the graph on its example inputs.
    needs_plain = any(_compat.is_higher_order(node.target) for node in graph.graph.nodes)
    return _Runner(original(output, graph, inputs), linked, uses, constants, needs_plain).run


def _why_whole(table: Watched, node: Node, output: object, given: list[object]) -> str | None:
    """Return why a graph needs all of a table, whatever it does with it, or None. `given` has all that it gets."""
    if not table.requires_grad or table.find_kernels() is None or not has_static_shape(node):
        return "a lookup"
    if is_on_gpu(table) and _compat.uses_cuda_graphs(output):
        return "a CUDA graph"
    if _compat.compiles_autograd():
        return "compiled autograd"
    # Behind a link, the compiler could not order a write to the other tensor before the lookup.
    others = [memory_of(one) for one in given if one is not table and (type(one) is Tensor or isinstance(one, Watched))]
    if any(_compat.has_storage(one) and _compat.is_alias_of(one, table.memory()) for one in others):
        return "another tensor with its memory"
    return None


class _Runner(NamedTuple):
    """Runs a compiled graph. It relies on no guard, because any input may have changed its class."""

    compiled: Function
    linked: list[int]
    """The places of the links among the inputs."""
    uses: dict[int, str]
    """For the place of another table, the operation that needs all of it."""
    constants: list[Tensor]
    needs_plain: bool
    """Whether the graph has an operator that rejects tensor subclasses."""

    def run(self, *inputs: object) -> object:
        """Call the graph."""
        prepared = list(inputs)
        kept = []
        for place in self.linked:
            _note_compiled(inputs[place])
            prepared[place], keeper = link_to(cast(Tensor, inputs[place]))
            kept.append(keeper)
        if any(map(_is_ours, set(map(type, (*prepared, *self.constants))))):
            prepared = [self._whole(place, one) for place, one in enumerate((*prepared, *self.constants))]
        return self.compiled(*prepared[: len(inputs)])

    def _whole(self, place: int, given: object) -> object:
        """Put all of an input's values into its memory, and return what the graph gets."""
        if type(given) is TableGradient:
            given.expose_memory()
            return given.dense() if self.needs_plain else given
        if not isinstance(given, Watched):
            return given
        _note_compiled(given)
        flush_for_full_access(given, f"{self.uses.get(place, 'an operation')} in compiled code")
        with _compat.unguarded():
            return given.view_as(given) if self.needs_plain else given


def _note_compiled(table: object) -> None:
    if (deferred := getattr(table, "deferred", None)) is not None:
        deferred.is_compiled = True
