"""Statements that use a table, its gradient and its optimizer, to be run with and without `sparsify`."""

import copy
import functools
import io
import math
import pickle
import warnings

import numpy as np
import torch
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint
from torch.utils.dlpack import to_dlpack

import gradquorum.torch as gqt

ROWS, DIM = 160, 3

LOOKUPS = """
table(ids)
table(ids.int().view(2, 3).T)
table(ids[0])
table(ids[:0])
table(ids).mul_(2)
table(ids) * table(ids.flip(0) // 2)
F.embedding(ids, w, padding_idx=int(ids[0]) - ROWS)
F.embedding_bag(ids.view(2, 3), w)
F.embedding_bag(ids, w, ids.new_tensor([0, 0, 4]), mode="max")
F.embedding_bag(ids, w, ids.new_tensor([0, 2, 6]), include_last_offset=True, padding_idx=int(ids[1]))
F.embedding_bag(ids.view(2, 3), w, mode="sum", per_sample_weights=noise[:2])
F.embedding_bag(ids.view(2, 3), w, mode="sum", per_sample_weights=w[ids[:2]])
F.embedding(ids, w, max_norm=0.5)
F.embedding(ids.view(2, 3).T, w, max_norm=1.0, norm_type=1) * F.embedding(ids[0] // 2, w, max_norm=0.5)
F.embedding_bag(ids.view(2, 3), w, max_norm=0.5, padding_idx=int(ids[0]))
w[ids - ROWS]
w[ids.view(3, 2), :]
w[ids.view(3, 2).T]
w[ids[:2].expand(3, 2)]
w[ids.tolist()]
w[ids.numpy()]
w[noise[:, 0] > 1.5]
w.index_select(0, ids)
torch.index_select(w, dim=0, index=ids[0])
checkpoint(lambda ids: table(ids).sin(), ids, use_reentrant=False)
torch.autograd.grad(table(ids).pow(3).sum(), w, create_graph=True)[0]
""".strip().split("\n")
"""Outputs with a row-sparse gradient."""

OTHER_OUTPUTS = """
table(ids) @ w.T
F.linear(table(ids), w)
table(ids) + w.norm()
w.square().mean() + table(ids)
F.embedding(ids, w, scale_grad_by_freq=True)
torch.embedding(w, ids)
w[3]
w[2:9]
w[ids, 1]
w[ids[0]]
w[noise[:, 0] > 0]
w.index_select(1, ids % DIM)
torch.cat([w, w])
scripted(w, ids)
table(ids.as_subclass(Tagged))
torch.vmap(table)(ids)
""".strip().split("\n")

QUICK_ON_GRADIENT = """
nn.utils.clip_grad_norm_(model.parameters(), 0.1)
nn.utils.clip_grad_norm_(model.parameters(), 0.1, math.inf, foreach=True)
nn.utils.clip_grad_value_(model.parameters(), 0.1)
nn.utils.clip_grad_value_(model.parameters(), 0.1, foreach=True)
gqt.clip_grad_norm_(model.parameters(), 0.1)
g.norm(), g.data.norm(1), torch.norm(g.detach()), g.pow(2).sum(), g.abs().sum(), g.isnan().any()
g.is_sparse, g.layout == torch.strided, g.shape, g.stride(), g.is_contiguous(), g.requires_grad
g.data.mul_(0.5); None
g.detach().clamp_(-0.1, 0.2); None
g.data.zero_(); g.mean(), g.max()
g.mean(), g.max(), g.min(), g.abs().min(), g.abs().neg().max(), g.isnan().max()
g[0] = 0
g.data[2:40] = 0.0
g[ids - ROWS] = 0
g[noise[:, 0] > 0] = 0
w.grad /= 4
w.grad = g * 2 + g.clone()
g.data = g.data.clamp(-0.1, 0.1)
g.data.add_(g, alpha=2); None
table(ids).sum().backward()
""".strip().split("\n")

OTHERS_ON_GRADIENT = """
g.numpy().copy(), g.tolist(), np.asarray(g).copy(), np.from_dlpack(g).copy()
to_dlpack_and_back(g), torch.testing.assert_close(nn.Parameter(torch.tensor(g)), g)
torch.tensor(g), copy.deepcopy(g), reloaded(g), len(repr(g))
g.norm(dim=1), g.norm(-math.inf), g.sum(0), g.mean(0), g.max(1)[0], g.isfinite().all(), g.to_sparse().to_dense()
g * math.nan, g / 0, g ** 0, g * g, g + 1, g + noise, noise + g, g.float().double() * 0, g.add(g, alpha=math.inf)
g.clamp_(min=0.01)
g.add_(noise)
g.data.add_(w.data, alpha=0.1)
g.copy_(noise)
g.copy_(torch.tensor(0.5))
g[ids] = 1
g[noise > 0] = 0
g[:, 1] = 0
g.view(-1)[:40].fill_(0.5)
g.numpy()[7] = 1
g.data = noise
g.t_().t_()
noise.data = g.clone(); noise
noise.data = g.data; noise.add_(1)
w.grad = noise
torch.mul(noise, 2, out=g)
torch._foreach_add_([g], [noise])
kept.append(g)
kept.append(g[:50])
w.data.add_(g, alpha=-0.1)
w.data -= 0.1 * g.data
torch.optim.SGD([w], 0.1, momentum=0.9).step()
torch.optim.AdamW([w], fused=True).step()
torch.optim.RMSprop([w], foreach=True).step()
optim.SGD([w], 0.1).step()
optim.SGD([w], 0.1, weight_decay=0.1).step()
optim.Adagrad([w], maximize=True).step()
second.step()
""".strip().split("\n")

QUICK = """
w.shape, w.data.shape, w.detach().dtype == w.dtype, w.data.device.type == "cpu", len(w), w.stride(), state["step"]
torch.zeros_like(w), w.data.new_ones(2), noise.type_as(w), noise.to(w)
w.data[ids], w.detach()[ids]
w[ids.view(2, 3).T].stride(), w.data[ids.view(2, 3).T, :].stride(), w[ids.numpy().reshape(2, 3).T].stride()
torch.no_grad()(table)(ids).resize_(1000)[: 6 * DIM], w.data[ids].resize_(1000)[: 6 * DIM]
w.data[0] = 0
w.data[1 - ROWS, :] = noise[0]
w.data[ids] = noise[0]
w.data[noise[:, 0] > 0] = 0.5
w.detach()[ids.tolist()] *= 0.5
torch.no_grad()(w.__setitem__)(ids, F.normalize(w[ids]))
model.to(device).double().eval().train(); None
torch.inference_mode()(table)(ids)
torch.autograd.grad(table(ids).square().sum(), w)
group["lr"] = 0.05 * chance
group["lr"] = 0.0
group["lr"] = torch.tensor(0.01, dtype=torch.float64)
group["betas"] = (0.99 * chance, 0.999)
group["eps"] = 10 ** (-3 - 5 * chance)
group["weight_decay"] = chance
group["maximize"] = chance > 0.5
state["step"] += 5
kept.append(state)
w.register_hook(lambda grad: grad * 0.5); None
""".strip().split("\n")
"""Statements that keep updates deferred."""

OTHERS = """
w
w.data.clone(), w.detach().clone()
torch.no_grad()(lambda: [table(ids) for _ in range(70)][-1])()
torch.inference_mode()(lambda: [F.embedding_bag(ids[None], w) for _ in range(70)][-1])()
[w[i] @ w[i + 1] for i in range(40)][-1]
[w.data[i].sum() for i in range(70)][-1]
to_dlpack_and_back(w), to_dlpack_and_back(w.data), to_dlpack_and_back(w.detach())
to_dlpack_and_back(state["exp_avg"])
index_select(w, axis=0, index=ids), index_select(input=w, dim=0, index=ids)
torch.testing.assert_close(w, w.detach()), torch.testing.assert_close(w.data, nn.Parameter(w.data.clone()))
vars(new := nn.Parameter(noise)).update(vars(w)); reloaded(new), vars(new), copy.deepcopy(vars(w)) == {}
w.tolist()
w.data.tolist()
w.detach().cpu().numpy().copy()
w.numpy(force=True).copy()
np.array(w.data)
np.from_dlpack(w.detach()).copy()
torch.tensor(w)
torch.as_tensor(w.data, dtype=torch.complex128)
w.to(torch.complex128)
noise.new_tensor(w)
noise.copy_(w.data)
torch.stack(tensors=(w, noise))
[*w][:40]
[*map(ord, repr(w.data[:3]) + repr(w)[:99])]
nn.utils.parameters_to_vector(model.parameters())
nn.Embedding.from_pretrained(w)(ids)
nn.Embedding.from_pretrained(w.data)(ids)
noise.new_empty(0).set_(w.untyped_storage()).clone()
copy.deepcopy(model)[0](ids), copy.copy(w), copy.deepcopy(w.data)
pickle.loads(pickle.dumps(model))[0].weight
reloaded(w), reloaded(w.data)
reloaded(model.state_dict())
[type(one) is torch.Tensor for one in (*model.state_dict().values(), *optimizer.state_dict()["state"][0].values())]
torch.optim.swa_utils.AveragedModel(model).module[0].weight
torch.func.functional_call(table, {"weight": w.detach()}, ids)
torch.autograd.grad(table(ids[0]), w, noise[:2], is_grads_batched=True)
state["exp_avg"], state["exp_avg_sq"]
state["exp_avg"][ids]
state["exp_avg_sq"].numpy().copy()
reloaded(optimizer.state_dict())["state"]
w.data.mul_(0.9)
w.data[0] = w.data[1]
w.data[:, 1] = 0.5
w.data[True] = noise
w.data[noise > 0] = 0.5
noise[torch.arange(ROWS)] = w.data; noise
state["exp_avg"][ids] = 0
w.data[0].zero_()
w.data = F.normalize(w.data)
w.data = noise
w.detach().numpy()[:20] = 0.25
nn.init.constant_(w, 0.5)
torch.no_grad()(torch.tanh)(noise, out=w)
torch.no_grad()(w.set_)(noise)
nn.utils.vector_to_parameters(nn.utils.parameters_to_vector(model.parameters()) / 2, model.parameters())
model.load_state_dict({"0.weight": noise}, strict=False); None
model.share_memory(); None
state["exp_avg"].zero_()
state["exp_avg_sq"][ids] += 1
state["exp_avg"] = state["exp_avg_sq"].sqrt()
state["exp_avg_sq"] = noise.abs()
state["exp_avg_sq"].data = noise.abs()
optimizer.state.clear(); run.step()
optimizer.load_state_dict(reloaded(optimizer.state_dict()))
run.optimizer = optim.AdamW(model.parameters(), 0.02); run.step()
run.model, run.optimizer = copy.deepcopy((model, optimizer))
run.model, run.optimizer = pickle.loads(pickle.dumps((model, optimizer))); sparsify(run.model); None
w.requires_grad_(False); w.grad = None; optimizer.step(); w.requires_grad_(); None
group["betas"] = (0.0, 0.0)
group["betas"] = (0.9, 0.95)
sparsify(model, defer=chance < 0.8); None
kept.append(w.data)
kept.append(w.detach()[:60])
kept.append(w.detach().numpy())
kept.append(nn.Parameter(w))
kept.append(nn.Parameter(w.data))
kept.append(model.state_dict())
kept.append(optimizer.state_dict()["state"])
kept.append(optimizer.state_dict()["state"][0]["exp_avg"])
kept.append(state["exp_avg"])
kept.append(state["exp_avg_sq"].numpy())
kept.append(noise.numpy()); w.data = torch.from_numpy(kept[-1])
kept.append(noise); noise.data = w.data; noise
kept.append(noise); noise.data = w; noise
noise.data = state['exp_avg']; noise
""".strip().split("\n")

ON_STATE_DICT = """
saved
saved[ids], F.embedding(ids, saved), F.embedding_bag(ids[None], saved)
F.embedding(ids, saved, max_norm=0.5)
saved.tolist()
np.array(saved)
torch.tensor(saved)
to_dlpack_and_back(saved)
scripted(saved, ids)
saved - w, saved.data_ptr() == w.data_ptr()
[*map(ord, f"{saved}"[:99])]
reloaded(run.best)
copy.deepcopy(run.best), copy.copy(saved)
torch.func.functional_call(model, run.best, ids)
model.load_state_dict(run.best); None
saved[ids] = noise[0]
saved.mul_(0.9); None
saved.lerp_(w.data, 0.5); None
saved.numpy()[:20] = 0.25
saved.data = noise
saved.set_(noise); None
saved.t_(); run.step(); run.step(); saved.t_()
saved.requires_grad_(); run.step(); grad = torch.autograd.grad(saved[ids].sum(), saved); saved.detach_(), grad
kept.append(saved[:60])
kept.append(nn.Parameter(saved))
kept.append(noise); noise.data = saved
kept.append(run.best); run.best = model.state_dict()
run.best = model.state_dict()
""".strip().split("\n")
"""Statements that use `run.best`, a kept `state_dict`. The table's tensor in it is `saved`."""


class Tagged(torch.Tensor):
    """A third-party tensor subclass, like those that fastai uses for batches."""


def reloaded(thing, weights_only=True):
    file = io.BytesIO()
    torch.save(thing, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=weights_only)


def to_dlpack_and_back(tensor):
    return torch.from_dlpack(to_dlpack(tensor)).clone()


def snapshot(thing):
    if isinstance(thing, torch.Tensor):
        return thing.detach().cpu().numpy().copy()
    if isinstance(thing, dict):
        return {key: snapshot(one) for key, one in thing.items()}
    if isinstance(thing, (list, tuple)):
        return [snapshot(one) for one in thing]
    return copy.copy(thing)


def is_deferring(weight):
    """Return whether any row currently has a deferred update."""
    table = weight.deferred.table
    return table is not None and bool(table.backlog.last.min() < table.num_steps)


class Run:
    """One side of a comparison. Both sides draw the same random numbers."""

    def __init__(self, is_ours, seed, device="cpu"):
        self.device = device
        self.optim = gqt.optim if is_ours else torch.optim
        self.sparsify = functools.partial(gqt.sparsify, min_numel=1) if is_ours else lambda model, **_: model
        self.random, self.kept = np.random.default_rng(seed), []
        torch.manual_seed(seed)
        self.model = nn.Sequential(nn.Embedding(ROWS, DIM), nn.LayerNorm(DIM)).to(device, torch.float64)
        self.optimizer = self.optim.AdamW(self.model.parameters(), lr=0.02, eps=1e-4)
        self.second = self.optim.Adam(self.sparsify(self.model)[0].parameters(), eps=1e-4)
        self.best = {}

    def evaluate(self, line):
        """Run a line of statements, and return the value of the last one."""
        weight = self.model[0].weight
        names = {
            **globals(),
            **_NAMES,
            **vars(self),
            "run": self,
            "table": self.model[0],
            "w": weight,
            "saved": self.best.get("0.weight"),
            "g": weight.grad,
            "group": self.optimizer.param_groups[0],
            "state": self.optimizer.state.get(weight),
            "ids": torch.tensor(ROWS ** self.random.random(6), device=self.device).long() - 1,
            "noise": torch.tensor(self.random.normal(size=(ROWS, DIM)), device=self.device),
            "chance": float(self.random.random()),
        }
        *statements, last = line.split("; ")
        try:
            code = compile(last, line, "eval")
        except SyntaxError:
            code = compile(last, line, "exec")
        with warnings.catch_warnings(action="ignore"):  # PyTorch warns about several of these statements.
            exec("\n".join(statements), names)
            return eval(code, names)

    def step(self, output="model(ids)", on_gradient="None", set_to_none=True):
        self.optimizer.zero_grad(set_to_none)
        result = self.evaluate(output)
        seen = snapshot(result)
        (result + 1).sin().sum().backward()
        del result
        seen = seen, snapshot(self.evaluate(on_gradient))
        self.optimizer.step()
        return seen


with warnings.catch_warnings(action="ignore"):
    _SCRIPTED = torch.jit.CompilationUnit("def rows(w, ids):\n    return w[ids] * 2\n").rows

# Importing PyTorch Geometric, as other tests do, replaces `torch.index_select` with a function that rejects `axis`.
index_select = torch._VF.index_select
_NAMES = {"F": functional, "scripted": _SCRIPTED, "checkpoint": checkpoint, "math": math, "pickle": pickle}


class Both:
    """Runs each operation with and without gradquorum, and compares the results."""

    def __init__(self, seed=0, device="cpu"):
        self.runs, self.history = (Run(True, seed, device), Run(False, seed, device)), []
        self.train()

    @property
    def is_deferring(self):
        return is_deferring(self.runs[0].model[0].weight)

    def do(self, line):
        self.history.append(line)
        seen = [snapshot(run.evaluate(line)) for run in self.runs]
        torch.testing.assert_close(*seen, rtol=1e-7, atol=1e-9, equal_nan=True, msg=self._explain)

    def _explain(self, message):
        return "\n".join([message, "after:", *self.history])

    def step(self, *arguments):
        self.history.append(f"step{arguments}")
        seen = [run.step(*arguments) for run in self.runs]
        torch.testing.assert_close(*seen, rtol=1e-7, atol=1e-9, equal_nan=True, msg=self._explain)

    def train(self):
        for _ in range(3):
            self.step()

    def finish(self):
        self.train()
        self.do("kept, run.best")
        self.do("model.state_dict(), optimizer.state_dict()['state']")
