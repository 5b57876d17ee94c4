"""On every kind of table, an operation gives plain PyTorch's result, or raises our error and changes nothing.

The operations and their outcomes are those in the manual's table.
"""

import copy
import itertools
import re

import pytest

import gradquorum as gq
from tests.manual import ROOT

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
support = pytest.importorskip("tests.torch.sharding.support")
nn = torch.nn
pytestmark = [pytest.mark.linux, pytest.mark.filterwarnings("ignore:Sparse invariant checks are implicitly disabled")]

ALL_IDS = torch.arange(40)
VALUES = torch.randn(len(ALL_IDS), 3, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
IDS = torch.tensor([7, 0, 38, 1])


def documented(kind):
    """Return each operation of the manual, with its outcome for one kind of table."""
    section = (ROOT / "docs/api.md").read_text(encoding="utf-8").split("## What each kind of table supports")[1]
    header, *rows = [line.split(" | ") for line in re.findall(r"(?m)^\| (.*) \|$", section.split("\n## ")[0])]
    [column] = [index for index, title in enumerate(header) if title.startswith(f"[{kind}]")]
    return {code: row[column] for row in rows for code in re.findall("`(.*?)`", row[0])}


def embedding(**options):
    return nn.Embedding.from_pretrained(VALUES.clone(), freeze=False, **options)


def loss_of(model, ids):
    return model(ids).sin().sum()


class Training:
    def __init__(self, table, optim=gqt.optim):
        torch.manual_seed(0)
        self.table, self.saved = table, copy.deepcopy(table.state_dict())
        self.model = self.wrapper = nn.Sequential(table, nn.Linear(3, 1, dtype=torch.float64))
        self.optimizer = optim.Adagrad(self.model.parameters(), 0.1, initial_accumulator_value=0.5)

    def backward(self):
        loss_of(self.wrapper, IDS).backward()

    def step(self):
        """Apply the gradients, compute the next ones, and return the model's values."""
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.backward()
        return self.table(ALL_IDS), list(self.model[1].parameters())

    @torch.no_grad()
    def run(self, code):
        """Return an operation's result. A write has none, but shows in the next step."""
        weight = self.table.weight
        names = {"weight": weight, "grad": weight.grad, "state": self.optimizer.state.get(weight, {}), "ids": IDS}
        names |= {"rows": VALUES[:4], "init": nn.init, "utils": nn.utils, "deepcopy": copy.deepcopy, **vars(self)}
        if "= " in code:
            return exec(code, names)
        result = eval(code, names)
        if isinstance(result, dict):
            return result["state"][0]["sum"].clone()
        return result.clone() if isinstance(result, torch.Tensor) and not ("_(" in code and result.ndim) else None


def outcome_of(code, ours, plain):
    try:
        result = ours.run(code)
    except gq.InvalidArgumentError:
        return "error"
    except KeyError:
        return "`KeyError`"
    except RuntimeError as error:  # `load_state_dict` reports errors in its own.
        assert "expected a tensor with values" in str(error), code
        return "error"
    torch.testing.assert_close(result, plain.run(code), msg=f"{code}: {{}}".format)
    return "yes"


def check_contract(kind, ours):
    plain, expected = Training(embedding(), torch.optim), documented(kind)
    assert len(expected) > 25
    for training in ours, plain:
        training.backward()
        training.step()
    wrong = {}
    for code in expected:
        if (outcome := outcome_of(code, ours, plain)) != expected[code]:
            wrong[code] = outcome
        torch.testing.assert_close(ours.step(), plain.step(), msg=f"after {code}: {{}}".format)
    assert not wrong, wrong


def test_sparsified_table_keeps_the_contract():
    check_contract("sparsified", Training(gqt.sparsify(embedding(), min_numel=1)))


def test_keyed_table_keeps_the_contract():
    check_contract("keyed", Training(gqt.KeyedEmbedding.from_pretrained(ALL_IDS, VALUES, freeze=False)))


@support.on_ranks
def test_sharded_table_keeps_the_contract():
    training = Training(embedding())
    training.wrapper = gqt.DistributedDataParallel(training.model, shard_tables=[training.table])
    check_contract("sharded", training)


@pytest.mark.ray
def test_table_on_ray_keeps_the_contract(ray_pool):
    training = Training(embedding(sparse=True))
    options = {"batches_per_step": 1, "target": gq.ray.Target(2), "optimizer": training.optimizer}
    with ray_pool.used(), gqt.WorkerPool(training.model, 0, **options) as pool:
        training.backward = pool.backward(loss_of, itertools.repeat(IDS)).__next__
        check_contract("on Ray", training)


@pytest.mark.parametrize("base", [torch.optim.SGD, torch.optim.Adam])
@pytest.mark.parametrize("shards", [False, True])
@support.on_ranks
def test_subclass_of_pytorchs_optimizer_is_rejected_before_it_changes_dense_layers(base, shards):
    class Logging(base):
        def step(self, closure=None):
            return super().step(closure)

    training = Training(gqt.KeyedEmbedding(3, dtype=torch.float64))
    training.wrapper = gqt.DistributedDataParallel(training.model, shard_tables=shards)
    head, before = training.model[1], copy.deepcopy(training.model[1])
    optimizer = Logging([{"params": head.parameters()}, {"params": training.table.parameters()}])
    with pytest.raises(gq.InvalidArgumentError, match=f"{base.__name__} does not support"):
        optimizer.step(training.backward)
    torch.testing.assert_close(head.state_dict(), before.state_dict(), rtol=0, atol=0)
    training.table.weight.grad = None  # A subclass may update the table itself.
    optimizer.step()
    assert not torch.equal(head.bias, before.bias)


@pytest.mark.parametrize("shards", [False, True])
@support.on_ranks
def test_gradient_penalty_is_rejected_and_not_dropped(shards):
    training = Training(embedding() if shards else gqt.KeyedEmbedding(3, dtype=torch.float64))
    _wrapper = support.wrap(training.model, shard_tables=[training.table] if shards else False)
    [grad] = torch.autograd.grad(loss_of(training.model, IDS), training.table.weight, create_graph=True)
    for penalty in grad.norm(), grad.pow(2).sum(), grad.sum():
        with pytest.raises(gq.InvalidArgumentError, match="create_graph"):
            penalty.backward(retain_graph=True)


@pytest.mark.parametrize("shards", [False, True])
@pytest.mark.parametrize("value", [torch.inf, torch.nan])
@support.on_ranks
def test_one_bad_row_makes_a_gradient_not_finite(shards, value):
    table = gqt.KeyedEmbedding(3)
    wrapper = support.wrap(table, shard_tables=shards)
    (wrapper(IDS).sum(1) @ torch.tensor([1, value, 1, 1])).backward()
    grad = table.weight.grad
    assert not torch.isfinite(grad).all() and (~grad.isfinite()).sum() == 3 and not grad.abs().max().isfinite()


@pytest.mark.parametrize("is_keyed", [False, True])
@pytest.mark.parametrize("shards", [False, True])
@support.on_ranks
def test_loops_over_an_optimizers_state_work(is_keyed, shards):
    table = gqt.KeyedEmbedding.from_pretrained(ALL_IDS, VALUES, freeze=False) if is_keyed else embedding()
    ours, plain = Training(table), Training(embedding(), torch.optim)
    ours.wrapper = support.wrap(ours.model, shard_tables=[table] if shards else False)
    for training in ours, plain:
        training.backward()
        training.step()
        training.optimizer.share_memory()
        for state in training.optimizer.state.values():
            for name, value in state.items():
                assert not value.isnan().any()
                state[name] = value.to("cpu:0")
        training.step()
        torch._foreach_mul_([state["sum"] for state in training.optimizer.state.values()], 3)
    torch.testing.assert_close(ours.step(), plain.step())
