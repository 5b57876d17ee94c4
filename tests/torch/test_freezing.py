"""A frozen model gives what the model gives in `eval()`, in PyTorch and in all that it is exported to."""

import itertools

import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
models = pytest.importorskip("tests.torch.keyed_model")
exporting = pytest.importorskip("tests.torch.exporting")
nn = torch.nn
pytestmark = exporting.QUIET

IDS = models.IDS
PADDING = 2**62 + 1
"""As a float it would equal its neighbours."""


class Tables(nn.Module):
    """Has each kind of lookup. A third of the ids are unknown, and the padding has a row."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.empty = gqt.KeyedEmbedding(3)
        self.user = gqt.KeyedEmbedding(3, padding_idx=PADDING)
        self.sum = gqt.KeyedEmbeddingBag(3, mode="sum", include_last_offset=True)
        self.mean = gqt.KeyedEmbeddingBag(3, mode="mean", padding_idx=PADDING)
        self.max = gqt.KeyedEmbeddingBag(3, mode="max", padding_idx=PADDING)
        known = IDS[torch.arange(len(IDS)) % 3 != 2]
        for table in self.user, self.sum, self.mean:
            table.assign(known, torch.randn(len(known), 3))
        self.max.weight = self.user.weight

    def forward(self, ids, bounds):
        flat = ids.reshape(-1)
        with gqt.fetch(self, {self.user: ids}):
            bags = self.sum(flat, bounds, (flat > 0) + 0.5), self.max(flat, bounds[:-1]), self.mean(ids)
            return self.empty(flat), self.user(ids), *bags


EXAMPLE = IDS[:6].view(3, 2), torch.tensor([0, 1, 2, 4, 6])
INPUTS = [
    (IDS.view(4, 5), torch.tensor([0, 0, 3, 6, 7, 7, 20, 20])),
    # With include_last_offset, torch.export demands two bags, also of PyTorch's own EmbeddingBag.
    (torch.tensor([[PADDING]]), torch.tensor([0, 1, 1])),
    (IDS.flip(0).view(20, 1), torch.arange(21)),
]


@pytest.mark.parametrize("way", exporting.WAYS)
def test_frozen_model_gives_what_eval_gives_for_other_ids_and_sizes(way, tmp_path):
    model = Tables()
    served = exporting.WAYS[way](gqt.freeze(model), EXAMPLE, tmp_path / "model")
    assert model.training
    for inputs in INPUTS:
        torch.testing.assert_close(served(*inputs), model.eval()(*inputs))


def test_what_pytorch_has_written_runs_without_gradquorum(tmp_path):
    model = Tables().eval()
    torch.jit.trace(gqt.freeze(model), EXAMPLE).save(tmp_path / "traced.pt")
    torch.export.save(exporting.program_of(gqt.freeze(model), EXAMPLE), tmp_path / "exported.pt2")
    torch.save([INPUTS[0], model(*INPUTS[0])], tmp_path / "case.pt")
    code = """
        import torch
        inputs, expected = torch.load("case.pt")
        for served in torch.jit.load("traced.pt"), torch.export.load("exported.pt2").module():
            torch.testing.assert_close(served(*inputs), expected)
    """
    exporting.run_without_gradquorum(code, tmp_path)


def test_recorded_search_finds_each_id_in_tables_of_any_size():
    table = gqt.KeyedEmbedding(1).eval()
    for number, id_ in enumerate(IDS, 1):
        table.assign(id_, [float(number)])
        models.assert_same(torch.jit.trace(gqt.freeze(table), IDS[:1])(IDS), table(IDS))


def test_frozen_table_takes_the_ids_that_a_keyed_one_takes():
    model = Tables().eval().double()
    frozen = gqt.freeze(model)
    ids = IDS.view(5, 4)
    kinds = ids.T, ids.int(), ids.view(torch.uint64), ids.numpy(), ids.tolist(), ids[:0], ids[:, :0]
    for name, given in itertools.product(["user", "mean", "max"], kinds):
        torch.testing.assert_close(getattr(frozen, name)(given), getattr(model, name)(given))
    nested = torch.nested.nested_tensor_from_jagged(IDS, INPUTS[0][1])
    outputs = [[one.user(nested).unbind(), one.sum(nested), one.mean(nested)] for one in (frozen, model)]
    torch.testing.assert_close(*outputs)
    assert len(frozen.user) == len(model.user) and -1 in frozen.user and 1 not in frozen.user
    assert frozen.user.contains(IDS).tolist() == [at % 3 != 2 for at in range(len(IDS))]
    with pytest.raises(gq.InvalidDTypeError, match="integers"):
        frozen.user(ids.float())
    with pytest.raises(gq.InvalidArgumentError, match="ascend"):
        frozen.mean(IDS, torch.tensor([0, 5, 2]))


def test_copy_is_plain_and_keeps_hooks_and_ties_but_does_not_follow_the_model():
    model = Tables().eval()
    model.fixed = gqt.sparsify(nn.Embedding(1 << 15, 1))
    model.bag = gqt.fuse(nn.EmbeddingBag(2, 1, sparse=True))
    model.user.register_forward_hook(lambda module, ids, rows: rows + model.empty(IDS))
    model.empty.assign(IDS, torch.ones(20, 3))
    expected = model.user(IDS)
    frozen = gqt.freeze(model)
    for table in model.user, model.empty:
        table.assign(IDS, torch.zeros(20, 3))
    models.assert_same(frozen.user(IDS), expected)
    assert {(type(one), one.requires_grad) for one in frozen.parameters()} == {(nn.Parameter, False)}
    assert len(list(frozen.buffers())) == 2 * 4
    assert model.bag._forward_hooks and not frozen.bag._forward_hooks and model.fixed.weight.requires_grad


def test_what_would_be_frozen_wrongly_is_refused():
    class Doubled(gqt.KeyedEmbedding):
        def forward(self, ids):
            return 2 * super().forward(ids)

    group, params = gqt.make_parameters(model := Tables(), gq.optim.SGD())
    cases = {
        "forward of its own": Doubled(1),
        "on meta": gqt.KeyedEmbedding(1, device="meta"),
        "load_parameters": gqt.make_replica(model, params),
        r"torch\.nn\.Module": model.state_dict(),
    }
    with group, params:
        for words, given in cases.items():
            with pytest.raises(gq.InvalidArgumentError, match=words):
                gqt.freeze(given)


@pytest.mark.parametrize("way", ["trace", "export", "onnx", "traced onnx"])
def test_t3_exporting_a_keyed_table_names_freeze(way, tmp_path):
    table = gqt.KeyedEmbedding(1).eval()
    table.assign([1, 2], [[10.0], [20.0]])
    with pytest.raises(Exception, match=r"(?s)keyed table.*gq\.torch\.freeze"):
        exporting.WAYS[way](nn.Sequential(table).eval(), (torch.tensor([1, 1]),), tmp_path / "model")
    assert table(torch.tensor(2)).item() == 20
