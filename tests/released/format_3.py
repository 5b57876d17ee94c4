"""The contents of `formats/3/folder`: split tensors, a tied weight, a wrapper's state, and each kind of value."""

import math
from collections import Counter, defaultdict, deque

import numpy as np
import torch

import gradquorum.torch as gqt

VALUES = {
    "scalars": [None, True, 3, 0.5, "text", -math.inf, 1 + 2j, b"\x00\xff", torch.bfloat16, torch.device("cpu")],
    "sequences": [(1, 2), {3}, torch.Size([4]), deque([5], maxlen=6)],
    "mappings": [{(1, 2): 3}, Counter([4, 4]), defaultdict(list, key=[5])],
}
ARRAYS = {"array": np.arange(3), "small": torch.ones(2, dtype=torch.bfloat16), "sparse": torch.eye(2).to_sparse()}


class Counting(torch.optim.Optimizer):
    """An optimizer wrapper with its own state."""

    def __init__(self, optimizer, count):
        self.optimizer, self.param_groups, self.count = optimizer, optimizer.param_groups, count

    def state_dict(self):
        return {"inner": self.optimizer.state_dict(), "count": self.count}

    def load_state_dict(self, state):
        self.optimizer.load_state_dict(state["inner"])
        self.count = state["count"]


def make(number):
    """Return a model and its optimizer, with all values derived from `number`."""
    model = torch.nn.Sequential(torch.nn.Embedding(4, 2), torch.nn.Linear(2, 4, bias=False))
    model[1].weight = torch.nn.init.constant_(model[0].weight, number)
    model.register_buffer("large", (torch.arange(1 << 18, dtype=torch.int32) >> 12) * number)
    model[0].register_buffer("tied", model.large)
    return model, Counting(torch.optim.SGD(model.parameters(), lr=number), number)


def record(folder):
    model, optimizer = make(2)
    gqt.save_checkpoint(folder, model, optimizer, extra={"values": VALUES, "arrays": ARRAYS, "large": model.large})
