"""Rewrites the lookups in a graph from Dynamo, so that they read a table through a link. See `row_operators.py`."""

from __future__ import annotations

import functools
import inspect
import itertools
import operator
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor
from torch.fx import Graph, GraphModule, Node, Proxy, map_arg
from torch.fx.proxy import GraphAppendingTracer
from torch.nn import functional

from gradquorum.torch import _compat
from gradquorum.torch.weights.base import name_of
from gradquorum.torch.weights.sparsified.row_lookups import Bags, pool_by_position, without_columns

_EXAMPLE = "example_value"
"""The key of a node's metadata under which Dynamo stores a fake tensor."""
_LIKE_SELF = frozenset({"new_empty", "new_zeros", "new_ones", "new_full", "new_tensor"})
_LIKE_OTHER = frozenset({"to", "type_as"})
"""These methods use only the dtype and the device of their own tensor, or of their argument."""


class _Use(NamedTuple):
    """A supported use of a table. `build` returns its replacement, given the link and a number for the lookup.

    The number is 0 only if the graph has no other use.
    """

    node: Node
    build: Callable[[Proxy, int], object]


def has_static_shape(table: Node) -> bool:
    """Return whether a graph's input has one shape in all runs, as a parameter has by default."""
    return all(type(size) is int for size in table.meta[_EXAMPLE].shape)


def try_rewrite(table: Node, link: Tensor) -> str | None:
    """Make a graph's input a link like `link`. If the graph does more than look up rows, only return what it does."""
    inputs = list(_with_inner_inputs(table))
    uses = []
    for one in inputs:
        if not _transformed(one.graph).isdisjoint(one.users):
            return "a transform of torch.func"
        for node in one.users:
            if _inner_input(node, one) is not None:
                continue
            if (use := _as_use(node, one)) is None:
                return node.target if isinstance(node.target, str) else name_of(node.target)
            uses.append((one, use))
    for number, (one, (node, build)) in enumerate(uses, start=int(len(uses) > 1)):
        with node.graph.inserting_before(node):
            result = cast(Proxy, build(Proxy(one, GraphAppendingTracer(node.graph)), number)).node
        result.meta.update(node.meta)
        node.replace_all_uses_with(result)
        node.graph.erase_node(node)
    fake = table.meta[_EXAMPLE].fake_mode.from_tensor(link)
    for one in inputs:
        one.meta[_EXAMPLE] = fake
        one.type = Tensor
        cast(GraphModule, one.graph.owning_module).recompile()
    return None


def _transformed(graph: Graph) -> set[Node]:
    """Return the nodes that run under a transform, such as `vmap`. Our operators support none."""
    depths = itertools.accumulate(_compat.transforms_entered_by(node.target) for node in graph.nodes)
    return {node for node, depth in zip(graph.nodes, depths, strict=True) if depth}


def _with_inner_inputs(table: Node) -> Iterator[Node]:
    """Yield a graph's input, and the inputs that stand for it in the regions of activation checkpointing."""
    yield table
    for node in table.users:
        if (inner := _inner_input(node, table)) is not None:
            yield from _with_inner_inputs(inner)


def _inner_input(node: Node, table: Node) -> Node | None:
    if not _compat.is_checkpointing(node.target) or node.args.count(table) != 1:
        return None
    region: GraphModule = getattr(node.graph.owning_module, str(cast(Node, node.args[0]).target))
    return cast(Node, region.graph.find_nodes(op="placeholder")[node.args.index(table) - 1])


def _as_use(node: Node, table: Node) -> _Use | None:
    """Return how to replace a node that uses a table, or None if it needs the whole table."""
    weight, target = table.meta[_EXAMPLE], node.target
    operands: list[Node] = []
    map_arg((node.args, node.kwargs), operands.append)
    if operands.count(table) != 1:
        return None
    if node.op == "call_method" and target in (_LIKE_SELF if node.args[0] is table else _LIKE_OTHER):
        return _Use(node, functools.partial(_with_empty_table, node, table, weight))
    if target in (functional.embedding, functional.embedding_bag):
        bound = inspect.signature(target).bind(*node.args, **node.kwargs)
        bound.apply_defaults()
        given = bound.arguments
        is_supported = given["weight"] is table and given["max_norm"] is None and not given["scale_grad_by_freq"]
    elif target is operator.getitem:
        given = {"input": without_columns(node.args[1]), "is_index": True}
        is_supported = True
    elif target in ("index_select", _compat.index_select):
        given = dict(zip(("weight", "dim", "index"), node.args, strict=False)) | dict(node.kwargs)
        is_supported = given.keys() == {"weight", "dim", "index"} and given["dim"] in (0, -2)
        given["input"] = given.get("index")
    else:
        return None
    if not (is_supported and _are_ids(given["input"], weight) and node.meta[_EXAMPLE].is_contiguous()):
        return None
    if isinstance(given.get("padding_idx"), Node) or (given.get("mode") == "max" and given["sparse"]):
        return None
    return _Use(node, functools.partial(_look_up, weight, given))


def _are_ids(node: object, weight: Tensor) -> bool:
    ids = node.meta.get(_EXAMPLE) if isinstance(node, Node) else None
    if not isinstance(ids, Tensor) or type(ids) is not type(weight) or ids.dtype not in (torch.int64, torch.int32):
        return False
    # A single id gives a view of the table. Bags without any ids are a special case of PyTorch's.
    is_empty = any(type(size) is int and not size for size in ids.shape)
    return ids.device == weight.device and ids.ndim > 0 and not is_empty


def _look_up(weight: Tensor, given: dict[str, Any], link: Proxy, number: int) -> Tensor:
    """Add the nodes of a lookup. Each operation on a proxy adds one. `given` has the lookup's arguments."""
    given = map_arg(given, link.tracer.proxy)  # type: ignore[arg-type]
    num_rows, width = weight.shape
    ids, padding_idx = given["input"], given.get("padding_idx")
    if padding_idx is not None:
        padding_idx %= num_rows
    if given.get("is_index"):
        ids = torch.where(ids < 0, ids + num_rows, ids)
    options = padding_idx, bool(given.get("sparse")), number
    rows: Tensor = torch.ops.gradquorum.look_up.default(link, ids, width, weight.dtype, *options)
    if "mode" not in given:
        return rows
    bags = Bags(given["offsets"], given["per_sample_weights"], given["mode"], given["include_last_offset"])
    return pool_by_position(rows, ids, bags, padding_idx)


def _with_empty_table(node: Node, table: Node, weight: Tensor, link: Proxy, number: int) -> Proxy:
    empty = link.new_empty(0, dtype=weight.dtype, device=weight.device).node
    args, kwargs = map_arg((node.args, node.kwargs), lambda one: empty if one is table else one)
    return link.tracer.proxy(node.graph.call_method(str(node.target), args, kwargs))
