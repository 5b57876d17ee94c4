"""The models and their data: pairs of a WordNet noun and one of its hypernyms, which are called kinds here."""

from __future__ import annotations

import functools
import importlib.util
from collections.abc import Callable, Iterator
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.dense_adam.benchmark import CURVE
from examples.wordnet_data import WORDNET, read_kinds

NOUNS = 82_115


class Program(NamedTuple):
    """A model and its training settings. A batch has four columns: noun, relation, kind, and a random noun."""

    model: nn.Module
    loss_of: Callable[[nn.Module, Tensor], Tensor]
    batch_size: int
    num_copies: int = 1
    """The number of copies of the graph that the pairs are spread over, to get larger tables."""
    clips: bool = False
    weight_decay: float = 0
    batches: Callable[[], Iterator[Tensor]] | None = None
    """A generator of batches to use instead of the WordNet data."""


@functools.cache
def facts(num_copies: int) -> Tensor:
    """Return all 743,241 pairs in a seeded order. The relation says whether the kind is a direct hypernym."""
    kinds = read_kinds(WORDNET)
    ids = {noun: number for number, noun in enumerate(kinds)}
    triples = torch.tensor(
        [
            (ids[noun], len(kinds[kind]) + 1 == len(its), ids[kind])
            for noun, its in kinds.items()
            for kind in sorted(its)
        ]
    )
    torch.manual_seed(0)
    triples = triples[torch.randperm(len(triples))]
    triples[:, ::2] += NOUNS * torch.randint(num_copies, (len(triples), 1))
    return torch.cat([triples, torch.randint(NOUNS * num_copies, (len(triples), 1))], 1)


def _true_and_false(batch: Tensor) -> Tensor:
    return torch.cat([batch[:, :3], batch[:, [3, 1, 2]]])


def _ranking_loss(scores: Tensor) -> Tensor:
    true, false = scores.view(2, -1)
    return functional.softplus(false - true).mean()


def _two_tables(num_rows: int) -> nn.Module:
    return nn.ModuleList(nn.Embedding.from_pretrained(torch.randn(num_rows, 64) / 200, freeze=False) for _ in range(2))


def bpr(num_copies: int, clips: bool = False) -> Program:
    def loss_of(model: nn.Module, batch: Tensor) -> Tensor:
        return _ranking_loss((model[0](batch[:, [0, 3]].T) * model[1](batch[:, 2])).sum(-1))

    return Program(_two_tables(NOUNS * num_copies), loss_of, 2048, num_copies, clips)


def complex_of_pyg() -> Program:
    from torch_geometric.nn import ComplEx

    return Program(ComplEx(NOUNS, 2, 50), lambda model, batch: _ranking_loss(model(*_true_and_false(batch).T)), 1000)


def transe_of_pykeen() -> Program:
    from pykeen.models import TransE
    from pykeen.triples import KGInfo

    model = TransE(triples_factory=KGInfo(NOUNS, 2, False), random_seed=0)
    return Program(model, lambda model, batch: _ranking_loss(model.score_hrt(_true_and_false(batch))), 256)


def deepfm_of_torchfm() -> Program:
    from torchfm.model.dfm import DeepFactorizationMachineModel

    model = DeepFactorizationMachineModel([10 * NOUNS, 2, 10 * NOUNS], 16, (16, 16), 0.0)
    return Program(model, lambda model, batch: _ranking_loss(model(_true_and_false(batch))), 1024, 10)


def small_tables() -> Program:
    def loss_of(model: nn.Module, batch: Tensor) -> Tensor:
        triples, (*tables, head) = _true_and_false(batch), model
        rows = [table(triples[:, i % 2 * 2] % table.num_embeddings) for i, table in enumerate(tables)]
        return _ranking_loss(head(torch.cat(rows, 1)))

    tables = [nn.Embedding(int(size), 16) for size in torch.logspace(1, 3.5, 26)]
    head = nn.Sequential(nn.Linear(26 * 16, 64), nn.ReLU(), nn.Linear(64, 1))
    return Program(nn.ModuleList([*tables, head]), loss_of, 128)


def softmax_over_all() -> Program:
    def loss_of(model: nn.Module, batch: Tensor) -> Tensor:
        return functional.cross_entropy(model(batch[:, 0]) @ model.weight.T, batch[:, 2])

    return Program(_two_tables(NOUNS)[0], loss_of, 64)


def perceptron(sizes: list[int], width: int, batch_size: int) -> Program:
    """Return a model with tables followed by one hidden layer. Each step draws new ids from a Zipf distribution."""

    def batches() -> Iterator[Tensor]:
        while True:
            yield (torch.tensor(sizes)[:, None] ** torch.rand(len(sizes), batch_size)).long() - 1

    def loss_of(model: nn.Module, batch: Tensor) -> Tensor:
        tables, head = model
        return head(torch.cat([table(ids) for table, ids in zip(tables, batch, strict=True)], 1)).square().mean()

    torch.manual_seed(0)
    tables = nn.ModuleList(nn.Embedding(size, width) for size in sizes)
    head = nn.Sequential(nn.Linear(len(sizes) * width, 64), nn.ReLU(), nn.Linear(64, 1))
    return Program(nn.ModuleList([tables, head]), loss_of, batch_size, batches=batches)


PROGRAMS: dict[str, Callable[[], Program]] = {
    "BPR, 82,000 rows": lambda: bpr(1),
    "the same with `Adam(weight_decay=1e-6)`": lambda: bpr(1)._replace(weight_decay=1e-6),
    "BPR, 820,000 rows": lambda: bpr(10),
    "the same with `clip_grad_norm_`": lambda: bpr(10, clips=True),
    "torchfm's DeepFM, 1.6 M rows": deepfm_of_torchfm,
    # PyG cannot be imported beside the newest PyTorch, so `make bench` does not install it.
    **({"PyG's ComplEx": complex_of_pyg} if importlib.util.find_spec("torch_geometric") else {}),
    "pykeen's TransE": transe_of_pykeen,
    "26 small tables": small_tables,
    "a softmax over all rows": softmax_over_all,
    "MovieLens 100K's sizes: 943 and 1,682 x 64": lambda: perceptron([943, 1682], 64, 256),
    "MovieLens 1M's sizes: 6,040 and 3,706 x 32": lambda: perceptron([6040, 3706], 32, 256),
    "26 tables of 3,000 x 16": lambda: perceptron([3000] * 26, 16, 256),
    "2 tables of 82,000 x 64": lambda: perceptron([82_000] * 2, 64, 256),
    **{name: functools.partial(perceptron, [num_rows], 16, 256) for name, num_rows in CURVE.items()},
}
