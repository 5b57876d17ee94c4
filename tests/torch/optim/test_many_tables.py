"""The shortcuts for models with many tables change no result."""

import copy

import pytest

import gradquorum as gq
from gradquorum.core.engine import get_engine
from gradquorum.core.engine.dense_adam import AdamStep

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
nn = torch.nn
pytestmark = pytest.mark.filterwarnings("ignore:Sparse invariant checks are implicitly disabled")

needs_batches = pytest.mark.skipif(gq.engine_name != "native", reason="needs the native engine")


def train(model, optimizer, num_steps):
    for step in range(num_steps):
        optimizer.zero_grad()
        ids = torch.tensor([[step, 3], [3, 9]])
        model[-1](sum(table(ids) for table in model[:-1])).sin().sum().backward()
        optimizer.step()


def new_model():
    torch.manual_seed(0)
    tables = [nn.EmbeddingBag(10, 3, sparse=index % 2 == 0) for index in range(4)]
    gqt.sparsify(nn.ModuleList(tables[:2]), min_numel=1)
    return nn.ModuleList([*tables, nn.Linear(3, 2)])


@needs_batches
@pytest.mark.parametrize("name", ["SGD", "Adagrad", "RowWiseAdagrad"])
def test_one_call_for_all_parameters_is_bitwise_identical_to_one_for_each(name, monkeypatch):
    states = []
    for disabled in "update_rows", "update_batch":
        model = new_model()
        optimizer = getattr(gqt.optim, name)(model.parameters(), 0.1)
        train(model, optimizer, 1)
        with monkeypatch.context() as patches:
            patches.setattr(type(get_engine()), disabled, lambda *_: None)
            train(model, optimizer, 3)
        states.append((model.state_dict(), optimizer.state_dict()["state"]))
    torch.testing.assert_close(*states, rtol=0, atol=0)


@needs_batches
@pytest.mark.parametrize("name", ["Adam", "AdamW"])
@pytest.mark.parametrize("options", [{}, {"weight_decay": 0.1, "maximize": True}, {"eps": 1e-15}], ids=str)
def test_one_adam_call_for_all_parameters_is_bitwise_identical_to_one_for_each(name, options, monkeypatch):
    states = []
    for disabled in "step_adam", "adam_batch":
        torch.manual_seed(0)
        shapes = [(), (1,), (7, 3), (2, 3, 5), (40_001, 3), (5,)]
        tensors = [torch.randn(shape, dtype=dtype) for shape in shapes for dtype in (torch.float32, torch.float64)]
        parameters = list(map(nn.Parameter, [*tensors, tensors[8][100:]]))  # The last one shares another's memory.
        optimizer = getattr(gqt.optim, name)(parameters, 0.1, **options)
        with monkeypatch.context() as patches:
            for step in range(5):
                for index, one in enumerate(parameters):  # The step counts come to differ.
                    one.grad = None if index == step > 0 else torch.randn_like(one)
                optimizer.step()
                patches.setattr(type(get_engine()), disabled, lambda *_: None)
        states.append((parameters, optimizer.state_dict()["state"]))
    torch.testing.assert_close(*states, rtol=0, atol=0)


@needs_batches
def test_adam_batch_declines_tensors_that_the_kernel_would_misread():
    table = torch.zeros(4, 2)
    right = {"weight": table, "count": torch.tensor(1.0)} | {one: table + 1 for one in ("mean", "square", "values")}
    others = [table.double(), table.long(), table.to("meta"), torch.zeros(2, 4).T, torch.zeros(3, 2), table.numpy()]
    wrong = dict.fromkeys(["mean", "square", "values"], (*others, table)) | {"weight": others}
    wrong["count"] = [1.0, torch.tensor(1), torch.ones(2), torch.tensor(1.0).half()]
    batch = get_engine().adam_batch()
    for name, values in wrong.items():
        assert not any(batch.add(**right | {name: value}) for value in values), name
    assert batch.add(**right) and batch.count_steps() == [2] and right["count"] == 2


@needs_batches
def test_adam_batch_checks_again_the_memory_that_it_writes():
    weight, mean, square, grad = (torch.ones(4, 2) for _ in range(4))
    batch = get_engine().adam_batch()
    assert batch.add(weight, mean, square, grad, torch.tensor(1.0))
    mean.data = torch.ones(1)
    with pytest.raises(ValueError, match="replaced during the step"):
        batch.run([AdamStep(0.1, 1e-8, 0.9, 0.999)], 1)
    assert weight.eq(1).all()


@needs_batches
def test_batch_declines_tensors_that_the_kernel_would_misread():
    table, ids, rows = torch.zeros(4, 2), torch.tensor([3, 0]), torch.ones(2, 2)
    right = {"table": table, "state": [table.clone()], "indices": ids, "values": rows}
    wrong = {
        "table": [table.double(), table.long(), table.to("meta"), table.to_sparse(), torch.zeros(2, 4).T, table[:0]],
        "state": [[table[:3]], [table.half()], [None], [torch.zeros(()).expand(4, 2)]],
        "indices": [None, ids + 1, ids - 1, ids.int(), ids.double(), ids[:1]],
        "values": [table[2:], rows[:1], torch.ones(2, 3), rows.double(), rows.numpy()],
    }
    batch = get_engine().update_batch()
    for name, values in wrong.items():
        assert not any(batch.add(**right | {name: value}) for value in values), name
    assert batch.add(**right)


@pytest.mark.linux
@pytest.mark.parametrize("sparse", [False, True])
@pytest.mark.parametrize("has_last", [False, True])
@pytest.mark.parametrize("offsets", [None, [0, 1, 2], [0, 0, 2], [0, 1], [0, 1, 2, 3]], ids=str)
def test_bags_with_about_one_id_each_match_pytorch(offsets, has_last, sparse):
    plain = nn.EmbeddingBag(10, 3, sparse=sparse, include_last_offset=has_last)
    ours = gqt.sparsify(copy.deepcopy(plain), min_numel=1)
    keyed = gqt.KeyedEmbeddingBag.from_pretrained(range(10), plain.weight.detach(), include_last_offset=has_last)
    ids = torch.tensor([7, 2, 7])
    arguments = [ids[:, None]] if offsets is None else [ids, torch.tensor(offsets + [3] * has_last)]
    for table in plain, ours:
        table(*arguments).sin().sum().backward()
    torch.testing.assert_close([ours(*arguments), keyed(*arguments)], [plain(*arguments)] * 2)
    torch.testing.assert_close(ours.weight.grad.to_dense(), plain.weight.grad.to_dense())


@pytest.mark.parametrize("kind", [nn.Embedding, nn.EmbeddingBag])
def test_sparse_gradients_are_merged_and_share_no_memory(kind):
    tables = gqt.sparsify(nn.ModuleList(kind(10, 1, sparse=True) for _ in range(2)), min_numel=1)
    ids = torch.tensor([[7], [2], [7]])
    (2 * (tables[0](ids) + tables[1](ids))).sum().backward()
    ids.zero_()
    for table in tables:
        table.weight.grad /= 2
    for table in tables:
        assert (table.weight.grad._indices().tolist(), table.weight.grad._values().tolist()) == ([[2, 7]], [[1], [2]])
