"""The private PyTorch APIs that this package uses, and the features that need them.

A new release of PyTorch may drop any of them. The package then still imports, and only the features that need the
missing name raise `ImportError`. All of `torch.jit` counts as private, because PyTorch is removing it.

Some names are documented despite their underscore, so this module omits them. They are `_indices`, `_values` and `_nnz`
of sparse tensors, and the methods that subclasses of `Module` and `Optimizer` override.
"""

from __future__ import annotations

import inspect
import operator
import sys
from collections import OrderedDict
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from types import FunctionType
from typing import IO, Any, NamedTuple, NoReturn, Protocol, TypeVar, cast

import torch
from torch import Tensor, nn

T = TypeVar("T", bound=Tensor)
Hook = Callable[..., object]


def _missing(name: str, needed_by: str) -> ImportError:
    return ImportError(
        f"{needed_by}: PyTorch {torch.__version__} lacks the required {name}; upgrade gradquorum from a clone, or "
        "install an earlier PyTorch"
    )


def _first(*paths: str) -> Any:
    """Return the first of these attributes of `torch` that exists, or None."""
    for path in paths:
        with suppress(AttributeError):
            return operator.attrgetter(path)(torch)
    return None


def _function(path: str, needed_by: str) -> Any:
    """Return a function or class of `torch`. If it is missing, return a function that raises `ImportError`."""

    def raise_missing(*args: object, **kwargs: object) -> NoReturn:
        raise _missing(f"torch.{path}", needed_by)

    return _first(path) or raise_missing


def _attribute(name: str, needed_by: str) -> Callable[[object], Any]:
    """Return a function that reads a private attribute of an object."""

    def read(owner: object) -> Any:
        try:
            return getattr(owner, name)
        except AttributeError:
            raise _missing(f"{type(owner).__name__}.{name}", needed_by) from None

    return read


# Tensor subclasses


class _MakeSubclass(Protocol):
    def __call__(self, kind: type[T], like: object, /, *args: object, **options: object) -> T: ...


_SUBCLASSES = "keyed tables, sparsify, replicas and pools"

unguarded: Callable[[], AbstractContextManager[None]] = _function("_C.DisableTorchFunctionSubclass", _SUBCLASSES)
"""Returns a context manager that disables the `__torch_function__` of subclasses."""
unguarded_if_possible: Callable[[], AbstractContextManager[None]]
unguarded_if_possible = _first("_C.DisableTorchFunctionSubclass") or nullcontext
"""Like `unguarded`, for code that only gains speed from it."""
no_torch_function = _function("_C._disabled_torch_function_impl", _SUBCLASSES)
"""A subclass assigns this to `__torch_function__` so that only its `__torch_dispatch__` intercepts operations."""
make_subclass: _MakeSubclass = _function("Tensor._make_subclass", _SUBCLASSES)
"""Takes a class, a tensor and `requires_grad`, and returns a leaf of that class that shares the tensor's memory."""
make_wrapper_subclass: _MakeSubclass = _function("Tensor._make_wrapper_subclass", _SUBCLASSES)
"""Takes a class and a shape, and returns a tensor of that class without memory."""
swap_contents: Callable[[Tensor, Tensor], None] = _function("_C._swap_tensor_impl", "sparsify, and Ray pools")
"""Swaps the contents of two tensors. Unlike `torch.utils.swap_tensors`, it allows them to have views and graphs."""
num_holders: Callable[[Tensor], int] = _function("Tensor._use_count", "sparsify")
"""Returns the C++ reference count of a tensor. All Python references together count as one."""
index_select = _first("_C._VariableFunctions.index_select", "index_select")
"""The function that `__torch_function__` receives, even if PyTorch Geometric has replaced `torch.index_select`."""
is_alias_of: Callable[[Tensor, Tensor], bool] = _function("_C._is_alias_of", "replicas and sparsify")
"""Returns whether two tensors share a storage."""
undispatched: Callable[[], AbstractContextManager[None]] = _function("_C._DisableTorchDispatch", "sparsify")
"""Returns a context manager that disables `__torch_dispatch__`."""
has_storage: Callable[[Tensor], bool] = _function("_C._has_storage", "sparsify")
"""Returns whether a tensor has a storage. Tensors inside `vmap` have none."""
STATE_DICT_CODE = _function("nn.Module._save_to_state_dict", "sparsify").__code__
"""The code object that calls `detach` for `state_dict`. Our tensor subclasses use it to recognize that caller."""
_use_count = _function("_C._storage_Use_Count", "sparsify, checkpoints and pools")
_handle_of = _attribute("_cdata", "sparsify, checkpoints and pools")


def num_users(tensor: Tensor) -> int:
    """Return how many tensors and arrays share a tensor's storage, including the tensor itself."""
    storage = tensor.untyped_storage()
    count: int = _use_count(_handle_of(storage))
    return count - 1  # Do not count the local variable `storage`.


_lazy_clone = _function("_lazy_clone", "sparsify")


def is_allocated_by_pytorch(tensor: Tensor) -> bool:
    """Return whether PyTorch owns a plain tensor's memory, as opposed to NumPy, a mapped file or shared memory."""
    if not tensor.is_cuda:  # CUDA's memory always counts as shared, and stays resizable when it is sent to a process.
        if tensor.is_shared():  # After `share_memory_`, a storage still reports that it is resizable.
            return False
        if tensor.untyped_storage().resizable():
            return True
    try:
        _lazy_clone(tensor)  # This copies nothing, and raises if the memory has another owner.
    except RuntimeError:
        return False
    tensor.data_ptr()  # This ends the copy-on-write mode that `_lazy_clone` began, again without a copy.
    return True


def is_shared(tensor: Tensor) -> bool:
    """Like `Tensor.is_shared` for a plain tensor, but on a GPU too it is false if no other process has the memory."""
    return not is_allocated_by_pytorch(tensor) if tensor.is_cuda else tensor.is_shared()


_may_assign_data = _function("_has_compatible_shallow_copy_type", "sparsify")


def watch_data_assignments(hook: Callable[[Tensor, Tensor], None]) -> Hook:
    """Call ``hook(tensor, value)`` on each ``tensor.data = value`` that involves a `__torch_dispatch__` subclass.

    Return a function that removes the hook. PyTorch does not notify subclasses of this assignment, but it asks the
    dispatcher whether the two tensors are compatible. We intercept that question.
    """

    def may_assign(tensor: Tensor, value: Tensor) -> bool:
        if tensor is not value:
            hook(tensor, value)
        with unguarded(), undispatched():
            return bool(_may_assign_data(tensor, value))

    library = torch.library.Library("aten", "IMPL")
    library.impl("_has_compatible_shallow_copy_type", torch.compiler.disable(may_assign), "PythonTLSSnapshot")
    end: Hook = _attribute("_destroy", "sparsify")(library)
    return end


_COLLECTIVES = "collectives on a keyed table's optimizer state"
as_process_group: Callable[[object], torch.distributed.ProcessGroup]
as_process_group = _function("distributed.ProcessGroup.unbox", _COLLECTIVES)
"""Converts the group that `__torch_dispatch__` gets with a collective."""
_as_work = _function("distributed.Work.unbox", _COLLECTIVES)


def wait_for(work: object) -> None:
    """Wait for a collective that was started in `__torch_dispatch__`."""
    _as_work(work).wait()


_EXPORTERS = {
    "_C.ScriptModule": ("save", "save_to_buffer", "_save_for_mobile", "_save_to_buffer_for_mobile"),
    "_C.ScriptFunction": ("save", "save_to_buffer"),
    "_C.Graph": ("_export_onnx",),
    "_C.ScriptModuleSerializer": ("serialize",),
    "_C": ("_pickle_save", "_save_jit_module", "_save_jit_module_to_bytes", "_save_parameters"),
}


def exporters() -> list[tuple[object, str]]:
    """Return the owner and name of each function that reads tensor memory in C++ and bypasses the dispatcher."""
    places = [(_first(owner), name) for owner, names in _EXPORTERS.items() for name in names]
    return [(owner, name) for owner, name in places if hasattr(owner, name)]


# Autograd

version_of: Callable[[Tensor], int] = _attribute("_version", "keyed tables, replicas and pools")
"""Returns a tensor's version counter, which counts its in-place changes."""
are_transforms_active: Callable[[], bool] = _function("_C._are_functorch_transforms_active", "fuse and sparsify")
"""Returns whether the caller runs under a `torch.func` transform."""
RUN_BACKWARD = "_engine_run_backward"
"""The function of `torch.autograd` behind `backward` and `grad`, which `enable` wraps."""
keeps_graph: Callable[[], bool] = _first("_C._autograd._get_current_graph_task_keep_graph") or (lambda: True)
"""Returns whether the running backward pass retains its graph. It is always True if PyTorch lacks the API."""
backward_id: Callable[[], int] = _function("_C._current_graph_task_id", "sparsify and DistributedDataParallel")
"""Returns the id of the backward pass that this thread is running, or -1."""
_hooks_before = _attribute("_backward_hooks", _SUBCLASSES)
_hooks_after = _attribute("_post_accumulate_grad_hooks", _SUBCLASSES)


def is_in_backward() -> bool:
    """Return whether this thread is running a backward pass."""
    return backward_id() != -1


def is_differentiating() -> bool:
    """Return whether this thread runs the derivative of an operator. This only improves an error message."""
    current_node = _first("_C._current_autograd_node")
    return current_node is not None and "Backward" in type(current_node()).__name__


def after_backward(callback: Callable[[], None]) -> None:
    """Queue a callback for the end of the running backward pass."""
    _function("autograd.Variable._execution_engine.queue_callback", "DistributedDataParallel")(callback)


def gradient_hooks(parameter: Tensor) -> tuple[dict[int, Hook], dict[int, Hook]]:
    """Return the hooks that run before a parameter's gradient is accumulated, and those that run after that."""
    return _hooks_before(parameter) or {}, _hooks_after(parameter) or {}


def renew_gradient_hooks(parameter: Tensor) -> None:
    """Register a parameter's hooks with autograd again. Autograd loses them in `swap_contents`."""
    for name in "_backward_hooks", "_post_accumulate_grad_hooks":
        setattr(parameter, name, _attribute(name, "sparsify")(parameter))


_num_dispatch_modes = _function("_C._len_torch_dispatch_stack", "sparsify")
_num_pre_dispatch_modes = _function("_ops._len_torch_dispatch_stack_pre_dispatch", "Adam")
_dispatch_mode = _function("_C._get_dispatch_mode", "Adam")
_SIMULATING_MODES = [
    key for name in ("FAKE", "PROXY") if (key := _first(f"_C._TorchDispatchModeKey.{name}")) is not None
]
_dual_level = _attribute("_current_level", "sparsify")


def is_called_for_state_dict() -> bool:
    """Return whether the function that asks was called by `Module.state_dict`."""
    caller = sys._getframe(1).f_back  # noqa: SLF001, TID251
    return caller is not None and caller.f_code is STATE_DICT_CODE


def is_transformed() -> bool:
    """Return whether a tracer or a transform is active. Neither can see calls to our C++ kernels."""
    is_recorded = _is_tracing() or _num_dispatch_modes() > 0
    return bool(is_recorded or are_transforms_active() or _dual_level(torch.autograd.forward_ad) >= 0)


_compile_context = _function("_guards.CompileContext.try_get", "sparsify")


def is_in_compiler() -> bool:
    """Return whether `torch.compile` is at work. On PyTorch 2.11, `is_compiling` says so only to the traced code."""
    return torch.compiler.is_compiling() or _compile_context() is not None


def is_simulated() -> bool:
    """Like `is_transformed`, but ignore the dispatch modes that only observe, such as `FlopCounterMode`."""
    return bool(are_transforms_active() or _num_pre_dispatch_modes() or any(map(_dispatch_mode, _SIMULATING_MODES)))


_scaler_states = _attribute("_per_optimizer_states", "MicroBatchAccumulator(scaler=)")


def has_unscaled(scaler: object) -> bool:
    """Return whether this is a `GradScaler` that has unscaled gradients since its last update."""
    if not isinstance(scaler, torch.GradScaler) or not scaler.is_enabled():
        return False
    return any(state["stage"].name == "UNSCALED" for state in _scaler_states(scaler).values())


# TorchScript. PyTorch 2.16 has no `script`, `trace` or `load` in `torch.jit`, but TensorBoard and ONNX still trace.

_is_tracing: Callable[[], bool] = _first("_C._is_tracing", "jit.is_tracing") or (lambda: False)
is_tracing: Callable[[], bool] = _first("jit.is_tracing") or _is_tracing
"""Returns whether TorchScript's tracer is recording. The public function is preferred, because Dynamo supports it."""


@contextmanager
def untraced() -> Iterator[None]:
    """Return a context manager that suspends `torch.jit.trace`."""
    get_state, set_state = (_function(f"_C._{verb}_tracing_state", "tracing a keyed table") for verb in ("get", "set"))
    state = get_state()
    set_state(None)
    try:
        yield
    finally:
        set_state(state)


def is_in_onnx_export() -> bool:
    """Return whether the trace that is being recorded is for ONNX."""
    is_exporting = _first("onnx.is_in_onnx_export")
    return is_exporting is not None and bool(is_exporting())


def _script_class(name: str) -> Any:
    """Return a TorchScript class for `isinstance`. If the class is missing, return (), which matches nothing."""
    return _first(f"jit.{name}", f"jit._script.{name}") or ()


SCRIPT_MODULE: type[nn.Module] = _script_class("ScriptModule")
"""The class of scripted and of traced modules."""
SCRIPTED_MODULE: type[Any] = _script_class("RecursiveScriptModule")
"""The class of scripted modules."""
SCRIPT_FUNCTION: type[Any] = _script_class("ScriptFunction")
"""The class of scripted and of traced functions."""


def script_loader() -> Callable[[IO[bytes]], object]:
    """Return the function that loads a saved TorchScript function or module."""
    load = _first("jit.load") or _function("jit._serialization.load", "TorchScript in a pool")
    return cast("Callable[[IO[bytes]], object]", load)


# torch.compile

COMPILED_CALL = "_compiled_call_impl"
"""The attribute that `Module.compile` sets and pickle omits. If PyTorch renames it, a pool's workers run uncompiled."""
_COMPILING = "torch.compile in a pool"
_COMPILER_MODULE = "torch._dynamo.eval_frame"
_original_of = _attribute("_torchdynamo_orig_callable", _COMPILING)
_is_dynamic = _attribute("_dynamic", _COMPILING)
_callback_of = _attribute("callback", _COMPILING)


def compiled_parts(function: FunctionType) -> tuple[object, object] | None:
    """Return the decorator and the original function, given a result of `torch.compile` or `compiler.disable`."""
    if function.__globals__.get("__name__") != _COMPILER_MODULE or not hasattr(function, "__wrapped__"):
        return None
    original = _original_of(function)
    if getattr(original, "__globals__", {}).get("__name__") == "torch._dynamo.external_utils":
        original = original.__wrapped__  # PyTorch has wrapped one of its own functions in an extra frame.
    return inspect.getclosurevars(function).nonlocals.get("self", torch.compiler.disable), original


def compiler_options(thing: object) -> tuple[object, bool, bool | None] | None:
    """Return the arguments with which `make_compiler` rebuilds a `torch.compile` decorator, or None for other objects.

    Pickling the decorator itself would lose some of its options.
    """
    if type(thing).__name__ != "OptimizeContext" or type(thing).__module__ != _COMPILER_MODULE:
        return None
    return _innermost_backend(_callback_of(thing)), getattr(thing, "fullgraph", False), _is_dynamic(thing)


def _innermost_backend(backend: Any) -> object:
    while hasattr(backend, "_torchdynamo_orig_backend"):
        backend = backend._torchdynamo_orig_backend  # noqa: SLF001
    return backend


def make_compiler(backend: object, fullgraph: bool, dynamic: bool | None) -> object:
    """Return the decorator that `torch.compile` applies."""
    return _function("_dynamo.optimize", _COMPILING)(backend, nopython=fullgraph, dynamic=dynamic)


def script_compilers() -> list[tuple[object, str]]:
    """Return the owner and name of each function at which TorchScript starts compiling."""
    script = _first("jit._recursive")
    return [(script, "create_script_module")] if hasattr(script, "create_script_module") else []


DYNAMO = "torch._dynamo"
"""The package that traces for `torch.compile` and for a strict export. The names below need it to be imported."""


def graph_constructor() -> tuple[object, str]:
    """Return the owner and name of the function at which Dynamo starts on a graph."""
    return _function("_dynamo.output_graph.OutputGraph", "sparsify"), "__init__"


class DynamoPlaces(NamedTuple):
    """The owner and name of each function that we patch so that `torch.compile` supports sparsified tables."""

    wrap_value: tuple[object, str]
    """Dynamo decides here how to trace a value. It takes no tensor subclass that has a `__torch_dispatch__`."""
    subclass_of: tuple[object, str]
    """Returns the subclass whose `__torch_function__` Dynamo must trace, or None."""
    call_backend: tuple[object, str]
    check_limit: tuple[object, str]
    """Returns whether a function has been compiled too often."""
    trace_backward: tuple[object, str]
    """Compiled autograd starts here."""


class VariableBuilder(Protocol):
    """The owner of `DynamoPlaces.wrap_value`."""

    tx: Any

    def wrap_tensor(self, value: object) -> object:
        """Make a tensor an input of the graph."""


def dynamo_places() -> DynamoPlaces | None:
    """Return None if PyTorch lacks one of the functions. Each graph then needs plain tables, like an export."""
    builder = _first("_dynamo.variables.builder")
    places = DynamoPlaces(
        (getattr(builder, "VariableBuilder", None), "_wrap"),
        (builder, "infer_subclass_type"),
        (graph_constructor()[0], "call_user_compiler"),
        (_first("_dynamo.convert_frame"), "exceeds_recompile_limit"),
        (_first("_dynamo.compiled_autograd.AutogradCompilerInstance"), "__init__"),
    )
    return places if all(hasattr(*place) for place in places) else None


def runs_through_us(graph: Any) -> bool:
    """Return whether each run of Dynamo's `OutputGraph` calls the result of `DynamoPlaces.call_backend`."""
    is_stored = graph.export or graph.package is not None or torch.compiler.is_exporting()
    is_captured = getattr(graph.compiler_fn, "__name__", "") == "fullgraph_compiler"  # As by `aot_compile`.
    return not (is_stored or is_captured) and dynamo_places() is not None


def uses_cuda_graphs(graph: Any) -> bool:
    """Return whether the backend of Dynamo's `OutputGraph` records CUDA graphs."""
    backend = _innermost_backend(graph.compiler_fn)
    is_default = bool(_first("_inductor.config.triton.cudagraphs"))
    is_chosen: bool = getattr(backend, "config", {}).get("triton.cudagraphs", is_default)
    return is_chosen or getattr(backend, "compiler_name", "") == "cudagraphs"


def dynamo_config() -> Any:
    """Return the module with Dynamo's settings."""
    return _function("_dynamo.config", "sparsify")


def compiles_autograd() -> bool:
    """Return whether Dynamo will also trace the backward pass."""
    return bool(dynamo_config().compiled_autograd or _first("_dynamo.compiled_autograd.compiled_autograd_enabled"))


def is_higher_order(target: object) -> bool:
    """Return whether a node's target is an operator that takes a graph, like `torch.cond`."""
    return isinstance(target, _function("_ops.HigherOrderOperator", "sparsify"))


def is_checkpointing(target: object) -> bool:
    """Return whether a node's target is activation checkpointing. Its arguments are a graph and that graph's inputs."""
    return target is _first("ops.higher_order.tag_activation_checkpoint")


def transforms_entered_by(target: object) -> int:
    """Return 1 if a node's target begins a transform or forward-mode differentiation, -1 if it ends one, or else 0."""
    name = str(getattr(target, "__name__", ""))
    begins = name.endswith(("_increment_nesting", "enter_dual_level"))
    return begins - name.endswith(("_decrement_nesting", "exit_dual_level"))


def forget_compiled_code() -> None:
    """Make Dynamo compile each function again at its next call."""
    _function("_dynamo.reset_code_caches", "sparsify")()


def has_compiled() -> bool:
    """Return whether Dynamo may have compiled code."""
    return bool(_attribute("seen", "enable")(_function("_dynamo.convert_frame.input_codes", "enable")))


# Optimizers

GROUP_METHOD = "_init_group"
"""The method that collects the tensors of a parameter group. `enable` skips an optimizer class that overrides it."""
OPTIMIZER_LOAD_HOOKS = "_optimizer_load_state_dict_pre_hooks", "_optimizer_load_state_dict_post_hooks"
"""The attributes that hold an optimizer's pre-hooks and post-hooks for `load_state_dict`."""
OPTIMIZER_SAVE_HOOKS = "_optimizer_state_dict_post_hooks"
"""The attribute that holds an optimizer's post-hooks for `state_dict`."""
FOREACH_TYPES: list[type] = _first("utils._foreach_utils._foreach_supported_types") or []
"""The classes whose tensors PyTorch clips in one call. Without it, a table makes PyTorch clip each gradient alone."""


# DistributedDataParallel. If any of these names is missing, DDP all-reduces whole tables as usual.

_DDP = "DistributedDataParallel"
DDP_IGNORED = "_ddp_params_and_buffers_to_ignore"
"""The model attribute that lists the parameters that DDP must not synchronize."""
SYNC_FINAL_MODEL = "_sync_final_model"
"""The method that broadcasts the model at the end of `DistributedDataParallel.join`."""
SET_STATIC_GRAPH = "_set_static_graph"
"""The method that tells DDP's reducer that the graph is static."""
SET_HOOK_NAME = "_set_comm_hook_name"
"""The method of DDP's logger that is called before a communication hook is registered."""
DDP_NAMES = (
    f"nn.parallel.{_DDP}._build_params_for_reducer",
    f"nn.parallel.{_DDP}._build_debug_param_to_name_mapping",
    f"nn.parallel.{_DDP}._ddp_init_helper",
    f"nn.parallel.{_DDP}.{SYNC_FINAL_MODEL}",
    "distributed.Reducer.prepare_for_backward",
    "distributed.Reducer._autograd_hook",
    "distributed.Reducer._check_reducer_finalized",
    "distributed.Reducer._get_local_used_map",
    "distributed.Reducer._rebuild_buckets",
    "distributed.Reducer._push_all_rebuilt_params",
    "distributed.Reducer._remove_autograd_hooks",
    "distributed.Reducer._reset_state",
    f"distributed.Reducer.{SET_STATIC_GRAPH}",
    f"distributed.Logger.{SET_HOOK_NAME}",
    "distributed.distributed_c10d._get_process_group_store",
    "distributed.get_backend_config",
    "autograd.Variable._execution_engine.queue_callback",
    "_C._current_graph_task_id",
)
"""All names that `gradquorum.torch.ddp` calls or overrides in order to exchange only the touched rows."""
store_of: Callable[[object], Any] = _function("distributed.distributed_c10d._get_process_group_store", _DDP)
"""Returns the store of a process group."""
backends_of: Callable[[object], str] = _function("distributed.get_backend_config", _DDP)
"""Returns the backend of a process group for each type of device, as in ``"cpu:gloo,cuda:nccl"``."""
authoritative_rank: Callable[[object], int] = _attribute("_authoritative_rank", _DDP)
"""Returns the rank whose model was broadcast at the end of `DistributedDataParallel.join`."""


def why_no_ddp_exchange() -> str | None:
    """Return a message that names the first of `DDP_NAMES` that this PyTorch lacks, or None if all exist."""
    return next((f"PyTorch {torch.__version__} lacks torch.{path}" for path in DDP_NAMES if not _first(path)), None)


def unusual_ddp_option(ddp: nn.Module) -> str | None:
    """Return the name of a DDP option that casts gradients or reduces them outside the reducer, or None."""
    options = {
        "_use_python_reducer": "optimize_ddp='python_reducer'",
        "_delay_all_reduce_params": "delay_all_reduce_named_params",
        "mixed_precision": "mixed_precision",
    }
    return next((option for name, option in options.items() if getattr(ddp, name, None)), None)


def divides_by_initial_world_size(ddp: nn.Module) -> bool:
    """Return the `divide_by_initial_world_size` argument of the last call to ``ddp.join``."""
    return bool(getattr(ddp, "_divide_by_initial_world_size", True))


def gloo_group_like(group: object, store: object) -> Any:
    """Return a new Gloo backend with a group's ranks and timeout. Unlike `new_group`, this needs only those ranks."""
    backend = _attribute("_get_backend", "shard_tables")(group)(torch.device("cpu"))
    backend = getattr(backend, "wrapped_pg", backend)  # ``TORCH_DISTRIBUTED_DEBUG=DETAIL`` adds a wrapper.
    timeout = _attribute("_timeout", "shard_tables")(backend.options)
    return _function("distributed.ProcessGroupGloo", "shard_tables")(store, backend.rank(), backend.size(), timeout)


def mark_ready(reducer: object, index: int) -> None:
    """Run the hook by which DDP's reducer learns that the running backward pass has reached a parameter."""
    _attribute("_autograd_hook", _DDP)(reducer)(index)


def used_parameters(reducer: object) -> list[bool]:
    """Return for each parameter whether `find_unused_parameters` found it in use on any rank, in the last reduction."""
    return [bool(count) for count in _attribute("_get_local_used_map", _DDP)(reducer)().tolist()]


def is_reducing(reducer: object) -> bool:
    """Return whether DDP's reducer has some gradients of this iteration, and waits for others."""
    try:
        _attribute("_check_reducer_finalized", _DDP)(reducer)()
    except RuntimeError:
        return True
    return False


def is_in_distributed_autograd() -> bool:
    """Return whether this thread is inside a `torch.distributed.autograd.context`."""
    has_agent = _first("distributed.rpc._is_current_rpc_agent_set")
    if has_agent is None or not has_agent():
        return False
    try:
        _function("_C._distributed_autograd._current_context", _DDP)()
    except RuntimeError:
        return False
    return True


class Reduced(NamedTuple):
    """A parameter that DDP's reducer synchronizes."""

    name: str
    parameter: Tensor
    is_sparse: bool


def reduced_parameters(ddp: nn.Module) -> list[Reduced]:
    """Return the parameters that plain DDP would give to its reducer."""
    parameters, are_sparse = _attribute("_build_params_for_reducer", _DDP)(ddp)()
    names = _attribute("_build_debug_param_to_name_mapping", _DDP)(ddp)(parameters)
    return [Reduced(names[index], one, are_sparse[index]) for index, one in enumerate(parameters)]


def rebuild_reducer(ddp: nn.Module, reduced: Sequence[Reduced]) -> None:
    """Give a DDP wrapper a new reducer and logger for the given parameters. This runs no collective."""
    _attribute("_remove_autograd_hooks", _DDP)(ddp.reducer)()
    names, parameters, are_sparse = map(list, zip(*reduced, strict=True))
    _attribute("_ddp_init_helper", _DDP)(ddp)(parameters, are_sparse, dict(enumerate(names)), ddp.static_graph)


# Modules

own_parameters: Callable[[nn.Module], dict[str, Tensor | None]] = _attribute("_parameters", "fuse and pools")
"""Returns a module's parameter dict. Reading the dict does not evaluate parametrizations."""
own_buffers: Callable[[nn.Module], dict[str, Tensor | None]] = _attribute("_buffers", "pools")
"""Returns the dict in which a module keeps its buffers."""
non_persistent_buffers: Callable[[nn.Module], set[str]] = _attribute("_non_persistent_buffers_set", "replicas")
"""Returns the names of a module's own buffers that its `state_dict` omits."""
load_hooks: Callable[[nn.Module], dict[int, Hook]] = _attribute("_load_state_dict_pre_hooks", "keyed tables")
"""Returns a module's `load_state_dict` pre-hooks."""
hooks_after_load: Callable[[nn.Module], dict[int, Hook]] = _attribute("_load_state_dict_post_hooks", "load_checkpoint")
"""Returns a module's `load_state_dict` post-hooks."""
SAVE_METHOD = "_save_to_state_dict"
"""The method by which a module saves its own entries. Without it, a kept `state_dict` may end sparse updates."""
LOAD_METHOD = "_load_from_state_dict"
"""The method by which a module loads its own entries."""
CONVERT_METHOD = "_apply"
"""The method behind `Module.to`, `cuda`, `half` and similar conversions."""
ZERO_PADDING_METHOD = "_fill_padding_idx_with_zero"
"""The method that an embedding's `reset_parameters` calls last. Without it, that may raise for a sharded table."""
TRUNCATED_NORMAL = "_no_grad_trunc_normal_"
"""The function of `nn.init` behind `trunc_normal_`. Without it, that may raise for a sharded table."""
CHILDREN = "_modules"
"""The attribute that holds a module's children."""
METADATA = "_metadata"
"""The attribute of a `state_dict` that holds the versions of its modules."""
GRAPH_ATTRIBUTE = "_graph"
"""The attribute of a `torch.fx.GraphModule` that a pool omits when it sends the module to its workers."""

_CALL_HOOKS = [
    _attribute(f"_{kind}_hooks", "fuse, replicas and pools")
    for kind in ("forward_pre", "forward", "backward_pre", "backward")
]


def own_members(module: nn.Module) -> list[tuple[str, object]]:
    """Return a module's parameters and children by name. This runs no module code, as the module may be half built."""
    dicts = [vars(module).get(name) for name in ("_parameters", "_modules")]
    return [item for one in dicts if isinstance(one, dict) for item in one.copy().items()]


def call_hooks(module: nn.Module) -> list[OrderedDict[int, Hook]]:
    """Return a module's forward pre-hooks, forward hooks, backward pre-hooks and backward hooks."""
    return [read(module) for read in _CALL_HOOKS]


def set_forward_hooks(module: nn.Module, key: int, before: Hook, after: Hook) -> None:
    """Register `before` as a forward pre-hook and `after` as a forward hook, both with ``with_kwargs=True``.

    `key` is their key in the module's hook dicts. `after` runs ahead of the user's forward hooks.
    """
    for name in "_forward_pre_hooks_with_kwargs", "_forward_hooks_with_kwargs":
        _attribute(name, "fuse")(module)[key] = True
    hooks_before, hooks_after, _, _ = call_hooks(module)
    hooks_before[key] = before
    hooks_after[key] = after
    hooks_after.move_to_end(key, last=False)
