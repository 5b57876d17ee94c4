"""With its tables on Ray shards, a pool's loop behaves as in a single process, or raises an error that says why not.

These tests do not depend on workers, so the pools have none.
"""

import copy
import functools
import io
import pickle
import pkgutil
import signal

import pytest

import gradquorum as gq
from gradquorum.ray import Target
from gradquorum.targets.ray.client import calls, reader
from tests.targets.ray.support import name_of

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
in_one_process = pytest.importorskip("tests.torch.workers.pool.plain_loop").in_one_process
nn = torch.nn
from tests.torch.workers.pool.ray.inline import replace_actors  # noqa: E402

pytestmark = [
    pytest.mark.ray,
    pytest.mark.usefixtures("pooled"),
    pytest.mark.filterwarnings("ignore:Sparse invariant checks are implicitly disabled"),
]

BATCHES = list(torch.randint(20, (13, 6), generator=torch.Generator().manual_seed(0)))


class Doubled(nn.Embedding):
    def forward(self, ids):
        return 2 * super().forward(ids)


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.user, self.item = nn.Embedding(20, 3, padding_idx=2, sparse=True), Doubled(20, 3, sparse=True)
        self.history = nn.EmbeddingBag(20, 3, mode="sum", sparse=True)
        self.history.weight = self.item.weight
        self.rare = nn.Embedding(20, 3, sparse=True)
        self.frozen = nn.Embedding.from_pretrained(torch.randn(20, 3), sparse=True)
        self.kept, self.head = nn.Embedding(20, 3), nn.Linear(3, 1)
        self.user.register_forward_hook(lambda module, ids, rows: rows.tanh())
        self.double()

    def forward(self, ids):
        with gqt.fetch(self, [(table, ids) for table in (self.user, self.history, self.frozen, self.kept)]):
            rows = self.user(ids) * self.item(ids.flip(0)) + self.frozen(ids) * self.kept(ids)
            rows = rows + self.history(ids, torch.tensor([0, 2]), ids / 20.0 + torch.zeros(6, dtype=rows.dtype)).sum(0)
        return self.head(rows + self.rare(ids) if ids[0] < 5 else rows).square().mean()

    def tables(self):
        return [self.user.weight, self.item.weight, self.rare.weight]

    def others(self):
        return [self.kept.weight, *self.head.parameters()]


@pytest.fixture(autouse=True)
def inline_worker():
    with pytest.MonkeyPatch.context() as patch:
        replace_actors(patch)
        yield


def on_ray(model, optimizer, num_shards=2, num_workers=1):
    return gqt.WorkerPool(model, num_workers, batches_per_step=2, target=Target(num_shards), optimizer=optimizer)


def call(model, ids):
    return model(ids)


def assert_like_one_process(make_optimizers, body):
    """Train with a plain loop and with a pool, and compare the results of `body` and the final state."""
    results = []
    for make_pool in in_one_process, on_ray, functools.partial(on_ray, num_workers=0):
        model = Model()
        optimizers = make_optimizers(model)
        model(BATCHES[0]).backward()
        step_all(optimizers)
        with make_pool(model, optimizers) as pool:
            seen = [body(pool, model, optimizers, i) for i, _ in enumerate(pool.backward(call, BATCHES))]
        results.append([seen, model.state_dict(), [one.state_dict()["state"] for one in optimizers]])
    torch.testing.assert_close(results[1:], results[:1] * 2, rtol=1e-10, atol=1e-12)


def step_all(optimizers):
    for optimizer in optimizers:
        optimizer.step()
    return 0


OPTIMIZERS = {
    "SGD": lambda tables: torch.optim.SGD(tables, 0.01),
    "Adagrad": lambda tables: torch.optim.Adagrad(tables, 0.1, initial_accumulator_value=0.2, eps=0.01),
    "SparseAdam": lambda tables: torch.optim.SparseAdam(tables, 0.1),
    "our SGD": lambda tables: gqt.optim.SGD(tables, torch.tensor(0.01, dtype=torch.float64)),
    "our Adagrad": lambda tables: gqt.optim.Adagrad(tables, 0.1),
    "our SparseAdam": lambda tables: gqt.optim.SparseAdam(tables, 0.1, weight_decay=0.1),
    "RowWiseAdagrad": lambda tables: gqt.optim.RowWiseAdagrad(tables, 0.1, weight_decay=0.1),
}


@pytest.mark.one_case
@pytest.mark.parametrize("kind", OPTIMIZERS)
def test_optimizer_with_a_scheduler_updates_tables_as_in_one_process(kind, monkeypatch):
    monkeypatch.setattr(reader, "_PIECE_BYTES", 400)  # The tables are then sent in several pieces.
    schedulers = []

    def make(model):
        optimizer = OPTIMIZERS[kind]([{"params": model.tables()[:1]}, {"params": model.tables()[1:]}])
        cycle = {"total_steps": 9, "cycle_momentum": "Adam" in kind}  # Cycling the momentum changes the betas.
        schedulers.append(torch.optim.lr_scheduler.OneCycleLR(optimizer, [0.02, 0.05], **cycle))
        return [optimizer, torch.optim.Adam(model.others(), 0.01)]

    def body(pool, model, optimizers, number):
        step_all(optimizers)
        schedulers[-1].step()
        return model(BATCHES[1]).item()

    assert_like_one_process(make, body)


def two_optimizers(model):
    user, *tables = model.tables()
    return [torch.optim.SparseAdam([user], 0.1), gqt.optim.Adagrad([*tables, *model.others()], 0.1)]


def clips(pool, model, optimizers, number):
    first = gqt.clip_grad_norm_(model.user.weight, 0.1, [2, 1, "inf"][number % 3])
    return [first, gqt.clip_grad_norm_(model.parameters(), 0.5), step_all(optimizers)]


def skips_steps(pool, model, optimizers, number):
    if number == 1:
        model.zero_grad()
    if number == 2:
        optimizers[0].zero_grad()
    return [model.rare.weight.grad is None, number == 3 or step_all(optimizers)]


def takes_turns(pool, model, optimizers, number):
    optimizers[number % 2].step()
    return model(BATCHES[1]).item() if number > 3 else 0


def reads_between_optimizers(pool, model, optimizers, number):
    gqt.clip_grad_norm_(model.parameters(), 0.5)
    return [step_all(optimizers[:1]), model(BATCHES[1]).item(), step_all(optimizers[1:])]


def adds_a_loss_of_its_own(pool, model, optimizers, number):
    model.rare(BATCHES[2]).square().sum().backward()
    return step_all(optimizers)


def saves_before_the_step(pool, model, optimizers, number):
    gqt.clip_grad_norm_(model.parameters(), 0.5)
    with torch.inference_mode(), pool.gathered(), pool.gathered():
        saved = copy.deepcopy([model.state_dict(), optimizers[1].state_dict()["state"]])
    return [saved, step_all(optimizers)]


def works_in_the_block(pool, model, optimizers, number):
    with pool.gathered():
        view = model.item.weight[:3]  # This view outlives the block.
        model.user.weight.grad *= 0.5
        step_all(optimizers)
        model.user.weight.data = nn.functional.normalize(model.user.weight.data)
        optimizers[1].state[model.item.weight]["sum"] *= 0.9
    return view.sum().item()


def goes_back_to_a_checkpoint(pool, model, optimizers, number):
    step_all(optimizers)
    with pool.gathered():
        if number == 1:
            model.saved = copy.deepcopy([one.state_dict() for one in (model, *optimizers)])
        if number == 4:
            for one, state in zip((model, *optimizers), model.saved, strict=True):
                one.load_state_dict(state)
    return 0


def freezes_a_table(pool, model, optimizers, number):
    step_all(optimizers)
    model.to("cpu").user.requires_grad_(number not in (1, 2))
    return 0


BODIES = [
    clips,
    skips_steps,
    takes_turns,
    reads_between_optimizers,
    adds_a_loss_of_its_own,
    saves_before_the_step,
    works_in_the_block,
    goes_back_to_a_checkpoint,
    freezes_a_table,
]


@pytest.mark.one_case
@pytest.mark.parametrize("body", BODIES)
def test_loop_body_behaves_as_in_one_process(body):
    assert_like_one_process(two_optimizers, body)


def total(model, ids):
    return model(ids).sum()


def zeros():
    model = nn.Embedding.from_pretrained(torch.zeros(4, 1), freeze=False, sparse=True)
    return model, torch.optim.SGD(model.parameters(), 1.0)


def test_bare_embedding_keeps_its_parameter_and_last_gradient_after_close():
    model, optimizer = zeros()
    weight = model.weight
    weight.note = "mine"
    with on_ray(model, optimizer) as pool:
        assert pool.parameters.export("weight").shape == weight.shape and weight.note == "mine"
        for _ in pool.backward(total, torch.tensor([[1], [3]])):
            pass
    assert model.weight is weight and type(weight) is nn.Parameter and vars(weight) == {"note": "mine"}
    optimizer.step()
    assert pickle.loads(pickle.dumps(model)).weight.ravel().tolist() == [0, -0.5, 0, -0.5]


@pytest.mark.parametrize("is_keyed", [False, True])
def test_lost_table_cannot_be_saved_until_it_is_loaded(monkeypatch, is_keyed):
    def lose(*_):
        raise gq.UnavailableError("lost")

    model = nn.Sequential(gqt.KeyedEmbedding(1) if is_keyed else zeros()[0])
    optimizer = gqt.optim.SparseAdam(model.parameters())
    total(model, torch.tensor([1])).backward()
    optimizer.step()
    saved = copy.deepcopy([model.state_dict(), optimizer.state_dict()])
    with pytest.raises(gq.UnavailableError), on_ray(model, optimizer) as pool:
        monkeypatch.setattr(pool.parameters._store, "read_table", lose)
    model.load_state_dict({}, strict=False)
    for save in model.state_dict, optimizer.state_dict, lambda: pickle.dumps(model):
        with pytest.raises(gq.UnavailableError, match=r"0\.weight: cannot be saved"):
            save()
    model.load_state_dict(saved[0])
    optimizer.load_state_dict(saved[1])
    torch.testing.assert_close(pickle.loads(pickle.dumps(model)).state_dict(), saved[0])
    torch.testing.assert_close(optimizer.state_dict()["state"], saved[1]["state"])


@pytest.mark.parametrize(
    "place",
    [
        "pool.loop.Chief.close",
        "torch.workers.pool.ray.round.take_grad",
        "targets.ray.client.store._ShardCalls.ask_some",
        "torch._compat.swap_contents",
        "targets.ray.client.store.ShardStore.close",
    ],
)
def test_interrupted_close_finishes_when_called_again(monkeypatch, place):
    def interrupted(*args, **options):
        monkeypatch.undo()
        result = pkgutil.resolve_name(f"gradquorum.{place}")(*args, **options)
        signal.raise_signal(signal.SIGINT)
        return result

    model, optimizer = zeros()
    pool = on_ray(model, optimizer)
    params = pool.parameters
    list(pool.backward(total, [torch.tensor(1)]))
    monkeypatch.setattr(f"gradquorum.{place}", interrupted)
    with pytest.raises(KeyboardInterrupt):
        pool.close()
    pool.close()
    optimizer.step()
    assert model.state_dict()["weight"].ravel().tolist() == [0, -1, 0, 0]
    with pytest.raises(gq.ClosedError):
        params.export("weight")


def test_gradients_of_a_failed_step_are_discarded():
    model, optimizer = zeros()
    with on_ray(model, optimizer) as pool:
        with pytest.raises(gq.InvalidArgumentError, match="expected ids from 0 to 3"):
            next(iter(pool.backward(total, torch.tensor([[1], [4]]))))
        for _ in pool.backward(total, torch.tensor([[2], [3]])):
            optimizer.step()
    assert model.weight.ravel().tolist() == [0, 0, -0.5, -0.5]


def test_dense_parameters_are_sent_only_when_changed_and_are_written_only_in_the_chief():
    def writes(model, _):
        model.bias.data.add_(1)
        return model.weight.sum()

    model = nn.Linear(2, 1)
    model.bias.requires_grad_(False)
    with on_ray(model, None) as pool:
        expected, sent = model(torch.ones(2)).item(), []
        for step in pool.backward(total, torch.ones(8, 2)):
            assert step.loss == pytest.approx(expected)
            sent.append(sorted(pool._placement.parcels()))
            (model.bias if step.number == 2 else model.weight).data += 1
            expected = model(torch.ones(2)).item()
        assert sent == [[], ["trained"], ["trained"], ["frozen", "trained"]]
        before = model.bias.item()
        list(pool.backward(writes, [0, 1]))
        assert (model.bias.item(), pool.stats().reason) == (pytest.approx(before + 2), "loss_of writes to bias")


def test_step_makes_only_the_expected_remote_calls(monkeypatch):
    model, made, submit = Model(), [], calls.Caller.submit

    def record(caller, method, *arguments):
        made.append(name_of(method))
        return submit(caller, method, *arguments)

    def loss_of(model, ids):
        with gqt.fetch(model, {model.user: ids, model.item: ids}):
            return (model.user(ids) * model.item(ids)).sum()

    with on_ray(model, optimizers := two_optimizers(model), 1) as pool:
        monkeypatch.setattr(calls.Caller, "submit", record)
        for _ in pool.backward(loss_of, BATCHES[:4]):
            step_all(optimizers)
            last, made = made, []
    assert last == ["lookup", "put", "offer"] * 2 + ["update"]


def test_direct_use_of_a_sharded_table_is_rejected():
    model, optimizer = zeros()
    states = model.state_dict(), optimizer.state_dict()
    uses = [
        model.state_dict,
        model.double,
        optimizer.state_dict,
        lambda: optimizer.load_state_dict(states[1]),
        lambda: model.weight[0],
        lambda: model.weight.data,
        lambda: torch.no_grad()(model.weight.clamp_)(0, 1),
        lambda: copy.deepcopy(model),
        lambda: torch.save(model, io.BytesIO()),
        lambda: model.weight.grad.to_dense(),
        lambda: nn.utils.clip_grad_norm_(model.parameters(), 1),
        lambda: torch.optim.SGD(model.parameters()).step(),
    ]
    with on_ray(model, optimizer) as pool:
        with pytest.raises(gq.InvalidArgumentError, match=r"'weight', whose table is on the shards.*sparse=False"):
            next(iter(pool.backward(lambda model, _: model.weight.sum(), [0])))
        with pytest.raises(gq.InvalidArgumentError, match="exit the `with"), pool.gathered():
            next(iter(pool.backward(total, [torch.tensor(0)])))
        with pytest.raises(gq.InvalidArgumentError, match="weight: hooks cannot run"):
            model.weight.register_hook(print)
        with pytest.raises(gq.InvalidArgumentError, match="another pool"):
            on_ray(model, optimizer)
        with pytest.raises(RuntimeError, match=r"pool\.gathered"):
            model.load_state_dict(states[0])
        for _ in pool.backward(total, [torch.tensor(1)]):
            for use in uses:
                with pytest.raises(gq.InvalidArgumentError, match=r"'weight'.*with pool\.gathered\(\):"):
                    use()
            optimizer.param_groups[0]["momentum"] = 0.9
            with pytest.raises(gq.InvalidArgumentError, match="expected no momentum"):
                optimizer.step()
            optimizer.param_groups[0]["momentum"] = 0
            optimizer.step()
    assert model.weight.ravel().tolist() == [0, -1, 0, 0]


def sgd(model, **options):
    return torch.optim.SGD(model.parameters(), **options)


REFUSED = {
    "expected no momentum": lambda model: sgd(model, momentum=0.9),
    "expected no weight_decay": lambda model: sgd(model, weight_decay=0.1),
    "expected no maximize": lambda model: gqt.optim.SparseAdam(model.parameters(), maximize=True),
    "expected no lr_decay": lambda model: torch.optim.Adagrad(model.parameters(), lr_decay=0.1),
    "expected SGD, Adagrad.* got torch.optim.adam.Adam": lambda model: torch.optim.Adam(model.parameters()),
    "expected one optimizer.* got 0": lambda model: None,
    "expected one optimizer.* got 2": lambda model: [sgd(model), sgd(model)],
    "hooks cannot run": lambda model: model.weight.register_post_accumulate_grad_hook(print) and sgd(model),
    ".* does not support max_norm": lambda model: setattr(model, "max_norm", 1.0) or sgd(model),
    "expected float32 or float64": lambda model: sgd(model.half()),
}


@pytest.mark.parametrize("words", REFUSED)
def test_unsupported_table_or_optimizer_is_rejected_with_the_tables_name(words):
    model, _ = zeros()
    with pytest.raises(gq.InvalidArgumentError, match=f"weight: {words}"):
        on_ray(model, REFUSED[words](model))
    assert model.weight.ravel().tolist() == [0] * 4


def test_table_resized_inside_gathered_raises_and_stays_in_the_chief():
    model, optimizer = zeros()
    refused = pytest.raises(gq.InvalidArgumentError, match=r"got .* of shape \[5, 1\]")
    with on_ray(model, optimizer) as pool, refused, pool.gathered():
        model.weight.data = torch.ones(5, 1)
    assert model.weight.ravel().tolist() == [1] * 5


def test_table_tied_to_another_layer_stays_in_the_chief():
    model = nn.Sequential(nn.Embedding(4, 2, sparse=True), nn.Linear(2, 4))
    model[1].weight = model[0].weight
    with on_ray(model, None) as pool, pool.gathered():
        assert pool.parameters is None
        for _ in pool.backward(total, [torch.tensor(1)]):
            assert model[0].weight.grad.all()


def test_meta_tables_are_initialized_saved_and_resumed_on_the_shards(tmp_path):
    def train(batches, num_shards, *, resumes=False):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Embedding(20, 3, padding_idx=0, device="meta"), nn.Linear(3, 1))
        optimizer = torch.optim.Adagrad(model.parameters(), 0.1)
        if resumes:
            for one, state in zip((model, optimizer), torch.load(tmp_path / "rest.pt"), strict=True):
                one.load_state_dict(state)
        with on_ray(model, optimizer, num_shards) as pool:
            if resumes:
                pool.parameters.load(tmp_path)
            else:
                model[0].reset_parameters()
            for _ in pool.backward(total, batches):
                optimizer.step()
            pool.parameters.save(tmp_path)
            with pool.gathered(meta=False):
                assert model.state_dict()["0.weight"].is_meta
                torch.save([model.state_dict(), optimizer.state_dict()], tmp_path / "rest.pt")
            with pool.gathered():
                result = model.state_dict(), optimizer.state_dict()["state"]
        assert model[0].weight.is_meta and (resumes or optimizer.state[model[0].weight]["sum"].is_meta)
        return result

    expected = train(BATCHES, 1)
    table = expected[0]["0.weight"]
    assert not table[0].any() and 0.7 < table[1:].std() < 1.4
    train(BATCHES[:4], 3)
    torch.testing.assert_close(train(BATCHES[4:], 2, resumes=True), expected, rtol=0, atol=0)


def test_load_in_the_loop_drops_the_pending_gradient(tmp_path):
    model, optimizer = zeros()
    with on_ray(model, optimizer) as pool:
        pool.parameters.save(tmp_path)
        for step in pool.backward(total, torch.arange(4).repeat_interleave(2)):
            if step.number == 2:
                pool.parameters.load(tmp_path)
            optimizer.step()
    assert model.weight.ravel().tolist() == [0, 0, 0, -1]


def test_sparsified_model_trains_as_a_plain_one_and_stays_sparsified():
    results = []
    for model in Model(), gqt.sparsify(Model(), min_numel=1):
        kinds = [type(one) for one in model.parameters()]
        optimizers = [gqt.optim.Adagrad(model.tables(), 0.1), gqt.optim.AdamW(model.others(), 0.1)]
        with on_ray(model, optimizers) as pool:
            for _ in pool.backward(call, BATCHES):
                step_all(optimizers)
        assert [type(one) for one in model.parameters()] == kinds
        results.append((model(BATCHES[0]), model.state_dict()))
    torch.testing.assert_close(*results, rtol=1e-12, atol=0)
