"""Small programs in plain PyTorch. Each gets a new `Training`, and returns the values to compare."""

import contextlib
import copy
import functools
import io
import pickle
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import torch
from torch import distributed, nn
from torch.nn.utils import parametrize, prune
from torch.optim import swa_utils
from torch.utils import swap_tensors

from tests.torch import torchscript

ROWS, DIM = 512, 8
IDS = torch.arange(40)
PROGRAMS = {}
DECLINED = set()
"""The programs that are not required to get a sparse update."""


def program(function=None, *, name=None, is_declined=False):
    if function is None:
        return functools.partial(program, name=name, is_declined=is_declined)
    PROGRAMS[name or function.__name__] = function
    if is_declined:
        DECLINED.add(name or function.__name__)
    return function


class Training:
    def __init__(self):
        torch.manual_seed(0)
        self.table = nn.Embedding(ROWS, DIM)
        self.model = nn.Sequential(self.table, nn.Linear(DIM, 1))
        self.optimizer = adam(self.model.parameters())

    def loss(self, step=0):
        return self.model(IDS[3 * step : 3 * step + 5]).float().sin().sum()

    def train(self, before_step=lambda: None):
        for step in range(4):
            self.optimizer.zero_grad()
            loss = self.loss(step)
            loss.backward()
            before_step()
            self.optimizer.step()
        return loss.item()


def adam(parameters, **options):
    return torch.optim.Adam(parameters, 0.05, eps=1e-3, **options)


def reloaded(thing, save=torch.save, load=lambda file: torch.load(file, weights_only=False)):
    file = io.BytesIO()
    save(thing, file)
    assert b"gradquorum.torch" not in file.getvalue()
    return load(io.BytesIO(file.getvalue()))


@functools.cache
def start_group():
    distributed.init_process_group("gloo", store=distributed.HashStore(), rank=0, world_size=1)


# A conversion takes a model, and returns a callable that computes the same outputs.


def exported(model, strict):
    return reloaded(torch.export.export(model, (IDS,), strict=strict), torch.export.save, torch.export.load).module()


def as_onnx(model, dynamo):
    import onnxruntime

    torch.onnx.export(model, (IDS,), "model.onnx", input_names=["ids"], dynamo=dynamo, verbose=False)
    session = onnxruntime.InferenceSession("model.onnx", providers=["CPUExecutionProvider"])
    return lambda ids: torch.from_numpy(session.run(None, {"ids": ids.numpy()})[0])


def quantized(model):
    from torch.ao import quantization

    return quantization.quantize_dynamic(model, {nn.Embedding: quantization.float_qparams_weight_only_qconfig})


def recorded(model, mode):
    from torch.fx.experimental.proxy_tensor import make_fx

    parameters = dict(model.named_parameters())
    graph = make_fx(lambda *both: torch.func.functional_call(model, *both), tracing_mode=mode)(parameters, IDS)
    return functools.partial(graph, parameters)


def packaged(model):
    from torch import package

    with package.PackageExporter("model.zip") as exporter:
        exporter.extern("torch.**")
        exporter.save_pickle("model", "model", model)
    return package.PackageImporter("model.zip").load_pickle("model", "model")


def stacked(model):
    parameters, _ = torch.func.stack_module_state([model, copy.deepcopy(model)])
    return lambda ids: torch.vmap(lambda one: torch.func.functional_call(model, one, ids))(parameters)


CONVERSIONS = {
    "export": functools.partial(exported, strict=False),
    "strict_export": functools.partial(exported, strict=True),
    "onnx": functools.partial(as_onnx, dynamo=True),
    "traced_onnx": functools.partial(as_onnx, dynamo=False),
    "saved_script": lambda model: reloaded(torchscript.script(model), torchscript.save, torchscript.load),
    "frozen_trace": lambda model: torchscript.freeze(torchscript.trace(model.eval(), IDS)),
    "make_fx": functools.partial(recorded, mode="real"),
    "fake_make_fx": functools.partial(recorded, mode="fake"),
    "deepcopy": copy.deepcopy,
    "save": reloaded,
    "package": packaged,
    "quantize": quantized,
    "ensemble": stacked,
}


def convert_between_trainings(convert, run):
    run.train()
    converted = convert(run.model)
    return converted(IDS), run.train(), converted(IDS)


for name, convert in CONVERSIONS.items():
    program(functools.partial(convert_between_trainings, convert), name=name)


# A wrapper takes a model, and returns the model to train instead.


def in_ddp(model, **options):
    start_group()
    return nn.parallel.DistributedDataParallel(model, **options)


def fully_sharded(model):
    from torch.distributed import fsdp

    start_group()
    model.zero_grad()
    return fsdp.fully_shard(model, mesh=distributed.init_device_mesh("cpu", (1,)))


def on_table(change, *arguments):
    return lambda model: nn.Sequential(change(model[0], "weight", *arguments), model[1])


def through_meta(model):
    state = copy.deepcopy(model.state_dict())
    model.to("meta").to_empty(device="cpu").load_state_dict(state)
    return model


def converted_with(set_option, model):
    set_option(True)
    try:
        model.double().load_state_dict(copy.deepcopy(model.state_dict()))
    finally:
        set_option(False)
    return model


def assigned(model):
    model.load_state_dict(model.state_dict(), assign=True)
    return model


def rebuilt(model):
    """Recreate the weight with its own class, as libraries do when they move parameters between devices."""
    old = model[0].weight
    model[0].weight = type(old)(old.to("cpu"), requires_grad=True)
    return model


def resized(model):
    model[0].weight.data = torch.cat([model[0].weight.data, torch.ones(7, DIM)])
    return model


def swapped(model):
    swap_tensors(model[0].weight, nn.Parameter(model[0].weight.data * 2))
    return model


WRAPPERS = {
    "compile": lambda model: torch.compile(model, fullgraph=True, backend="aot_eager"),
    "script": torchscript.script,
    "trace": lambda model: torchscript.trace(model, IDS),
    "fx": torch.fx.symbolic_trace,
    "exported_module": lambda model: torch.export.export(model, (IDS[:5],)).module(),
    "ddp": in_ddp,
    "ddp_with_views": functools.partial(in_ddp, gradient_as_bucket_view=True),
    "fully_shard": fully_sharded,
    "prune": on_table(prune.random_unstructured, 0.3),
    "parametrize": on_table(parametrize.register_parametrization, nn.Tanh()),
    "weight_norm": on_table(nn.utils.parametrizations.weight_norm),
    "spectral_norm": on_table(nn.utils.spectral_norm),
    "bfloat16": nn.Module.bfloat16,
    "half_and_back": lambda model: model.half().float(),
    "double": nn.Module.double,
    "meta": through_meta,
    "swap_on_conversion": functools.partial(converted_with, torch.__future__.set_swap_module_params_on_conversion),
    "overwrite": functools.partial(converted_with, torch.__future__.set_overwrite_module_params_on_conversion),
    "assign": assigned,
    "rebuild": rebuilt,
    "resize": resized,
    "swap_tensors": swapped,
}


def wrap_and_train(wrap, run):
    run.model = wrap(run.model)
    run.optimizer = adam(run.model.parameters())
    return run.train()


for name, wrap in WRAPPERS.items():
    program(functools.partial(wrap_and_train, wrap), name=f"{name}_first", is_declined=name != "compile")
    program(lambda run, wrap=wrap: (run.train(), wrap_and_train(wrap, run)), name=f"{name}_later")


# Each mode is active during the first steps, and again during later steps.


class PassOn(torch.overrides.TorchFunctionMode):
    def __torch_function__(self, function, types, args=(), kwargs=None):
        return function(*args, **kwargs or {})


def counting_flops():
    from torch.utils.flop_counter import FlopCounterMode

    return FlopCounterMode(display=False)


@contextlib.contextmanager
def setting(set_option, inside, outside):
    set_option(inside)
    try:
        yield
    finally:
        set_option(outside)


MODES = {
    "function_mode": PassOn,
    "dispatch_mode": counting_flops,
    "default_cpu": lambda: torch.device("cpu"),
    "default_meta": lambda: torch.device("meta"),
    "default_dtype": lambda: setting(torch.set_default_dtype, torch.float64, torch.float32),
    "deterministic": lambda: setting(torch.use_deterministic_algorithms, True, False),
    "autocast": lambda: torch.autocast("cpu"),
    "anomaly_detection": torch.autograd.detect_anomaly,
    "saved_tensor_hooks": torch.autograd.graph.save_on_cpu,
    "profiler": lambda: torch.autograd.profiler.profile(record_shapes=True),
}
if torch.__version__ < "2.12":  # PyTorch's own Adam fails there, so there is nothing to compare with.
    del MODES["default_meta"]


def train_under(mode, run):
    for block in mode, contextlib.nullcontext, mode:
        with block():
            run.train(lambda: nn.utils.clip_grad_norm_(run.model.parameters(), 1))


for name, mode in MODES.items():
    program(functools.partial(train_under, mode), name=name)


@program
def checkpoints_under_a_profiler(run):
    run.train()
    with torch.profiler.profile(record_shapes=True):
        for _ in range(2):
            run.optimizer.state[run.table.weight]["exp_avg"].mul_(0.5)
            assert {type(one) for one in run.optimizer.state_dict()["state"][0].values()} == {torch.Tensor}
            run.optimizer.state[run.table.weight]["exp_avg"].mul_(0.5)
            run.train()
        run.model.half().float()
        run.train()


@program
def step_in_inference_mode(run):
    run.optimizer.step = torch.inference_mode()(run.optimizer.step)
    return run.train(), copy.deepcopy(run.optimizer.state_dict()["state"]), run.train()


@program
def validation_in_inference_mode(run):
    run.train()
    with torch.inference_mode():
        seen = run.table(IDS) @ run.table.weight.T, reloaded(run.optimizer.state_dict()), run.model.cpu()(IDS)
    run.train()
    run.optimizer.state[run.table.weight]["exp_avg"].zero_()
    return seen


# Optimizers.


@program(is_declined=True)
def compiled_step_first(run):
    sizes = []

    def backend(module, inputs):
        sizes.append(len(module.graph.nodes))
        return module

    run.optimizer.step = torch.compile(run.optimizer.step, backend=backend)
    return run.train(), sizes


@program
def compiled_step_later(run):
    run.train()
    return compiled_step_first(run)


@program
def compiled_loop(run):
    run.train()

    @torch.compile(backend="eager")
    def step():
        run.optimizer.zero_grad()
        run.model.to("cpu")(IDS).sum().backward()
        run.optimizer.step()

    step()
    step()


@program
def full_graph_that_moves_a_module(run):
    run.train()
    return torch.compile(lambda: nn.Tanh().to("cpu")(run.model(IDS)), backend="eager", fullgraph=True)()


@program
def zero_redundancy(run):
    from torch.distributed.optim import ZeroRedundancyOptimizer

    start_group()
    for as_views in False, True:
        run.optimizer = ZeroRedundancyOptimizer(run.model.parameters(), torch.optim.Adagrad, None, as_views)
        run.train()
        run.optimizer.consolidate_state_dict()
    return run.optimizer.state_dict()["state"]


@program
def collectives_by_hand(run):
    start_group()
    run.train(lambda: distributed.all_reduce(run.table.weight.grad.data))
    run.train(lambda: distributed.all_reduce(run.table.weight.grad, async_op=True).wait())
    run.train()
    gathered = [torch.empty(ROWS, DIM)]
    distributed.all_gather(gathered, run.table.weight.data)
    run.train()
    distributed.broadcast(run.table.weight.data, 0)
    return gathered


@program
def distributed_checkpoint(run):
    from torch.distributed import checkpoint
    from torch.distributed.checkpoint import state_dict

    start_group()
    for use in checkpoint.save, checkpoint.load:
        run.train()
        use(dict(enumerate(state_dict.get_state_dict(run.model, run.optimizer))), checkpoint_id=Path("checkpoint"))
    run.train()


def step_in_backward(run, register):
    def step(optimizer, *_):
        optimizer.step()
        optimizer.zero_grad()

    kept = [register(one, functools.partial(step, adam([one]))) for one in run.model.parameters()]
    for number in range(4):
        run.loss(number).backward()
    return len(kept)


def hook_accumulator(parameter, hook):
    """Hook the parameter's AccumulateGrad node, as Horovod does to learn that a gradient is ready."""
    accumulator = parameter.expand_as(parameter).grad_fn.next_functions[0][0]
    accumulator.register_hook(hook)
    return accumulator


@program
def optimizer_in_backward(run):
    step_in_backward(run, torch.Tensor.register_post_accumulate_grad_hook)


@program
def optimizer_in_backward_later(run):
    run.train()
    optimizer_in_backward(run)


@program(is_declined=True)
def optimizer_in_accumulator(run):
    step_in_backward(run, hook_accumulator)


@program(is_declined=True)
def hook_on_accumulator(run):
    calls = []
    run.accumulator = hook_accumulator(run.table.weight, lambda *_: calls.append(1))
    return run.train(), calls


@program
def hook_on_accumulator_across_scripting(run):
    run.train()
    _, calls = hook_on_accumulator(run)
    torchscript.script(nn.Tanh())
    return run.train(), calls


@program(is_declined=True)
def hook_on_several_gradients(run):
    calls = []
    torch.autograd.graph.register_multi_grad_hook([*run.model.parameters()], lambda all: calls.append(all[0].sum()))
    return run.train(), calls


@program
def hooks_that_are_removed(run):
    with run.table.weight.register_hook(lambda grad: -grad):
        run.train()
    run.train()


@program
def other_optimizers_afterwards(run):
    run.train()
    for kind in torch.optim.Adafactor, torch.optim.NAdam, functools.partial(torch.optim.SGD, momentum=0.9, fused=True):
        run.optimizer = kind(run.model.parameters())
        run.train()
    torch.optim.LBFGS(run.model.parameters(), 0.01, max_iter=2).step(lambda: run.loss().backward() or run.loss().item())


@program
def gradient_scaler(run):
    scaler = torch.GradScaler("cpu")
    for optimizer in run.optimizer, adam(run.model.parameters(), fused=True):
        for step, factor in enumerate([1, 1, 1, torch.inf, 1]):
            optimizer.zero_grad()
            scaler.scale(run.loss(step) * factor).backward()
            scaler.step(optimizer)
            scaler.update()
    return scaler.get_scale()


@program
def averages(run):
    run.train()
    swa = swa_utils.AveragedModel(run.model)
    ema = swa_utils.AveragedModel(run.model, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.5))
    for average in swa, ema, swa, ema:
        run.train()
        average.update_parameters(run.model)
    return swa(IDS), ema(IDS)


@program
def pickled_training(run):
    run.train()
    run.model, run.optimizer = reloaded((run.model, run.optimizer), pickle.dump, pickle.load)
    run.train()


@program
def table_grows_with_its_state(run):
    run.train()
    resized(run.model)
    state = run.optimizer.state[run.table.weight]
    for name in "exp_avg", "exp_avg_sq":
        state[name] = torch.cat([state[name], torch.zeros(7, DIM)])
    run.train()


@program
def lazy_modules(run):
    run.model[1] = nn.LazyLinear(1)
    run.optimizer = adam([*run.model.parameters(), *nn.LazyLinear(1).parameters()])
    run.optimizer.step()
    run.train()


@program
def more_state(run):
    run.train()
    run.optimizer.state["epoch"] = 3
    run.optimizer.state[run.table.weight]["slow"] = run.table.weight.data.clone()
    return run.train(), run.optimizer.state_dict()


@program(is_declined=True)
def attributes_of_the_table(run):
    run.table.weight.policy = 7
    return run.train(), run.table.weight.policy


# Graphs.


@program
def transforms(run):
    run.train()
    parameters = dict(run.model.named_parameters())

    def loss(parameters, ids=IDS):
        return torch.func.functional_call(run.model, parameters, ids).sum()

    per_sample = torch.vmap(torch.func.grad(loss), (None, 0))(parameters, IDS[:3])
    run.train()
    slope = torch.func.jvp(loss, (parameters,), (parameters,))
    run.train()
    return per_sample, slope, torch.func.grad(lambda x: (run.model(IDS) * x).sum())(torch.ones(()))


def use_kept_graph(use, run):
    """Use an autograd graph that was built before the first step."""
    kept = run.table(IDS).square().sum()
    run.train()
    return use(kept, run.table.weight), run.table.weight.grad.clone(), run.train()


USES_OF_GRAPH = {
    "backward": lambda loss, weight: loss.backward(),
    "backward_with_inputs": lambda loss, weight: loss.backward(inputs=[weight]),
    "grad": torch.autograd.grad,
    "grad_with_new_part": lambda loss, weight: torch.autograd.grad(loss + weight[IDS].sum(), weight),
}
for name, use in USES_OF_GRAPH.items():
    program(functools.partial(use_kept_graph, use), name=f"kept_graph_{name}")


@program
def graph_kept_across_scripting(run):
    run.train()
    loss = run.loss() + run.table.weight.square().sum()
    torchscript.script(nn.Tanh())
    return torch.autograd.grad(loss, [*run.model.parameters()]), run.train()


@program
def trace_kept_across_scripting(run):
    run.train()
    run.model = torchscript.trace(run.model, IDS)
    torchscript.script(nn.Tanh())
    run.train()
    run.optimizer = adam(run.model.parameters())
    run.train()


@program
def list_of_losses(run):
    losses = []
    for step in range(4):
        run.optimizer.zero_grad()
        losses.append(run.loss(step))
        losses[-1].backward()
        run.optimizer.step()
    return losses


@program
def second_order(run):
    for step in range(4):
        run.optimizer.zero_grad()
        run.loss(step).backward(create_graph=step != 2)
        run.optimizer.step()
    run.train()


# Threads and processes.


@program
def hogwild_processes(run):
    run.train()
    run.model.share_memory()
    for _ in range(2):
        child = torch.multiprocessing.get_context("fork").Process(target=run.train)
        child.start()
        child.join()
        assert child.exitcode == 0
    run.train()


@program
def model_sent_to_another_process(run):
    from multiprocessing.reduction import ForkingPickler

    run.train()
    received = pickle.loads(ForkingPickler.dumps(run.model))
    return run.train(), received(IDS)


@setting(sys.setswitchinterval, 1e-6, sys.getswitchinterval())
def hogwild_threads(kind, run):
    """The threads race, so check only that none fails, the shared row decreases, and unused rows stay zero."""
    start = threading.Barrier(3)

    def work(table):
        optimizer = kind(table.parameters(), 0.01)
        for step in range(len(IDS)):
            optimizer.zero_grad(set_to_none=False)
            table(IDS[step:]).sum().backward()
            optimizer.step()
            if not step:
                start.wait(60)

    for _ in range(5):
        table = nn.Embedding.from_pretrained(torch.zeros(ROWS, DIM), freeze=False)
        with ThreadPoolExecutor(start.parties) as threads:
            list(threads.map(work, [table] * start.parties))
        assert table.weight[IDS[-1]].max() < 0 and not table.weight[len(IDS) :].any()


for kind in torch.optim.SGD, torch.optim.Adam:
    program(functools.partial(hogwild_threads, kind), name=f"hogwild_threads_{kind.__name__}", is_declined=True)


@program
@setting(sys.setswitchinterval, 1e-6, sys.getswitchinterval())
def thread_that_serves_meanwhile(run):
    done = threading.Event()

    @torch.no_grad()
    def serve():
        while not done.wait(1e-4):
            run.model(IDS)

    with ThreadPoolExecutor(1) as thread:
        serving = thread.submit(serve)
        try:
            for _ in range(5):
                run.train()
        finally:
            done.set()
        serving.result()
    run.train()


@program
@setting(sys.setswitchinterval, 1e-6, sys.getswitchinterval())
def thread_that_saves_meanwhile(run):
    """The last state_dicts share the live tensors, so they must end with the final values."""
    done = threading.Event()

    def save():
        while True:
            states = run.model.state_dict(), run.optimizer.state_dict()
            reloaded(states)
            if done.is_set():
                return states[0], states[1]["state"]
            del states
            done.wait(2e-3)

    run.train()
    with ThreadPoolExecutor(1) as thread:
        saving = thread.submit(save)
        try:
            for _ in range(25):
                run.train()
        finally:
            done.set()
        return saving.result()


@program
def dropout_of_transposed_lookups(run):
    for step in range(4):
        run.optimizer.zero_grad()
        nn.functional.dropout(run.table.weight[IDS.view(5, 8).t() + step]).square().sum().backward()
        run.optimizer.step()


@program
def threads_with_a_model_each(run):
    with ThreadPoolExecutor(3) as threads:
        return list(threads.map(lambda one: [one.train() for _ in range(3)], [run, Training(), Training()]))
