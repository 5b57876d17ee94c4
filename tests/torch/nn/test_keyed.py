"""Keyed embeddings in one process."""

import copy
import io
import pickle

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.system import growing

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
optim = pytest.importorskip("gradquorum.torch.optim")
models = pytest.importorskip("tests.torch.keyed_model")
IDS, BATCHES, Model, assert_same, train = models.IDS, models.BATCHES, models.Model, models.assert_same, models.train
ModelState = pytest.importorskip("gradquorum.torch.checkpoints.model").ModelState
nn = torch.nn
pytestmark = pytest.mark.filterwarnings("ignore:Sparse invariant checks are implicitly disabled")

OPTIMIZERS = {
    "SGD": lambda parameters: optim.SGD(parameters, 0.1, maximize=True),
    "Adagrad": lambda parameters: optim.Adagrad(parameters, 0.1, lr_decay=0.1, initial_accumulator_value=0.5),
    "RowWiseAdagrad": lambda parameters: optim.RowWiseAdagrad(parameters, 0.1, weight_decay=0.1),
    "SparseAdam": lambda parameters: optim.SparseAdam(parameters, 0.1),
}
each_optimizer = pytest.mark.parametrize("make_optimizer", OPTIMIZERS.values(), ids=OPTIMIZERS)


def saved_and_loaded(thing, **options):
    torch.save(thing, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), **options)


@pytest.mark.linux
@each_optimizer
@pytest.mark.parametrize("mode", ["mean", "sum"])
def test_training_matches_fixed_size_tables(make_optimizer, mode):
    keyed = Model(mode=mode).double()
    fixed = copy.deepcopy(keyed)
    options = {"freeze": False, "sparse": True, "padding_idx": 1}
    fixed.user = nn.Embedding.from_pretrained(keyed.user(IDS).detach(), **options)
    fixed.tags = nn.EmbeddingBag.from_pretrained(keyed.tags(IDS[:, None]).detach(), mode=mode, **options)
    norms = []
    for model, ids in (keyed, IDS), (fixed, torch.arange(len(IDS))):
        optimizer = make_optimizer(model.parameters())
        for i, pair in enumerate(models.PLACES.view(-1, 2, 6)):
            optimizer.zero_grad(set_to_none=i % 2)
            for places in pair:
                model(ids[places]).backward()
            norms.append(gqt.clip_grad_norm_(model.parameters(), 0.5, [2, "inf"][i % 2]))
            optimizer.step()
    torch.testing.assert_close(norms[: len(norms) // 2], norms[len(norms) // 2 :])
    torch.testing.assert_close(keyed.user(IDS), fixed.user.weight)
    torch.testing.assert_close(keyed.tags(IDS[:, None])[2:], fixed.tags.weight[2:])
    assert keyed.user.export_rows().ids.tolist() == sorted(set(IDS[models.PLACES[:, :3]].ravel().tolist()) - {0})


@pytest.mark.linux
@each_optimizer
@pytest.mark.parametrize("how", ["model first", "optimizer first", "rollback", "deepcopy", "pickle", "torch.save"])
def test_resumed_training_is_bitwise_identical(make_optimizer, how):
    model = Model(admit_after=2, evict_after=3)
    optimizer = make_optimizer(model.parameters())
    train(model, optimizer, BATCHES[:7])
    states = saved_and_loaded([model.state_dict(), optimizer.state_dict()], weights_only=True)
    assert len(states[0]["user.pending_ids"]) and states[0]["user.ids"].tolist() == sorted(states[0]["user.ids"])
    copiers = {
        "deepcopy": copy.deepcopy,
        "pickle": lambda pair: pickle.loads(pickle.dumps(pair)),
        "torch.save": lambda pair: saved_and_loaded(pair, weights_only=False),
    }
    if how in copiers:
        resumed = copiers[how]((model, optimizer))
    else:
        resumed = (other := Model(seed=1, admit_after=2, evict_after=3)), make_optimizer(other.parameters())
        train(*resumed, BATCHES[::-1] if how == "rollback" else [])
        for i in (1, 0) if how != "model first" else (0, 1):
            resumed[i].load_state_dict(states[i])
        assert_same([one.state_dict() for one in resumed], states)
    for pair in (model, optimizer), resumed:
        train(*pair, BATCHES[7:])
    assert_same([one.state_dict() for one in resumed], [model.state_dict(), optimizer.state_dict()])


@pytest.mark.linux
@each_optimizer
@pytest.mark.parametrize("stored", [torch.float32, torch.float64], ids=str)
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
def test_half_precision_model_resumes_with_an_unrounded_state(make_optimizer, stored, dtype):
    model, other = (Model(seed, dtype=stored).to(dtype) for seed in range(2))
    optimizer, resumed = (make_optimizer([one.user.weight, one.tags.weight]) for one in (model, other))
    train(model, optimizer, BATCHES[:2])
    other.load_state_dict(model.state_dict())
    resumed.load_state_dict(saved_and_loaded(optimizer.state_dict()))
    for pair in (model, optimizer), (other, resumed):
        train(*pair, BATCHES[2:4])
    assert_same([other.state_dict(), resumed.state_dict()], [model.state_dict(), optimizer.state_dict()])


@pytest.mark.linux
def test_only_steps_add_ids_and_eval_reads_absent_ones_as_zeros():
    table = gqt.KeyedEmbedding(2, admit_after=2, evict_after=2)
    optimizer, sizes, drawn = optim.SGD(table.parameters(), 1.0), [], table(IDS).detach()
    assert table and drawn.all() and not torch.equal(drawn, gqt.KeyedEmbedding(2)(IDS))
    for ids in [-1, -1, 5], [-1], [], []:
        assert torch.equal(table.eval()(IDS).any(1), (IDS == -1) & bool(len(table)))
        optimizer.zero_grad()
        table.train()(ids).sum().backward()
        optimizer.step()
        sizes.append(len(table))
    assert sizes == [0, 1, 1, 0]
    assert torch.equal(table(IDS.view(torch.uint64)), drawn)


@pytest.mark.linux
@pytest.mark.parametrize("padding_idx", [-1, 2**64 - 1])
def test_padding_is_an_id_that_reads_as_zeros_and_gets_no_gradient(padding_idx):
    table = gqt.KeyedEmbedding(1, padding_idx=padding_idx)
    (rows := table([5, -1])).sum().backward()
    assert rows.bool().tolist() == [[True], [False]] and table.weight.grad.ids.tolist() == [5]


@pytest.mark.linux
def test_frozen_table_keeps_assigned_rows_and_export_since_returns_updated_rows():
    model = Model()
    model.tags.assign([2**64 - 1], torch.ones(1, 3))
    model.tags.requires_grad_(False)
    optimizer = optim.Adagrad(model.parameters())
    train(model, optimizer, BATCHES[:2])
    assert model.tags.export_rows().ids.tolist() == [-1] and model.tags([[-1]]).tolist() == [[1, 1, 1]]
    assert model.user.export_rows(since=2).ids.tolist() == sorted(set(BATCHES[1][:3].tolist()) - {0})


@pytest.mark.linux
def test_each_optimizer_has_its_own_state_and_keeps_it_after_a_dtype_change():
    table = gqt.KeyedEmbedding(1)
    first, second = (optim.Adagrad(table.parameters()) for _ in range(2))
    for optimizer in first, second, optim.SGD(table.parameters()), first:
        table.zero_grad()
        table([7]).sum().backward()
        optimizer.step()
    before = table([7])
    assert torch.equal(table.double()([7]), before.double()) and table.export_rows().rows.dtype == np.float64
    first.step()
    assert [one.state_dict()["state"][0]["sum"].tolist() for one in (first, second)] == [[[3]], [[1]]]


@pytest.mark.linux
def test_half_precision_affects_the_output_but_not_the_stored_rows():
    table = copy.deepcopy(gqt.KeyedEmbedding(1, init=None).bfloat16())
    (rows := table([7])).sum().backward()
    optim.SGD(table.parameters(), 1.001).step()
    assert rows.dtype is torch.bfloat16 and table.export_rows().rows.item() == np.float32(-1.001)


@pytest.mark.linux
def test_pytorchs_clipping_scaler_hooks_and_anomaly_detection_see_the_gradient():
    table, scaler, kept = gqt.KeyedEmbedding(1, init=None), torch.amp.GradScaler("cpu"), []
    optimizer = optim.SGD(table.parameters(), 1.0)
    table.weight.register_hook(kept.append)  # The hook keeps a reference, so autograd must clone the gradient.
    with torch.autograd.set_detect_anomaly(True):
        scaler.scale(table([-1] * 3 + [9] * 4).sum()).backward()
    scaler.unscale_(optimizer)
    assert nn.utils.clip_grad_norm_(table.parameters(), 1.0) == 5
    scaler.step(optimizer)
    torch.testing.assert_close(table([-1, 9]), torch.tensor([[-0.6], [-0.8]]))
    assert kept[0].ids.tolist() == [-1, 9] and kept[0].rows[0] == 3 * scaler.get_scale()


@pytest.mark.linux
@pytest.mark.parametrize(
    ("make_optimizer", "words"),
    [
        *(
            (getattr(torch.optim, name), r"gradquorum\.torch\.optim")
            for name in ("SGD", "Adagrad", "Adam", "SparseAdam")
        ),
        (lambda parameters: optim.SGD(parameters, momentum=0.9), r"momentum=0\.9 is not supported"),
        (lambda parameters: optim.Adagrad(parameters, weight_decay=0.1), r"weight_decay=0\.1 is not supported"),
    ],
)
def test_other_optimizers_and_options_are_rejected(make_optimizer, words):
    model = Model()
    before, optimizer = copy.deepcopy(model.state_dict()), make_optimizer(list(model.parameters())[::-1])
    with pytest.raises(gq.InvalidArgumentError, match=words):
        train(model, optimizer, BATCHES)
    assert_same(model.state_dict(), before)


@pytest.mark.linux
def test_step_that_runs_out_of_memory_changes_nothing_and_can_be_retried(monkeypatch):
    model = nn.ModuleList([nn.Linear(1, 1), gqt.KeyedEmbedding(1), gqt.KeyedEmbedding(1024)])
    optimizer = optim.SparseAdam(model.parameters())
    (model[0](model[1]([3])).sum() + model[2](torch.arange(1024)).sum()).backward()
    before = copy.deepcopy(model.state_dict())
    with monkeypatch.context() as patch, pytest.raises(gq.ResourceExhaustedError):
        patch.setattr(growing, "available_bytes", lambda: 0)
        optimizer.step()
    assert_same(model.state_dict(), before)
    optimizer.step()
    assert len(model[2]) == 1024 and {one["step"] for one in optimizer.state.values()} == {1}


@pytest.mark.linux
def test_bad_input_is_rejected_and_changes_nothing():
    table = gqt.KeyedEmbedding(2)
    table.assign([1, 2], torch.ones(2, 2))
    state = table.state_dict()
    for call, words in [
        (lambda: table(torch.tensor([1.0])), "expected integers"),
        (lambda: table.assign([1], torch.ones(1, 3)), "shape"),
        (lambda: table.remove([1.0]), "expected integers"),
        (lambda: [1, 2] in table, "expected one id"),
        (lambda: "alice" in table, "string_ids"),
        (lambda: table(["alice", "bob"]), "string_ids"),
        (lambda: table(np.array([["alice"]], object)), "string_ids"),
        (lambda: table.remove({b"alice"}), "string_ids"),
        (lambda: gqt.freeze(table)(["alice"]), "string_ids"),
        (lambda: gqt.KeyedEmbedding.from_pretrained(torch.ones(2, 2), [1, 2]), r"\[n, dim\]"),
        (lambda: nn.init.normal_(table.weight), "init= or assign"),
        (lambda: table.weight.norm(), "export_rows"),
        (lambda: gqt.KeyedEmbedding(2, dtype=torch.float16), "float32"),
        (lambda: gqt.KeyedEmbedding(2, admit_after=0), "admit_after"),
    ]:
        with pytest.raises(gq.GradQuorumError, match=words):
            call()
    for other, words in [
        (nn.Embedding(2, 2).state_dict(), "another kind of table"),
        (gqt.KeyedEmbedding(3).state_dict(), "weight: expected the shape"),
        (state | {"ids": state["ids"].float()}, "int64"),
        (state | {"ids": torch.tensor([1, 1])}, "1 twice"),
        (state | {"last": torch.tensor([0, 1])}, "last: expected numbers from 0 to the clock, 0, got 1"),
        (state | {"clock": torch.tensor(-1)}, "clock: expected"),
        (state | {"init": torch.tensor([2.0, 0.0, -1.0])}, "std: expected"),
    ]:
        with pytest.raises(RuntimeError, match=words):
            table.load_state_dict(other, strict=False)
    assert_same(table.state_dict(), state)


@pytest.mark.linux
@pytest.mark.parametrize("through", ["micro-batches", "take", "take_grad"])
def test_gradients_merged_by_an_accumulator_match_autograd_accumulation(through):
    model, plain = Model(), Model()
    micro_batches = gqt.MicroBatchAccumulator(model.parameters(), 2, reduction_type="SUM")
    group = gq.AccumulatorGroup(gqt.module_specs(model, "SUM"))
    for ids in BATCHES[:2]:
        model.zero_grad()
        for one in model, plain:
            one(ids).backward()
        micro_batches.step() if through == "micro-batches" else gqt.apply_grad(group, model)
    if through != "micro-batches":
        gqt.assign_grads(
            dict(model.named_parameters()), group.take(2) if through == "take" else gqt.take_grad(group, 2)
        )
    for one in model, plain:
        optim.Adagrad(one.parameters(), initial_accumulator_value=1).step()
    assert_same(model.state_dict(), plain.state_dict())


@pytest.mark.linux
def test_replica_trains_like_the_model_and_load_parameters_copies_its_rows():
    model, plain = (Model(admit_after=2, evict_after=3) for _ in range(2))
    for one in model, plain:
        one.user.assign(BATCHES[0], torch.ones(6, 3))
    train(plain, optim.Adagrad(plain.parameters(), 0.1), BATCHES)
    group, params = gqt.make_parameters(model, gq.optim.Adagrad(0.1))
    replica = gqt.make_replica(model, params)
    for step, ids in enumerate(BATCHES):
        replica.zero_grad()
        replica(ids).backward()
        gqt.apply_grad(group, replica, local_step=step)
        params.update(1)
    gqt.load_parameters(model, params)
    for one in replica, model:
        assert_same(one.user.export_rows(), plain.user.export_rows())
        assert len(one.tags) == len(plain.tags)
        for is_training in True, False:
            assert_same(one.train(is_training)(IDS[:6]), plain.train(is_training)(IDS[:6]))


@pytest.mark.parametrize("kind", [gqt.KeyedEmbedding, gqt.KeyedEmbeddingBag])
def test_error_names_leftover_nn_embedding_arguments(kind):
    with pytest.raises(TypeError, match=r"got \(100, 8\); omit num_embeddings"):
        kind(100, 8)
    with pytest.raises(TypeError, match=r"got \(8, sparse=True\); omit .* sparse="):
        kind(8, sparse=True)


@pytest.mark.linux
def test_gradient_has_a_norm():
    table = gqt.KeyedEmbedding(1)
    table(torch.tensor([5] * 3 + [-1] * 4)).sum().backward()
    assert [table.weight.grad.norm(*order) for order in ([], ["fro"], [1], [float("inf")])] == [5, 5, 7, 4]


@pytest.mark.linux
def test_from_pretrained_stores_the_rows_and_freezes_by_default():
    table = gqt.KeyedEmbedding.from_pretrained([-1, 7], torch.eye(2, dtype=torch.float64))
    assert_same(table([-1, 7]), torch.eye(2, dtype=torch.float64))
    assert 2**64 - 1 in table and torch.tensor(7) in table and 8 not in table and not table.weight.requires_grad
    assert_same(table.contains([[7, 8]]), torch.tensor([[True, False]]))
    bag = gqt.KeyedEmbeddingBag.from_pretrained([-1, 7], [[1], [2]], freeze=False, mode="sum")
    assert bag([[-1, 7]]).tolist() == [[3]] and bag.weight.requires_grad


@pytest.mark.linux
@pytest.mark.parametrize("after", ["a step", "loading the model", "loading the optimizer", "deepcopy"])
def test_remove_drops_optimizer_state_after_a_step_load_or_copy(after):
    table = gqt.KeyedEmbedding(1)
    optimizer = optim.Adagrad(table.parameters())
    table([1, 2, 2]).sum().backward()
    optimizer.step()
    saved = optimizer.state_dict()
    if after == "loading the model":
        table.load_state_dict(table.state_dict())
    elif after == "loading the optimizer":
        optimizer = optim.Adagrad(table.parameters())
        optimizer.load_state_dict(saved)
    elif after == "deepcopy":
        table, optimizer = copy.deepcopy((table, optimizer))
    table.remove(1)
    state = optimizer.state_dict()["state"][0]
    assert (state["ids"].tolist(), state["sum"].tolist(), len(table)) == ([2], [[4]], 1)
    assert saved["state"][0]["ids"].tolist() == [1, 2]


@pytest.mark.linux
@pytest.mark.parametrize("mode", [torch.no_grad, torch.inference_mode])
def test_writing_to_a_state_dict_raises_unless_it_is_then_loaded(mode):
    table = gqt.KeyedEmbedding.from_pretrained([1], [[1.0]])
    for use in lambda: table([1]), table.state_dict, table.export_rows:
        with mode():
            rows = table.state_dict()["weight"]
            use()
            rows.copy_(rows / 2)
        memory = torch.multiprocessing.reductions.StorageWeakRef(rows.untyped_storage())
        del rows
        assert memory.expired()
        with pytest.raises(gq.InvalidArgumentError, match="is a copy"):
            use()
    state = table.state_dict()
    state["weight"] *= 3
    table.load_state_dict(state)
    assert table([1]).item() == 3


@pytest.mark.linux
def test_assigned_rows_are_cast():
    table = gqt.KeyedEmbedding(1)
    _, params = gqt.make_parameters(table, gq.optim.SGD())
    for id_, rows in enumerate([np.array([[2.0]]), np.array([[2]]), torch.tensor([[2.0]]).bfloat16()]):
        table.assign([id_], rows)
        params.assign("weight", [id_], rows)
    assert table.export_rows().rows.tolist() == params.export_rows("weight").rows.tolist() == [[2]] * 3


@pytest.mark.linux
@pytest.mark.parametrize("mode", [None, "sum", "mean", "max"])
def test_jagged_ids_match_pytorch(mode):
    rows, offsets = torch.arange(8.0).view(4, 2), torch.tensor([0, 3, 3, 5])
    inputs = [torch.nested.nested_tensor_from_jagged(torch.tensor([0, 3, 3, 1, 2]), offsets)]
    if mode == "sum":
        inputs += None, torch.nested.nested_tensor_from_jagged(torch.arange(5.0), offsets)
    if mode is None:
        keyed = gqt.KeyedEmbedding.from_pretrained(range(4), rows, freeze=False)
        fixed = nn.Embedding.from_pretrained(rows, freeze=False)
        got, expected = keyed(*inputs).values(), fixed(*inputs).values()
        assert keyed(*inputs).shape == fixed(*inputs).shape
    else:
        keyed = gqt.KeyedEmbeddingBag.from_pretrained(range(4), rows, freeze=False, mode=mode)
        fixed = nn.EmbeddingBag.from_pretrained(rows, freeze=False, mode=mode)
        got, expected = keyed(*inputs), fixed(*inputs)
    (got + expected).sum().backward()
    torch.testing.assert_close([got, keyed.weight.grad.rows], [expected, fixed.weight.grad])


@pytest.mark.linux
@pytest.mark.parametrize("kind", [optim.Adagrad, optim.RowWiseAdagrad, optim.SparseAdam])
def test_corrupt_optimizer_state_is_rejected_and_changes_nothing(kind):
    table = gqt.KeyedEmbedding(2)
    optimizer = kind(table.parameters())
    optimizer.load_state_dict(optimizer.state_dict())
    table([1, 2]).sum().backward()
    optimizer.step()
    saved = copy.deepcopy(optimizer.state_dict())
    good = saved["state"][0]
    damaged = [good | {"ids": ids} for ids in (torch.tensor([1, 1]), good["ids"].float(), good["ids"][:1], [1, 2])]
    damaged += [{name: good[name] for name in good if name != lacking} for lacking in good]
    for state in damaged:
        with pytest.raises(gq.InvalidArgumentError, match=r"state\[0\]: \w+: expected"):
            optimizer.load_state_dict(saved | {"state": {0: state}})
        assert_same(optimizer.state_dict(), saved)


@pytest.mark.linux
@pytest.mark.parametrize("collect", [set, frozenset, iter, lambda ids: dict.fromkeys(ids).keys()])
def test_remove_accepts_sets_and_iterators(collect):
    table = gqt.KeyedEmbedding.from_pretrained([1, 2, -1], torch.ones(3, 1), freeze=False)
    group, params = gqt.make_parameters(table, gq.optim.SGD())
    with group, params:
        for ids in [], [1, 2**64 - 1]:
            table.remove(collect(ids))
            params.remove("weight", collect(ids))
        with pytest.raises(gq.InvalidDTypeError, match="expected integers"):
            table.remove(collect([2, 0.5]))
        assert table.export_rows().ids.tolist() == params.export_rows("weight").ids.tolist() == [2]


class Extended(gqt.KeyedEmbedding):
    def __init__(self):
        super().__init__(1)
        self.assign([7], torch.randn(1, 1))
        self.scale = nn.Parameter(torch.randn(1))
        self.register_buffer("shift", torch.randn(1))
        self.head = nn.Linear(1, 1)

    def forward(self, ids):
        return self.head(super().forward(ids) * self.scale + self.shift)


@pytest.mark.linux
def test_subclass_tensors_and_submodules_are_saved_and_loaded(tmp_path):
    model, from_state, from_folder = (nn.Sequential(Extended()) for _ in range(3))
    gqt.save_checkpoint(tmp_path, model)
    gqt.load_checkpoint(tmp_path, from_folder)
    assert_same(from_folder([7]), model([7]))
    from_state.load_state_dict(model.state_dict())
    assert_same(from_state([7]), model([7]))


@pytest.mark.linux
def test_state_without_subclass_tensors_loads_only_if_not_strict():
    state = Extended().state_dict()
    del state["scale"], state["shift"]
    with pytest.raises(RuntimeError, match=r'Missing key.*"scale", "shift"'):
        Extended().load_state_dict(state)
    loaded = Extended()
    assert "scale" in loaded.load_state_dict({}, strict=False).missing_keys
    assert loaded.load_state_dict(state, strict=False) == (["scale", "shift"], [])
    assert_same(loaded.state_dict()["weight"], state["weight"])


@pytest.mark.linux
@pytest.mark.parametrize("is_from_0_4_0", [False, True])
def test_folder_without_subclass_tensors_loads_only_if_it_is_from_0_4_0(is_from_0_4_0, tmp_path, monkeypatch, caplog):
    saved, loaded = nn.Sequential(Extended()), nn.Sequential(Extended())
    del saved[0].scale, saved[0].shift
    before = copy.deepcopy(loaded.state_dict())
    if is_from_0_4_0:
        to_save = ModelState.to_save
        monkeypatch.setattr(ModelState, "to_save", lambda self: {"model": to_save(self)["model"]})
    gqt.save_checkpoint(tmp_path, saved)
    if is_from_0_4_0:
        gqt.load_checkpoint(tmp_path, loaded)
        assert_same(loaded.state_dict(), before | saved.state_dict())
        assert "0.scale, 0.shift keep their current values" in caplog.text
    else:
        with pytest.raises(gq.InvalidArgumentError, match=r"0\.scale: expected a tensor"):
            gqt.load_checkpoint(tmp_path, loaded)
        assert_same(loaded.state_dict(), before)


def train_on(table, *batches):
    for ids in batches:
        table.zero_grad()
        table(ids).sum().backward()
        optim.SGD(table.parameters(), 1.0).step()


@pytest.mark.linux
@pytest.mark.parametrize("how", ["state_dict", "folder", "new module", "pickle"])
@pytest.mark.parametrize("num_steps", [0, 2, 6])
def test_export_since_a_clock_from_before_a_load_has_the_changed_rows(how, num_steps, tmp_path):
    table = gqt.KeyedEmbedding(1, init=None)
    train_on(table, [1, 2])
    state, pickled = copy.deepcopy(table.state_dict()), pickle.dumps(table)
    gqt.save_checkpoint(tmp_path, table)
    train_on(table, [1], [1], [1])
    since = table.export_rows().clock
    if how == "pickle":
        table = pickle.loads(pickled)
    elif how == "folder":
        gqt.load_checkpoint(tmp_path, table)
    else:
        table = gqt.KeyedEmbedding(1) if how == "new module" else table
        table.load_state_dict(state)
    train_on(table, *[[2]] * num_steps)
    for one in gqt.freeze(table), table, table:
        news = one.export_rows(since)
        assert (news.ids.tolist(), news.rows.tolist()) == ([1, 2], [[-1], [-1 - num_steps]])
    train_on(table, *[[3]] * 5)
    assert table.export_rows(table.export_rows(news.clock).clock).ids.tolist() == [3]


@pytest.mark.linux
def test_deep_copies_continue_the_incremental_exports_until_a_load():
    table = gqt.KeyedEmbedding(1)
    optimizer = gqt.optim.SGD(table.parameters(), lr=1)
    since = None
    for id_ in range(3):
        optimizer.zero_grad()
        table(torch.tensor([id_])).sum().backward()
        optimizer.step()
        news = copy.deepcopy(table).export_rows(since)
        assert news.ids.tolist() == [0, 1, 2][max(id_ - 1, 0) : id_ + 1]  # It includes the update at `since`.
        since = news.clock
    table.load_state_dict(copy.deepcopy(table.state_dict()))
    assert copy.deepcopy(table).export_rows(since).ids.tolist() == [0, 1, 2]


def test_export_since_a_clock_that_the_table_has_not_reached_has_all_rows():
    assert gqt.KeyedEmbedding.from_pretrained([7], [[1.0]]).export_rows(since=5).ids.tolist() == [7]


@pytest.mark.linux
def test_export_since_a_clock_from_before_load_parameters_has_all_rows():
    table = gqt.KeyedEmbedding(1, init=None)
    group, params = gqt.make_parameters(table, gq.optim.SGD(1.0))
    for id_ in 1, 2, 2:
        group.apply({"weight": ([id_], [[1.0]])}, params.step)
        params.update(1)
    train_on(table, [1], [1])
    since = table.export_rows().clock
    gqt.load_parameters(table, params)
    assert table.export_rows(since).ids.tolist() == [1, 2]
