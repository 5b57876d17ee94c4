"""Seeded random DDP programs. `draw_program` turns a seed into plain data, and `train` runs that on one rank."""

import contextlib
import dataclasses
import gc
import itertools
import random

import torch
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import allreduce_hook
from torch.utils.checkpoint import checkpoint

from gradquorum.torch import fetch

ROWS, DIM = 400, 4
LAYERS = {
    "table": lambda: nn.Embedding(ROWS, DIM),
    "padded_table": lambda: nn.Embedding(ROWS, DIM, padding_idx=0),
    "bag": lambda: nn.EmbeddingBag(ROWS, DIM),
    "sparse_table": lambda: nn.Embedding(ROWS, DIM, sparse=True),
    "sparse_bag": lambda: nn.EmbeddingBag(ROWS, DIM, sparse=True),
    "head": lambda: nn.Linear(DIM, DIM),
    "other_head": lambda: nn.Linear(DIM, DIM, bias=False),
}
DENSE_TABLES = ["table", "padded_table", "bag"]
SPARSE_TABLES = ["sparse_table", "sparse_bag"]
HEADS = ["head", "other_head"]


@dataclasses.dataclass
class Batch:
    """What one rank computes in a micro-batch.

    Attributes:
        losses: for each loss, the layers that it applies, in order.
        checkpointed: a layer that runs under reentrant checkpointing.
        blocked: a layer whose output goes through a `Function` that returns None as the gradient.
        penalized: a table that the last loss also uses outside `forward`. With an odd `seed`, it uses all rows.
    """

    seed: int
    losses: list[list[str]]
    touches_most_rows: bool = False
    checkpointed: str | None = None
    blocked: str | None = None
    penalized: str | None = None


@dataclasses.dataclass
class MicroBatch:
    """A forward pass with a batch for each rank, and its backward passes.

    Attributes:
        context: "sync", "no_sync" or "no_grad".
        backward: a pass for the "sum" of the losses, for the sum "twice", for "each" loss, for the "first", or "none".
    """

    context: str
    backward: str
    batches: list[Batch]


@dataclasses.dataclass
class Step:
    """The micro-batches of one optimizer step.

    Attributes:
        zero_grad: "to_none", "in_place" or "never".
        clamps: whether the step clamps the `.grad` tensors, which the program keeps until it sets them to None.
        shared: a table whose lookup all micro-batches share, so that they retain their graphs.
        afterward: a method of `Trainer`, and the ranks that call it after the step.
    """

    zero_grad: str
    clamps: bool
    micro_batches: list[MicroBatch]
    shared: str | None = None
    afterward: tuple[str, range] | None = None


@dataclasses.dataclass
class Program:
    """A model and its training loop.

    Attributes:
        output: how `forward` returns the losses: summed in a "tensor", in a "tuple" or in a "dataclass".
        options: the arguments of DDP.
        join: the arguments of DDP's `join`, or None if the program does not call it.
        num_steps: how many of the steps each rank runs.
        tied: a table that is also the weight of a linear layer, so that its gradient is dense.
        autocast: what runs under autocast: each "forward" pass, each "micro_batch", each whole "step", or None.
        profiled: the steps that rank 0 profiles.
        hooked: the step before which all ranks register a communication hook, or None.
    """

    layers: list[str]
    dtype: torch.dtype
    optimizer: str
    output: str
    options: dict
    join: dict | None
    num_steps: list[int]
    steps: list[Step]
    tied: str | None = None
    autocast: str | None = None
    profiled: range = range(0)
    hooked: int | None = None

    @property
    def must_fall_back(self):
        return "skip_all_reduce_unused_params" in self.options or self.hooked is not None

    @property
    def num_ranks(self):
        return len(self.num_steps)

    def with_unaveraged_passes(self):
        """Return the micro-batches with a second backward pass that plain DDP does not wait for."""
        kinds = {"twice"}
        if self.options["find_unused_parameters"] and self.output == "tuple":
            kinds.add("each")  # DDP joins the tuple's graphs, so the first pass reaches all parameters.
        return [one for step in self.steps for one in step.micro_batches if one.backward in kinds]

    def __str__(self):
        lines = [f"{name}: {value}" for name, value in vars(self).items() if name != "steps"]
        for index, step in enumerate(self.steps):
            lines.append(f"step {index}: {describe(dataclasses.replace(step, micro_batches=[]))}")
            for micro_batch in step.micro_batches:
                lines.append(f"  {micro_batch.context}, backward={micro_batch.backward}")
                for rank, batch in enumerate(micro_batch.batches):
                    if index < self.num_steps[rank]:
                        lines.append(f"    rank {rank}: {describe(batch)}")
        return "\n".join(lines)


def describe(record):
    return ", ".join(f"{name}={value}" for name, value in vars(record).items() if value)


def draw_program(seed):
    return Author(seed).program()


def for_sharded_tables(program):
    """Remove what sharded tables do not support from a program, and return it."""
    program.join, program.num_steps = None, [len(program.steps)] * program.num_ranks
    program.tied = program.hooked = None
    for micro_batch in program.with_unaveraged_passes():
        micro_batch.backward = "sum"
    for step in program.steps:
        step.clamps &= not program.options["gradient_as_bucket_view"]  # Plain DDP would lose the clamping.
        if step.afterward and step.afterward[0] == "keep_state_dict":
            step.afterward = None
        for micro_batch in step.micro_batches:
            for batch in micro_batch.batches:
                batch.seed *= 2
    return program


class Author:
    """Draws one program. Most authors follow the rules of plain DDP, but a careless one sometimes breaks them."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.num_ranks = self.pick({2: 2, 3: 1})
        self.is_careless = self.chance(0.2)
        self.finds_unused = self.chance(0.6)
        self.skips_unused = self.finds_unused and self.chance(0.2)
        # Under `join`, a mistake pairs collectives of different sizes. Whether Gloo then aborts is a matter of timing.
        self.joins = not self.is_careless and self.chance(0.3)
        self.has_large_batches = self.chance(0.15)
        self.zero_grad = self.pick({"to_none": 3, "in_place": 3, "never": 1})
        self.clamps = self.chance(0.35)
        tables = DENSE_TABLES
        if not self.joins and self.chance(0.4):  # A joined rank cannot match a sparse all-reduce.
            tables = DENSE_TABLES + SPARSE_TABLES
        self.layers = self.random.sample(tables, self.random.randint(1, 3)) + HEADS[: self.random.randint(0, 2)]
        self.random.shuffle(self.layers)
        self.gains_nothing = seed % 5 == 0
        """Whether the model has one table, whose gradient is always dense. This makes all our policies switch."""
        if self.gains_nothing:
            self.layers = [self.random.choice(DENSE_TABLES), *HEADS[: self.pick({0: 2, 1: 1})]]
        self.usual_layers = self.layers
        if self.may(self.finds_unused) and self.chance(0.5):
            self.usual_layers = self.some_layers()

    def chance(self, probability):
        return self.random.random() < probability

    def pick(self, weights):
        return self.random.choices(list(weights), list(weights.values()))[0]

    def maybe_one_of(self, names, probability=0.15):
        return self.random.choice(names) if names and self.chance(probability) else None

    def may(self, is_allowed):
        return is_allowed or (self.is_careless and self.chance(0.2))

    def some_layers(self):
        """Draw at least one layer. Plain DDP needs a gradient for each table with `sparse=True`."""
        unused = [name for name in self.layers if self.may(name not in SPARSE_TABLES) and self.chance(0.4)]
        return [name for name in self.layers if name not in unused] or [self.random.choice(self.layers)]

    def program(self):
        options = {"find_unused_parameters": self.finds_unused, "gradient_as_bucket_view": self.chance(0.35)}
        if self.skips_unused:
            options["skip_all_reduce_unused_params"] = True
        if not (self.skips_unused and self.joins) and self.chance(0.4):  # A joined rank skips no bucket.
            options["bucket_cap_mb"] = self.random.choice([1e-5, 1e-4, 1e-2])
        join = None
        # A long program lets `enable` pause a table, and sparsify it again.
        num_steps = [self.random.randint(3, 6) + 11 * (self.gains_nothing or self.chance(0.3))] * self.num_ranks
        if self.joins:
            join = {"divide_by_initial_world_size": self.chance(0.5)}
            num_steps[1:] = [self.random.randint(0, 6) for _ in num_steps[1:]]
            self.random.shuffle(num_steps)
            if self.finds_unused:  # Plain DDP's results vary from run to run if a rank then joins without any step.
                num_steps = [max(count, 1) for count in num_steps]
        program = Program(
            layers=self.layers,
            dtype=self.random.choice([torch.float32, torch.float64]),
            optimizer=self.random.choice(["SGD", "Adam"]),
            output=self.random.choice(["tensor", "tuple", "dataclass"]),
            options=options,
            join=join,
            num_steps=num_steps,
            steps=[self.step() for _ in range(max(num_steps))],
        )
        self.add_surroundings(program)
        return program

    def add_surroundings(self, program):
        """Draw what a program does besides its forward and backward passes."""
        num_steps = len(program.steps)
        program.tied = self.maybe_one_of([name for name in self.layers if name in DENSE_TABLES], 0.3)
        program.autocast = self.pick({None: 6, "forward": 1, "micro_batch": 2, "step": 1})
        if self.gains_nothing:
            program.tied = self.layers[0]
            program.autocast = self.pick({None: 1, "micro_batch": 2, "step": 1})
        if self.chance(0.25):
            first = self.random.randrange(num_steps)
            program.profiled = range(first, first + self.random.randint(1, 3))
        if not (self.joins or self.is_careless) and self.chance(0.25):
            program.hooked = self.random.randrange(min(num_steps, 4))
        for index, step in enumerate(program.steps):
            if self.chance(0.3):
                interludes = ["collect_garbage", "keep_state_dict", "validate"]
                # A reducer's second forward pass is a collective, and under `join` so are all others.
                if index not in (0, program.hooked) and not self.joins:
                    interludes.append("call_wrapper")
                step.afterward = self.random.choice(interludes), range(self.random.choice([1, self.num_ranks]))
            batches = [batch for micro_batch in step.micro_batches for batch in micro_batch.batches]
            tables = [name for name in self.layers if name not in HEADS]
            step.shared = self.maybe_one_of(
                [name for name in tables if all(name != one.checkpointed for one in batches)]
            )

    def step(self):
        contexts = [self.pick({"no_sync": 2, "sync": 1}) for _ in range(self.pick({0: 3, 1: 2, 2: 1}))]
        backwards = {"sum": 20, "each": 8, "twice": 1, "first": 2 * self.is_careless}
        micro_batches = [self.micro_batch(context, self.pick(backwards)) for context in [*contexts, "sync"]]
        if self.chance(0.25):
            # A joined rank expects a backward pass after each forward pass outside `no_sync`.
            context = "no_sync" if self.joins else self.random.choice(["sync", "no_sync", "no_grad"])
            micro_batches.insert(self.random.randint(0, len(micro_batches)), self.micro_batch(context, "none"))
        zero_grad = self.zero_grad
        if self.chance(0.2):
            zero_grad = self.random.choice(["to_none", "in_place", "never"])
        return Step(zero_grad, self.clamps, micro_batches)

    def micro_batch(self, context, backward):
        share_of_large = self.has_large_batches or self.pick({0: 8, 0.5: 1, 1: 1})
        batches = [self.batch(context, self.chance(share_of_large)) for _ in range(self.num_ranks)]
        return MicroBatch(context, backward, batches)

    def batch(self, context, touches_most_rows):
        layers = list(self.usual_layers)
        # With `skip_all_reduce_unused_params`, the results are undefined unless the unused layers are always the same.
        if not self.skips_unused and self.may(self.finds_unused or context != "sync") and self.chance(0.6):
            layers = self.some_layers()
        self.random.shuffle(layers)
        cut = self.random.randint(1, len(layers))
        losses = [part for part in (layers[:cut], layers[cut:]) if part]
        batch = Batch(self.random.randrange(1, 10_000), losses, touches_most_rows)
        # The search for unused parameters cannot see into a checkpoint.
        if not self.skips_unused and self.may(not self.finds_unused):
            batch.checkpointed = self.maybe_one_of(layers)
        if self.may(not self.finds_unused):
            batch.blocked = self.maybe_one_of([name for name in layers if self.may(name not in SPARSE_TABLES)])
        # A parameter may become ready only once.
        safe = [name for name in losses[-1] if name != batch.checkpointed]
        tables = [name for name in self.layers if name not in HEADS]
        batch.penalized = self.maybe_one_of([name for name in tables if self.may(name in safe)])
        return batch


@dataclasses.dataclass
class Output:
    losses: list[torch.Tensor]


class BlockGradient(torch.autograd.Function):
    @staticmethod
    def forward(ctx, tensor):
        return tensor.clone()

    @staticmethod
    def backward(ctx, gradient):
        return None


class Model(nn.Module):
    def __init__(self, program):
        super().__init__()
        self.layers = nn.ModuleDict({name: LAYERS[name]() for name in program.layers})
        self.output = program.output
        self.dtype = program.dtype
        self.tied = program.tied
        self.shared_rows = {}
        self.to(program.dtype)

    def forward(self, batch):
        losses = [self.loss(names, batch) for names in batch.losses]
        if self.output == "tensor":
            return sum(losses)
        return tuple(losses) if self.output == "tuple" else Output(losses)

    def loss(self, names, batch):
        ids = draw_ids(batch)
        # A reentrant checkpoint needs an input that requires a gradient.
        hidden = torch.ones(len(ids), DIM, dtype=self.dtype, requires_grad=batch.checkpointed in names)
        for name in names:
            if name == batch.checkpointed:
                hidden = checkpoint(self.add_layer, name, hidden, ids, batch, use_reentrant=True)
            else:
                hidden = self.add_layer(name, hidden, ids, batch)
        return hidden.sin().sum(1).mean()

    def add_layer(self, name, hidden, ids, batch):
        result = self.layers[name](hidden if name in HEADS else ids)
        if name in self.shared_rows:
            result = result + self.shared_rows[name]
        if name == self.tied:
            result = result + nn.functional.linear(hidden[:2], self.layers[name].weight).mean()
        if name == batch.blocked:
            result = BlockGradient.apply(result)
        return hidden + result.view(len(ids), -1, DIM).mean(1)

    def penalty(self, batch):
        """Return a loss term for a whole table, or for some of its rows."""
        table = self.layers[batch.penalized]
        if batch.seed % 2 and not table.sparse:
            return table.weight.square().mean()
        return table(draw_ids(batch) // 2).square().mean()


def draw_ids(batch):
    generator = torch.Generator().manual_seed(batch.seed)
    if batch.touches_most_rows:
        return torch.randint(ROWS, (ROWS, 2), generator=generator)
    return torch.randint(20, (3, 2), generator=generator) * (ROWS // 20)  # Few distinct ids make batches overlap.


class Trainer:
    """Runs a program with the DDP class and the optimizers of a `Rank`.

    Attributes:
        seen: the numbers that the program has read between its steps.
    """

    def __init__(self, program, run, shards):
        self.program, self.rank, self.shards = program, run.rank, shards
        self.model = Model(program)
        self.ddp = run.kind(self.model, **program.options, **({"shard_tables": True} if shards else {}))
        self.optimizers = make_optimizers(program, self.model, run.optim)
        self.kept_gradients = {}
        self.kept_state = {}
        self.seen = []

    def train(self):
        program = self.program
        joined = contextlib.nullcontext() if program.join is None else self.ddp.join(**program.join)
        with joined, contextlib.ExitStack() as profiling:
            for index, step in enumerate(program.steps[: program.num_steps[self.rank]]):
                if index == program.profiled.stop:
                    profiling.close()
                elif index == program.profiled.start and self.rank == 0:
                    profiling.enter_context(torch.profiler.profile(record_shapes=True))
                if index == program.hooked:
                    self.ddp.register_comm_hook(None, allreduce_hook)
                with self.autocast("step"):
                    self.run_step(step)
                if step.afterward:
                    self.run_interlude(*step.afterward)
        self.call_wrapper()  # DDP reports an unfinished reduction only in the next forward pass.

    def autocast(self, scope):
        return torch.autocast("cpu") if self.program.autocast == scope else contextlib.nullcontext()

    def run_step(self, step):
        if step.zero_grad != "never":
            for optimizer in self.optimizers:
                optimizer.zero_grad(set_to_none=step.zero_grad == "to_none")
        if step.zero_grad == "to_none":
            self.kept_gradients.clear()
        if step.shared:
            self.model.shared_rows[step.shared] = self.model.layers[step.shared](draw_ids(Batch(self.rank, []))).mean()
        for micro_batch in step.micro_batches:
            with self.autocast("micro_batch"):
                self.run_micro_batch(micro_batch, micro_batch.batches[self.rank])
        self.model.shared_rows.clear()
        if step.clamps:
            keep_and_clamp_gradients(self.model, self.kept_gradients)
        for optimizer in self.optimizers:
            optimizer.step()

    def run_micro_batch(self, micro_batch, batch):
        ddp, model = self.ddp, self.model
        contexts = {"sync": contextlib.nullcontext, "no_sync": ddp.no_sync, "no_grad": torch.no_grad}
        tables = [name for name in (*itertools.chain(*batch.losses), batch.penalized) if name and name not in HEADS]
        ids = torch.cat([draw_ids(batch), draw_ids(batch) // 2])
        with contexts[micro_batch.context](), fetch(ddp, {model.layers[name]: ids for name in tables}):
            with self.autocast("forward"):
                losses = losses_of(ddp(batch))
            if batch.penalized:
                losses[-1] = losses[-1] + model.penalty(batch)
            total = sum(losses)
            passes = {"sum": [total], "twice": [total, total], "each": losses, "first": losses[:1], "none": []}
            roots = passes[micro_batch.backward]
            for root in roots:
                root.backward(retain_graph=len(roots) > 1 or bool(model.shared_rows))

    def run_interlude(self, name, ranks):
        with self.ddp.uneven_lookups() if self.shards else contextlib.nullcontext():
            if self.rank in ranks:
                getattr(self, name)()

    def collect_garbage(self):
        gc.collect()

    def keep_state_dict(self):
        self.seen += [tensor.mean().item() for tensor in self.kept_state.values()]
        self.kept_state = self.model.state_dict()

    @torch.no_grad()
    def validate(self):
        """Run enough batches for a sparsified table to notice the evaluation."""
        for _ in range(2 if self.shards else 70):
            losses = losses_of(self.model(Batch(1, [self.program.layers])))
        self.seen.append(sum(losses).item())

    def call_wrapper(self):
        self.seen.append(sum(losses_of(self.ddp(Batch(0, [self.program.layers])))).item())


def train(program, run, shards=False):
    """Run a program on one rank. Return the weights as arrays, and `Trainer.seen`."""
    trainer = Trainer(program, run, shards)
    trainer.train()
    with trainer.ddp.gathered() if shards else contextlib.nullcontext():
        return {name: weight.numpy().copy() for name, weight in trainer.model.state_dict().items()}, trainer.seen


def make_optimizers(program, model, optim):
    """Tables with `sparse=True` always get SGD. Adam's large `eps` keeps it from amplifying rounding errors."""
    for_adam, for_sgd = [], []
    for name, layer in model.layers.items():
        if program.optimizer == "Adam" and name not in SPARSE_TABLES:
            for_adam += layer.parameters()
        else:
            for_sgd += layer.parameters()
    optimizers = []
    if for_adam:
        optimizers.append(optim.Adam(for_adam, lr=0.02, eps=0.01))
    if for_sgd:
        optimizers.append(optim.SGD(for_sgd, lr=0.02))
    return optimizers


def losses_of(output):
    if isinstance(output, Output):
        return list(output.losses)
    return list(output) if isinstance(output, tuple) else [output]


def keep_and_clamp_gradients(model, kept):
    for name, parameter in model.named_parameters():
        if name not in kept and parameter.grad is not None and "sparse" not in name:
            kept[name] = parameter.grad
    for gradient in kept.values():
        gradient.clamp_(-0.03, 0.03)
