"""On every kind of table, an operation gives plain PyTorch's result, or raises our error and changes nothing.

Each operation is followed by two steps, which are compared with plain PyTorch's.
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
adagrad_steps_added_groups = pytest.importorskip("tests.torch.abilities").adagrad_steps_added_groups
nn, dist = torch.nn, torch.distributed
pytestmark = [pytest.mark.linux, pytest.mark.filterwarnings("ignore:Sparse invariant checks are implicitly disabled")]

ALL_IDS = torch.arange(40)
VALUES = torch.randn(len(ALL_IDS), 3, dtype=torch.float64, generator=torch.Generator().manual_seed(0))
IDS = torch.tensor([7, 0, 38, 1])

KINDS = "sparsified", "keyed", "sharded", "on Ray", "sharded and keyed"
YES, ERROR, NO_STATE = "yes", "error", "`KeyError`"
NO_ROWS = "no rows"
"""The result is empty, like a keyed table's weight."""
REFUSED = "refused"
"""PyTorch raises its own error."""

CONTRACT = {
    ("table(ids)", "table(ids).detach_()"): (YES, YES, YES, YES, YES),
    (
        "weight[ids]",
        "weight[ids, :]",
        "weight[[1, -2]]",
        "weight.index_select(0, ids)",
        "weight[ids].detach_()",
        "weight[ids, :2].detach_()",
    ): (YES, ERROR, YES, ERROR, ERROR),
    ("weight[0]", "weight[:3]", "weight.norm()", "rows @ weight.T"): (YES, ERROR, ERROR, ERROR, ERROR),
    ("weight[ids] = rows", "weight[0] = 0", "weight.data.mul_(2)", "init.ones_(weight)"): (
        YES,
        ERROR,
        YES,
        ERROR,
        ERROR,
    ),
    ("grad.norm()", "grad.mul_(2)", "grad.zero_()"): (YES, YES, YES, YES, YES),
    ("grad.isfinite().all()", "grad.abs().max()", "grad.pow(2).sum()", "grad.add_(grad, alpha=0.5)"): (
        YES,
        YES,
        YES,
        ERROR,
        YES,
    ),
    ("utils.clip_grad_norm_(model.parameters(), 0.1, foreach=True)", 'model.to("cpu:0")'): (YES, YES, YES, ERROR, YES),
    ("grad[ids]", "grad.add_(1)"): (YES, ERROR, ERROR, ERROR, ERROR),
    ('state["sum"] *= 2', 'state["sum"] = state["sum"] + 1', 'state["sum"].data = state["sum"] / 2'): (
        YES,
        YES,
        YES,
        NO_STATE,
        YES,
    ),
    ('state["sum"].norm()',): (YES, YES, ERROR, NO_STATE, ERROR),
    ('state["sum"][ids] = 0',): (YES, ERROR, ERROR, NO_STATE, ERROR),
    ('table.state_dict()["weight"]', "optimizer.state_dict()", "deepcopy(table)(ids)"): (YES, YES, ERROR, ERROR, ERROR),
    ("table.load_state_dict(saved)",): (YES, YES, YES, ERROR, ERROR),
    # Assignments to `.data`
    ("grad.data = grad.data.clamp(-0.1, 0.1)", "grad.data = grad.data / 3", "grad.data *= 2"): (
        YES,
        YES,
        YES,
        ERROR,
        YES,
    ),
    ("grad.data = values", "weight.data = values"): (YES, ERROR, ERROR, ERROR, ERROR),
    ("assigned(weight)", "assigned(grad)"): (YES, NO_ROWS, ERROR, REFUSED, NO_ROWS),
    ("assigned(grad.data)",): (YES, NO_ROWS, ERROR, ERROR, NO_ROWS),
    ("assigned(weight.data)",): (YES, NO_ROWS, ERROR, ERROR, ERROR),
}
"""The outcomes of operations, in the order of `KINDS`."""

STATE_CONTRACT = {
    ("assigned(state[name])",): (YES, NO_ROWS, ERROR, None, NO_ROWS),
    ("state[name] = torch.zeros_like(weight)", "state[name] = torch.full_like(weight, 2)"): (
        YES,
        ERROR,
        ERROR,
        None,
        ERROR,
    ),
    ("state[name] = torch.full_like(state[name], 2)", "state[name] = state[name].clone()"): (YES, YES, YES, None, YES),
    ("state.clear()", "optimizer.state[weight] = {}", "del optimizer.state[weight]", "optimizer.state.clear()"): (
        YES,
        YES,
        YES,
        None,
        YES,
    ),
    (
        "optimizer.state[weight] = dict(state)",
        "optimizer.state[weight] = state.copy()",
        "optimizer.state[weight] = deepcopy(state)",
        "optimizer.state[weight] = {**state, name: state[name] * 2}",
        "optimizer.state[weight] = dict(state); optimizer.state[weight][name].mul_(2)",
        "old = state[name]; state[name] = old * 2; step(); state[name] = old",
        "new = state[name] = state[name] * 2; step(); new.mul_(3)",
        "kept = state[name].clone(); step(); state[name].copy_(kept)",
        "kept = deepcopy(state); step(); optimizer.state[weight] = kept",
        'walk(optimizer.state, lambda one: one.to("cpu:0"))',
        "walk(optimizer.state, torch.ones_like)",
        "walk(optimizer.state, lambda one: one.fill_(2))",
        'optimizer.state.update(rebuilt(optimizer.state, lambda one: one.to("cpu:0")))',
        "(state[name] == state[name].clone()).all()",
        "torch.tensor([state[name].equal(state[name] * factor) for factor in (1, 2)])",
        "state[name] = torch.frexp(state[name]).mantissa",
        "pair = torch.frexp(state[name] * 3, out=(state[name], state[name].int()))",
        "torch.tensor([one is other for one, other in zip(optimizer.state, model.parameters(), strict=True)])",
    ): (YES, YES, YES, None, YES),
    ("optimizer.state[weight] = dict(state); optimizer.load_state_dict(optimizer.state_dict())",): (
        YES,
        YES,
        ERROR,
        None,
        ERROR,
    ),
}
"""Like `CONTRACT`, for code that replaces or walks any optimizer's state. `name` is an entry with a value per row."""


def outcomes(contract, kind):
    return {code: row[KINDS.index(kind)] for codes, row in contract.items() for code in codes}


@pytest.mark.parametrize("kind", KINDS[:4])
def test_manual_states_the_contract(kind):
    section = (ROOT / "docs/tables.md").read_text(encoding="utf-8").split("## Operations")[1]
    header, *rows = [line.split(" | ") for line in re.findall(r"(?m)^\| (.*) \|$", section.split("\n## ")[0])]
    [column] = [index for index, title in enumerate(header) if title.startswith(f"[{kind}]")]
    documented = {code: row[column] for row in rows for code in re.findall("`(.*?)`", row[0])}
    assert len(documented) > 25
    assert documented.items() <= outcomes(CONTRACT, kind).items()


def embedding(**options):
    return nn.Embedding.from_pretrained(VALUES.clone(), freeze=False, **options)


def keyed(**options):
    return gqt.KeyedEmbedding.from_pretrained(ALL_IDS, VALUES, freeze=False, **options)


def loss_of(model, ids):
    return model(ids).sin().sum()


def assigned(tensor):
    """Return what a plain tensor holds after an assignment to its `.data`."""
    other = torch.zeros_like(VALUES)
    try:
        other.data = tensor
    except Exception:
        assert not other.any()
        raise
    return other


def walk(tree, change):
    """Replace each tensor in nested dicts, as code does that moves or resets any optimizer."""
    for key, value in tree.items():
        if isinstance(value, dict):
            walk(value, change)
        elif torch.is_tensor(value):
            tree[key] = change(value)


def rebuilt(tree, change):
    if isinstance(tree, dict):
        return {key: rebuilt(value, change) for key, value in tree.items()}
    return change(tree) if torch.is_tensor(tree) else tree


class Training:
    def __init__(self, table, optim=gqt.optim, optimizer="Adagrad", shards=False):
        torch.manual_seed(0)
        self.table, self.saved = table, copy.deepcopy(table.state_dict())
        self.model = self.wrapper = nn.Sequential(table, nn.Linear(3, 1, dtype=torch.float64))
        self.name = "sum" if optimizer == "Adagrad" else "exp_avg_sq"
        options = {"initial_accumulator_value": 0.5} if optimizer == "Adagrad" else {}
        self.optimizer = getattr(optim, optimizer)(self.model.parameters(), 0.1, **options)
        if shards:
            self.wrapper = gqt.DistributedDataParallel(self.model, shard_tables=[table])

    def backward(self):
        loss_of(self.wrapper, IDS).backward()

    @torch.enable_grad()
    def step(self):
        """Apply the gradients, compute the next ones, and return the model's values."""
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.backward()
        return self.table(ALL_IDS), [one.clone() for one in self.model[1].parameters()]

    @torch.no_grad()
    def run(self, code):
        """Return an operation's result. A write has none, but shows in the next step."""
        weight = self.table.weight
        names = {"weight": weight, "grad": weight.grad, "state": self.optimizer.state.get(weight, {}), "ids": IDS}
        names |= {"rows": VALUES[:4], "values": VALUES.clone(), "init": nn.init, "utils": nn.utils, "step": self.step}
        names |= {"deepcopy": copy.deepcopy, **globals(), **vars(self)}
        if re.search(r"[^=!]= |^del ", code):
            return exec(code, names)
        result = eval(code, names)
        if isinstance(result, dict):
            return result["state"][0]["sum"].clone()
        is_write = re.search(r"(?<!detach)_\(", code)
        return result.clone() if isinstance(result, torch.Tensor) and not (is_write and result.ndim) else None


def outcome_of(code, ours, plain):
    weight, states = ours.table.weight, ours.optimizer.state
    state = states.get(weight, {})
    entries = dict(state)
    try:
        result = ours.run(code)
        values = ours.step()  # An assignment to a dict cannot raise, so this step may.
    except (gq.InvalidArgumentError, KeyError, RuntimeError) as error:
        if entries:
            states[weight] = state
            state.update(entries)
        if isinstance(error, KeyError):
            return NO_STATE
        if "incompatible tensor type" in str(error):
            return REFUSED
        # `load_state_dict` reports errors in its own.
        assert isinstance(error, gq.InvalidArgumentError) or "expected a tensor with values" in str(error), code
        return ERROR
    expected = plain.run(code)
    torch.testing.assert_close(values, plain.step(), msg=f"one step after {code}: {{}}".format)
    if code.startswith("assigned") and not result.numel():
        return NO_ROWS
    torch.testing.assert_close(result, expected, msg=f"{code}: {{}}".format)
    return YES


def check_contract(expected, ours, plain):
    for training in ours, plain:
        training.backward()
        training.step()
    wrong = {}
    for code in expected:
        if (outcome := outcome_of(code, ours, plain)) != expected[code]:
            wrong[code] = outcome
        for _ in range(2):
            torch.testing.assert_close(ours.step(), plain.step(), msg=f"after {code}: {{}}".format)
    assert not wrong, wrong


def check_kind(kind, make_table, optimizer, shards=False):
    """Compare with `torch.optim`. Its SparseAdam rejects dense layers, so ours on a plain table stands in for it."""
    expected = outcomes(STATE_CONTRACT, kind)
    if optimizer == "Adagrad":
        expected |= outcomes(CONTRACT, kind)
    plain = Training(embedding(), torch.optim, optimizer) if optimizer != "SparseAdam" else None
    plain = plain or Training(embedding(sparse=True), optimizer=optimizer)
    if optimizer == "Adagrad" and not adagrad_steps_added_groups():  # This PyTorch cannot recreate a cleared state.
        plain = Training(embedding())
    check_contract(expected, Training(make_table(), optimizer=optimizer, shards=shards), plain)


@pytest.mark.parametrize("optimizer", ["Adagrad", "Adam"])
def test_sparsified_table_keeps_the_contract(optimizer):
    check_kind("sparsified", lambda: gqt.sparsify(embedding(), min_numel=1), optimizer)


@pytest.mark.parametrize("optimizer", ["Adagrad", "SparseAdam"])
def test_keyed_table_keeps_the_contract(optimizer):
    check_kind("keyed", keyed, optimizer)


@pytest.mark.one_case
@pytest.mark.parametrize("optimizer", ["Adagrad", "Adam"])
@support.on_ranks
def test_sharded_table_keeps_the_contract(optimizer):
    check_kind("sharded", embedding, optimizer, shards=True)


@pytest.mark.one_case
@pytest.mark.parametrize("optimizer", ["Adagrad", "SparseAdam"])
@support.on_ranks
def test_sharded_keyed_table_keeps_the_contract(optimizer):
    check_kind("sharded and keyed", keyed, optimizer, shards=True)


@pytest.mark.parametrize("optimizer", ["Adagrad", "RowWiseAdagrad", "SparseAdam"])
def test_keyed_table_trains_on_after_a_change_of_dtype(optimizer):
    ours, plain = Training(keyed(), optimizer=optimizer), Training(embedding(sparse=True), optimizer=optimizer)
    for training in ours, plain:
        training.backward()
        training.step()
        training.model.float()
        training.model[1].requires_grad_(False).zero_grad()
    for state in plain.optimizer.state.values():
        state.update({name: value.float() for name, value in state.items() if torch.is_tensor(value)})
    for _ in range(3):
        torch.testing.assert_close(ours.step(), plain.step())


@pytest.mark.ray
def test_table_on_ray_keeps_the_contract(ray_pool):
    training = Training(embedding(sparse=True))
    options = {"batches_per_step": 1, "target": gq.ray.Target(2), "optimizer": training.optimizer}
    with ray_pool.used(), gqt.WorkerPool(training.model, 0, **options) as pool:
        training.backward = pool.backward(loss_of, itertools.repeat(IDS)).__next__
        check_contract(outcomes(CONTRACT, "on Ray"), training, Training(embedding(), torch.optim))


class Evicting:
    """A keyed table whose ids have changed, but not their number, since `kept` was copied from its state."""

    def __init__(self):
        self.table = gqt.KeyedEmbedding(1, evict_after=3)
        self.optimizer = gqt.optim.Adagrad(self.table.parameters())
        self.train(1, 2, 3)
        self.state = self.optimizer.state[self.table.weight]
        self.kept = self.state["sum"].clone()
        self.train(4)

    def train(self, *ids):
        for one in ids:
            self.optimizer.zero_grad()
            (self.table(torch.tensor([one])) * one).sum().backward()
            self.optimizer.step()

    def sums(self):
        state = self.optimizer.state_dict()["state"][0]
        return dict(zip(state["ids"].tolist(), state["sum"].ravel().tolist(), strict=True))


@pytest.mark.parametrize(
    "code", ["sums.copy_(kept)", "sums.data = kept", "sums += kept", "sums - kept", "kept == sums"]
)
def test_state_from_before_the_ids_changed_is_no_operand(code):
    training = Evicting()
    with pytest.raises(gq.InvalidArgumentError, match="other ids"):
        exec(code, {"sums": training.state["sum"], "kept": training.kept})
    assert training.sums() == {2: 4, 3: 9, 4: 16}


def test_assigned_state_from_before_the_ids_changed_stays_with_its_ids():
    training = Evicting()
    training.state["sum"] = training.kept * 2
    training.train(4)
    assert training.sums() == {3: 18, 4: 16}


@pytest.mark.parametrize("remedy", ["del", "load_state_dict", "load_checkpoint"])
def test_rejected_state_fails_each_use_until_it_is_replaced(remedy, tmp_path):
    training = Evicting()
    saved = training.optimizer.state_dict()
    gqt.save_checkpoint(tmp_path, training.table, training.optimizer)
    training.state["sum"] = torch.zeros_like(training.table.weight)
    for use in training.sums, lambda: training.train(4), lambda: training.train(4):
        with pytest.raises(gq.InvalidArgumentError, match=r"sum: expected floats \[3, 1\].*del optimizer"):
            use()
    if remedy == "del":
        del training.optimizer.state[training.table.weight]
    elif remedy == "load_state_dict":
        training.optimizer.load_state_dict(saved)
    else:
        gqt.load_checkpoint(tmp_path, training.table, training.optimizer)
    training.train(4)
    assert training.sums() == ({3: 0, 4: 16} if remedy == "del" else {3: 9, 4: 32})


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_assigned_plain_state_needs_one_row_for_each_id(dtype):
    training = Evicting()
    training.state["sum"] = torch.ones(5, 1, dtype=dtype)
    with pytest.raises(gq.InvalidArgumentError, match=r"expected floats \[3, 1\] for 3 ids"):
        training.train(4)
    training.state["sum"] = torch.tensor([[2], [3], [4]], dtype=dtype)
    training.train(4)
    assert training.sums() == {3: 3, 4: 20}


def test_removed_id_does_not_get_its_assigned_state_back():
    training = Evicting()
    training.state["sum"] = training.state["sum"] * 2
    training.table.remove([3])
    training.table.assign([3], [[0.0]])
    training.train(4)
    assert training.sums() == {3: 0, 4: 48}


@pytest.mark.parametrize("num_steps", [0, 1])
@support.on_ranks
def test_sharded_keyed_state_is_saved_after_an_assignment(num_steps, tmp_path):
    ours, resumed = Training(keyed(), shards=True), Training(keyed(), shards=True)
    ours.backward()
    ours.step()
    ours.optimizer.state[ours.table.weight]["sum"] *= 2
    for _ in range(num_steps):
        ours.step()
    gqt.save_checkpoint(tmp_path, ours.wrapper, ours.optimizer)
    gqt.load_checkpoint(tmp_path, resumed.wrapper, resumed.optimizer)
    resumed.backward()
    torch.testing.assert_close(resumed.step(), ours.step())


def test_reference_to_a_keyed_state_stays_valid_when_the_table_is_loaded():
    training = Evicting()
    sums = training.state["sum"]
    training.table.load_state_dict(training.table.state_dict())
    training.train(4)
    sums.mul_(2)
    assert training.sums() == {3: 18, 4: 64}


@pytest.mark.parametrize("collective", ["broadcast", "all_reduce"])
@support.on_ranks
def test_collectives_work_on_a_replicated_keyed_state(collective):
    ours, plain = Training(keyed()), Training(embedding(), torch.optim)
    ours.wrapper = support.wrap(ours.model, shard_tables=False)
    options = {"src": 1} if collective == "broadcast" else {}
    for training in ours, plain:
        training.backward()
        training.step()
        for state in training.optimizer.state.values():
            state["sum"] *= 1 + dist.get_rank()
            for tensor in state.values():
                getattr(dist, collective)(tensor, **options)
    for _ in range(2):
        torch.testing.assert_close(ours.step(), plain.step())


@support.on_ranks
def test_broadcast_of_a_keyed_state_raises_on_all_ranks_if_their_ids_differ():
    training = Evicting()
    training.train(5 + dist.get_rank())
    sums = training.sums()
    with pytest.raises(gq.InvalidArgumentError, match="the same ids on all ranks"):
        dist.broadcast(training.state["sum"], 0)
    assert training.sums() == sums


@pytest.mark.parametrize("optimizer", ["Adagrad", "Adam"])
@support.on_ranks
def test_gathered_state_is_in_the_order_of_the_parameters(optimizer):
    training = Training(embedding(), optimizer=optimizer, shards=True)
    training.backward()
    training.step()
    for _ in range(2):
        with training.wrapper.gathered(training.optimizer):
            shapes = [state[training.name].shape for state in training.optimizer.state.values()]
            assert shapes == [one.shape for one in training.model.parameters()]


@support.on_ranks
def test_outdated_copy_of_a_sharded_table_cannot_be_assigned():
    training = Training(embedding(), shards=True)
    with training.wrapper.gathered():
        best = training.model.state_dict()
    training.backward()
    training.step()
    before = training.table(ALL_IDS)
    with training.wrapper.gathered(), pytest.raises(gq.InvalidArgumentError, match="outdated"):
        training.table.weight.data = best["0.weight"]
    torch.testing.assert_close(training.table(ALL_IDS), before)


@pytest.mark.parametrize("kind", KINDS[:3])
@pytest.mark.parametrize("is_training", [False, True])
@support.on_ranks
def test_means_of_bags_with_one_id_can_be_resized(kind, is_training):
    bag = nn.EmbeddingBag.from_pretrained(VALUES.clone(), freeze=False)
    if kind == "keyed":
        bag = gqt.KeyedEmbeddingBag.from_pretrained(ALL_IDS, VALUES, freeze=False)
    _wrapper = support.wrap(bag, shard_tables=[bag]) if kind == "sharded" else gqt.sparsify(bag, min_numel=1)
    with torch.set_grad_enabled(is_training):
        rows = bag(IDS[:, None])
    torch.testing.assert_close(rows.detach_().resize_(9, 3)[:4], VALUES[IDS])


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
