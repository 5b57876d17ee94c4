"""Models with keyed tables can be saved and reloaded with the common libraries."""

import warnings

import pytest

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")


def library(name):
    with warnings.catch_warnings(action="ignore"):
        return pytest.importorskip(name)


class Tables(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.waiting = gqt.KeyedEmbeddingBag(2, admit_after=2)
        self.plain = gqt.KeyedEmbedding(2)
        self.unused = gqt.KeyedEmbedding(2, admit_after=2)

    def forward(self, ids):
        return self.plain(ids).square().sum() + self.waiting(ids[None]).square().sum()


def train(model, optimizer):
    optimizer.zero_grad()
    model(torch.tensor([3, 2**60])).backward()
    optimizer.step()


def trained():
    model = Tables()
    train(model, gqt.optim.SGD(model.parameters(), 0.1))
    return model


def assert_same(model, other):
    torch.testing.assert_close(model.state_dict(), other.state_dict(), rtol=0, atol=0)


@pytest.mark.linux
def test_accelerate_saves_all_tensors_and_resumes(tmp_path):
    def prepare():
        accelerator = library("accelerate").Accelerator(cpu=True)
        model = Tables()
        return accelerator, *accelerator.prepare(model, gqt.optim.SparseAdam(model.parameters(), 0.1))

    accelerator, model, optimizer = prepare()
    train(model, optimizer)
    accelerator.save_state(tmp_path)
    train(model, optimizer)
    accelerator, resumed, optimizer = prepare()
    accelerator.load_state(tmp_path)
    train(resumed, optimizer)
    assert_same(resumed, model)
    assert library("safetensors.torch").load_file(tmp_path / "model.safetensors").keys() == model.state_dict().keys()


@pytest.mark.linux
def test_only_empty_tensors_may_be_missing_from_a_state_dict():
    model = trained()
    state = {key: one for key, one in model.state_dict().items() if one.numel() or key == "waiting.ids"}
    loaded = Tables()
    loaded.load_state_dict(state)
    assert_same(loaded, model)
    for lacking in "waiting.pending_last", "waiting.pending", ("plain.ids", "plain.weight", "plain.last"):
        with pytest.raises(RuntimeError, match="the state of this keyed table lacks"):
            loaded.load_state_dict({key: one for key, one in state.items() if not key.startswith(lacking)})


@pytest.mark.linux
def test_safetensors_saves_and_loads_keyed_tables(tmp_path):
    model = trained()
    library("safetensors.torch").save_model(model, tmp_path / "model")
    library("safetensors.torch").load_model(loaded := Tables(), tmp_path / "model")
    assert_same(loaded, model)


@pytest.mark.filterwarnings("ignore")
@pytest.mark.soak_only
@pytest.mark.parametrize("precision", ["32-true", "bf16-true"])
def test_lightning_resumes(precision, tmp_path):
    lightning = library("lightning")

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            torch.manual_seed(0)
            self.tables = Tables()

        def training_step(self, ids):
            return self.tables(ids)

        def configure_optimizers(self):
            return gqt.optim.SparseAdam(self.parameters(), 0.1)

    def fit(num_epochs, checkpoint=None):
        options = {"accelerator": "cpu", "precision": precision, "logger": False, "enable_checkpointing": False}
        trainer = lightning.Trainer(max_epochs=num_epochs, **options)
        trainer.fit(model := Module(), torch.utils.data.DataLoader(range(4), batch_size=2), ckpt_path=checkpoint)
        trainer.save_checkpoint(tmp_path / "last.ckpt")
        return model

    fit(1)
    assert_same(fit(3, tmp_path / "last.ckpt"), fit(3))


@pytest.mark.linux
def test_transformers_from_pretrained_raises_and_the_suggested_fix_works(tmp_path):
    transformers = library("transformers")

    class Model(transformers.PreTrainedModel):
        def __init__(self, config):
            super().__init__(config)
            self.tables = Tables()
            self.post_init()

    config = transformers.PretrainedConfig()
    model = Model(config)
    model.tables = trained()
    model.save_pretrained(tmp_path)
    with pytest.raises(AttributeError, match=r"safetensors\.torch\.load_model"):
        Model.from_pretrained(tmp_path, config=config, local_files_only=True)
    library("safetensors.torch").load_model(loaded := Model(config), tmp_path / "model.safetensors")
    assert_same(loaded, model)


def test_load_checkpoint_does_not_modify_an_earlier_optimizer_state_dict(tmp_path):
    table = torch.nn.Embedding(100_000, 4)
    optimizer = torch.optim.Adam(table.parameters())
    table(torch.tensor(0)).sum().backward()
    optimizer.step()
    gqt.save_checkpoint(tmp_path, table, optimizer)
    optimizer.step()
    kept = optimizer.state_dict()
    gqt.load_checkpoint(tmp_path, table, optimizer)
    means = [state["exp_avg"][0, 0].item() for state in (kept["state"][0], optimizer.state[table.weight])]
    assert means == pytest.approx([0.19, 0.1])
