"""Features that must not affect training, applied in sequence and compared with a baseline in plain PyTorch.

The baseline uses none of the features, so any state that a feature loses or corrupts eventually shows as a difference.
"""

import contextlib
import copy
import functools
import pickle
import random
from typing import NamedTuple

import safetensors.torch
import torch
from torch import nn

import gradquorum as gq
import gradquorum.torch as gqt
from gradquorum.core.system.support import is_linux
from tests.torch import torchscript
from tests.torch.weights.programs import DIM, ROWS, is_deferring

ALL_IDS = torch.arange(ROWS)
TOLERANCES = {"float32": 2e-5, "float64": 1e-10}
OPTIONS = {
    "SGD": {},
    "Adagrad": {"eps": 1e-2, "lr_decay": 0.01, "initial_accumulator_value": 0.125},
    "SparseAdam": {"eps": 1e-3},
    "Adam": {"eps": 1e-3},
    "AdamW": {"eps": 1e-3, "weight_decay": 0.1},
}
"""With a tiny `eps`, a gradient near zero would amplify rounding errors."""
OPTIMIZERS = {
    "plain": ["Adam", "AdamW", "SGD", "Adagrad"],
    "sparsified": ["Adam", "AdamW", "SGD", "Adagrad"],
    "sparse": ["SparseAdam", "SGD", "Adagrad"],
    "keyed": ["SparseAdam", "SGD", "Adagrad"],
}


class Setup(NamedTuple):
    table: str
    optimizer: str
    dtype: str


SETUPS = [Setup(table, name, dtype) for table, names in OPTIMIZERS.items() for name in names for dtype in TOLERANCES]


class Model(nn.Module):
    """Every other row begins as zeros. A keyed table lacks those rows, so it grows."""

    def __init__(self, table, dtype, seed):
        super().__init__()
        torch.manual_seed(seed)
        self.head = nn.Linear(DIM, 2, dtype=dtype)
        rows = torch.randn(ROWS, DIM, dtype=dtype)
        rows[1::2] = 0
        if table == "keyed":
            self.stride = -(2**55)
            ids = ALL_IDS[::2] * self.stride
            self.table = gqt.KeyedEmbedding.from_pretrained(ids, rows[::2], freeze=False, init=None)
        else:
            self.stride = 1
            self.table = nn.Embedding.from_pretrained(rows, freeze=False, sparse=table == "sparse")

    def forward(self, ids):
        rows = self.table(ids * self.stride)
        return torch.cat([rows, self.head(rows)], 1)


def loss_of(model, ids):
    return (model(ids) - 1).square().mean()


class Training:
    """A model, its optimizers, and optionally an open pool."""

    def __init__(self, setup, optim, seed):
        self.model = Model(setup.table, getattr(torch, setup.dtype), seed)
        self.pool = None
        make = functools.partial(getattr(optim, setup.optimizer), lr=0.03, **OPTIONS[setup.optimizer])
        if setup.optimizer == "SparseAdam":
            self.optimizers = [make(self.model.table.parameters()), optim.SGD(self.model.head.parameters(), 0.03, 0.5)]
        else:
            self.optimizers = [make(self.model.parameters())]
        if setup.table == "sparsified":
            gqt.sparsify(self.model, min_numel=1)

    def train(self, batches):
        losses = []
        for loss in self._backward(batches):
            losses.append(loss)
            for optimizer in self.optimizers:
                optimizer.step()
        return losses

    def _backward(self, batches):
        if self.pool is not None:
            yield from (step.loss for step in self.pool.backward(loss_of, batches))
            return
        for ids in batches:
            self.model.zero_grad()
            loss = loss_of(self.model, ids)
            loss.backward()
            yield loss.item()

    def close_pool(self):
        if self.pool is not None:
            self.pool.close()
            self.pool = None


class Program:
    """Our training run and PyTorch's, on the same batches."""

    def __init__(self, setup, seed, folder, num_workers, optim):
        self.optim = optim
        self.setup = setup
        self.folder = folder
        self.num_workers = num_workers
        self.random = random.Random(seed)
        self.history = []
        self.ours = Training(setup, optim, seed)
        plain_table = {"sparsified": "plain", "keyed": "sparse"}.get(setup.table, setup.table)
        self.plain = Training(setup._replace(table=plain_table), torch.optim, seed)

    def use(self, feature):
        self.history.append(feature)
        FEATURES[feature](self)

    def batches(self, num_steps):
        return [torch.tensor([int(ROWS ** self.random.random()) - 1 for _ in range(6)]) for _ in range(num_steps)]

    def train(self, num_steps=3):
        """Train both models. Compare only the losses, because reading all rows would apply the deferred updates."""
        self.history.append(f"{num_steps} steps")
        batches = self.batches(num_steps)
        self.assert_close(self.ours.train(batches), self.plain.train(batches))

    def check_rows_wait(self):
        self.train()
        if self.setup.table == "sparsified" and "Adam" in self.setup.optimizer and self.ours.pool is None:
            assert is_deferring(self.ours.model.table.weight), "the rows no longer wait"

    def check_serves(self, model):
        with torch.no_grad():
            self.assert_close(model(ALL_IDS), self.plain.model(ALL_IDS))

    def assert_close(self, got, expected):
        tolerance = TOLERANCES[self.setup.dtype]
        torch.testing.assert_close(got, expected, rtol=tolerance, atol=tolerance)


@contextlib.contextmanager
def running(setup, seed, folder, num_workers=0, optim=gqt.optim):
    """Yield a program after a few steps, and check its rows afterwards. On failure, add its history to the error."""
    program = Program(setup, seed, folder, num_workers, optim)
    try:
        program.check_rows_wait()
        yield program
        program.ours.close_pool()
        program.check_rows_wait()
        program.check_serves(program.ours.model)
    except Exception as error:
        error.add_note(f"{setup}, seed {seed}, after: {', '.join(program.history)}")
        raise
    finally:
        program.ours.close_pool()


# Each saver saves a `Training`, and returns a function that loads the saved state.


def with_torch_save(training, folder):
    torch.save([one.state_dict() for one in (training.model, *training.optimizers)], folder / "states.pt")
    return lambda into: _load_states([into.model, *into.optimizers], torch.load(folder / "states.pt"))


def with_copied_states(training, folder):
    states = copy.deepcopy([one.state_dict() for one in (training.model, *training.optimizers)])
    return lambda into: _load_states([into.model, *into.optimizers], states)


def with_safetensors(training, folder):
    safetensors.torch.save_model(training.model, folder / "model.safetensors")
    states = pickle.dumps([one.state_dict() for one in training.optimizers])

    def load(into):
        _load_states(into.optimizers, pickle.loads(states))
        safetensors.torch.load_model(into.model, folder / "model.safetensors")

    return load


def with_save_checkpoint(training, folder):
    gqt.save_checkpoint(folder / "checkpoint", training.model, training.optimizers)
    return lambda into: gqt.load_checkpoint(folder / "checkpoint", into.model, into.optimizers)


def _load_states(owners, states):
    for owner, state in zip(owners, states, strict=True):
        owner.load_state_dict(state)


# The features.


def save(saver, program):
    """Save the training run, and return a new `Training` loaded from it. The program keeps the original."""
    loaded = Training(program.setup, program.optim, seed=-1)
    saver(program.ours, program.folder)(loaded)
    program.check_serves(loaded.model)
    return loaded


def resume(saver, program):
    loaded = save(saver, program)
    program.ours.close_pool()
    program.ours = loaded


def roll_back(saver, program):
    load = saver(program.ours, program.folder)
    program.ours.train(program.batches(3))
    load(program.ours)


def resume_from_live_states(program):
    """Resume from uncopied state dicts, so the new optimizers share the old optimizers' tensors."""
    loaded = Training(program.setup, program.optim, seed=-1)
    loaded.model.load_state_dict(program.ours.model.state_dict())
    _load_states(loaded.optimizers, [one.state_dict() for one in program.ours.optimizers])
    program.ours.close_pool()
    program.ours = loaded


def hold_states(program):
    states = [one.state_dict() for one in (program.ours.model, *program.ours.optimizers)]
    program.train(2)
    program.ours.close_pool()
    del states


def load_tables(program):
    gqt.save_checkpoint(program.folder / "served", program.ours.model, program.ours.optimizers)
    rows = gq.load_tables(program.folder / "served").lookup({"table.weight": ALL_IDS * program.ours.model.stride})
    program.assert_close(torch.from_numpy(rows["table.weight"]), program.plain.model.table.weight)


def go_on_with_deepcopy(program):
    _go_on_with(program, *copy.deepcopy((program.ours.model, program.ours.optimizers)))


def go_on_with_pickle(program):
    _go_on_with(program, *pickle.loads(pickle.dumps((program.ours.model, program.ours.optimizers))))
    _sparsify_again(program)


def _go_on_with(program, model, optimizers):
    program.ours.train(program.batches(1))  # This step must not affect the copy.
    program.ours.close_pool()
    program.ours.model = model
    program.ours.optimizers = optimizers


def _sparsify_again(program):
    if program.setup.table == "sparsified":
        gqt.sparsify(program.ours.model, min_numel=1)


def keep_deepcopy(program):
    program.check_serves(copy.deepcopy(program.ours.model))


def freeze(program):
    program.check_serves(gqt.freeze(program.ours.model))


def unsparsify(program):
    gqt.unsparsify(program.ours.model)
    assert program.setup.table == "keyed" or type(program.ours.model.table.weight) is nn.Parameter
    program.train(2)
    _sparsify_again(program)


def save_script(program):
    _save_torchscript(program, torchscript.script)


def save_trace(program):
    _save_torchscript(program, _trace)


def _trace(model):
    return torchscript.trace(model, ALL_IDS[:2], check_trace=False)


def _save_torchscript(program, convert):
    if program.setup.table == "keyed":  # TorchScript can save a keyed table only by tracing a frozen copy.
        module = _trace(gqt.freeze(program.ours.model))
    else:
        module = convert(program.ours.model)
        program.train(program.random.choice([0, 3]))  # The module shares the model's parameters.
    module.save(program.folder / "script.pt")
    program.check_serves(torchscript.load(program.folder / "script.pt"))


def open_pool(program):
    program.ours.close_pool()
    program.ours.pool = gqt.WorkerPool(program.ours.model, num_workers=program.num_workers, batches_per_step=1)


def train_in_pool_and_close_it(program):
    if program.ours.pool is None:
        open_pool(program)
    program.train(2)
    program.ours.close_pool()


FEATURES = {
    one.__name__: one
    for one in (
        resume_from_live_states,
        hold_states,
        load_tables,
        go_on_with_deepcopy,
        go_on_with_pickle,
        keep_deepcopy,
        freeze,
        unsparsify,
        save_script,
        save_trace,
        *([open_pool, train_in_pool_and_close_it] if is_linux() else []),
    )
}
FEATURES |= {
    f"{use.__name__}_{saver.__name__}": functools.partial(use, saver)
    for use in (save, resume, roll_back)
    for saver in (with_torch_save, with_copied_states, with_safetensors, with_save_checkpoint)
}
