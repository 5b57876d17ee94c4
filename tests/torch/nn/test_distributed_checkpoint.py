"""`torch.distributed.checkpoint` resumes fixed-size tables. With keyed tables, its errors name our checkpoints."""

import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
dcp = pytest.importorskip("torch.distributed.checkpoint")
states = pytest.importorskip("torch.distributed.checkpoint.state_dict")
nn = torch.nn
pytestmark = [pytest.mark.linux, pytest.mark.filterwarnings("ignore:torch.distributed is")]


def start(table, kind):
    model = nn.Sequential(table, nn.Linear(4, 1))
    return model, kind(model.parameters(), lr=0.1)


def train(model, optimizer):
    for step in range(4):
        model(torch.tensor([[step, 9]])).square().sum().backward()
        optimizer.step()
        optimizer.zero_grad()
    return model, optimizer


def state_of(model, optimizer):
    return dict(zip(["model_state_dict", "optim_state_dict"], states.get_state_dict(model, optimizer), strict=True))


@pytest.mark.parametrize(
    ("new_table", "kind"),
    [
        pytest.param(lambda: gqt.fuse(nn.EmbeddingBag(50, 4, sparse=True)), gqt.optim.RowWiseAdagrad, id="fused"),
        pytest.param(lambda: gqt.sparsify(nn.Embedding(70_000, 4)), gqt.optim.Adam, id="sparsified"),
        pytest.param(lambda: nn.Embedding(70_000, 4), torch.optim.Adam, id="automatic"),
    ],
)
@pytest.mark.filterwarnings("ignore:TypedStorage is deprecated")  # The writer of PyTorch 2.6 uses it.
def test_fixed_size_table_resumes(tmp_path, new_table, kind):
    with gqt.enable(quiet=True):
        first, resumed = train(*start(new_table(), kind)), start(new_table(), kind)
        dcp.save(state_of(*first), checkpoint_id=tmp_path)
        dcp.load(state := state_of(*resumed), checkpoint_id=tmp_path)
        states.set_state_dict(*resumed, **state)
        torch.testing.assert_close(train(*resumed)[0].state_dict(), train(*first)[0].state_dict())


@pytest.mark.parametrize("table_class", [gqt.KeyedEmbedding, gqt.KeyedEmbeddingBag])
def test_getting_the_state_of_a_keyed_table_names_save_checkpoint(table_class):
    model, optimizer = train(*start(table_class(4), gqt.optim.SparseAdam))
    with pytest.raises(AttributeError, match="save_checkpoint"):
        states.get_state_dict(model, optimizer)
    with pytest.raises(AttributeError, match="save_checkpoint"):
        states.get_model_state_dict(model)


def test_setting_the_state_of_a_new_optimizer_with_a_keyed_table_names_save_checkpoint():
    model, optimizer = train(*start(gqt.KeyedEmbedding(4), gqt.optim.SparseAdam))
    saved = states.get_optimizer_state_dict(model, optimizer)
    resumed = start(gqt.KeyedEmbedding(4), gqt.optim.SparseAdam)
    with pytest.raises(gq.InvalidArgumentError, match="save_checkpoint"):
        states.set_state_dict(*resumed, model_state_dict=model.state_dict(), optim_state_dict=saved)


def test_setting_the_state_of_a_keyed_table_works_unless_the_model_is_wrapped():
    saved = train(*start(gqt.KeyedEmbedding(4), gqt.optim.SGD))[0].state_dict()
    model, _ = start(gqt.KeyedEmbedding(4), gqt.optim.SGD)
    states.set_model_state_dict(model, saved)
    torch.testing.assert_close(model.state_dict(), saved)
    with pytest.raises(RuntimeError, match="save_checkpoint"):
        states.set_model_state_dict(torch.compile(model, backend="eager"), saved)
