"""Under `enable`, pykeen, Lightning and transformers train with deferred updates, and give the same results.

The programs never use gradquorum themselves, and their tables reach the default size thresholds.
"""

import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
nn, gqt = torch.nn, gq.torch

# These libraries warn about their own and each other's settings.
pytestmark = [pytest.mark.filterwarnings("ignore"), pytest.mark.usefixtures("offline_in_float64")]

SHAPE = ROWS, WIDTH = 1 << 16, 16
IDS = (ROWS ** torch.rand(64, 3, generator=torch.Generator().manual_seed(0))).long()
EXAMPLES = [{"input_ids": ids, "labels": ids[0] % 2} for ids in IDS]
BATCH_SIZE, NUM_EPOCHS = 8, 2
NUM_STEPS = NUM_EPOCHS * len(IDS) // BATCH_SIZE


def check_same_with_deferred_updates(program, folder, name):
    torch.compiler.reset()
    torch.manual_seed(0)
    expected = program(folder / "plain")
    gqt.explain(clear=True)
    torch.manual_seed(0)
    with gqt.enable(quiet=True):
        torch.testing.assert_close(program(folder / "enabled"), expected)
    (table,) = gqt.explain(clear=True).tables
    assert (table.name, table.shape, table.num_steps) == (name, SHAPE, NUM_STEPS)
    assert table.num_quick_steps >= NUM_STEPS - NUM_EPOCHS, table  # An epoch may begin with a full update.
    assert 0 < table.touched_share <= 3 * BATCH_SIZE / ROWS


def test_pykeen_pipeline_with_early_stopping_gives_the_same_results(tmp_path):
    pipeline = pytest.importorskip("pykeen.pipeline").pipeline
    from pykeen.triples import CoreTriplesFactory

    triples = IDS % torch.tensor([ROWS, 4, ROWS])
    training, held_out = (CoreTriplesFactory(part, ROWS, 4) for part in (triples, triples[:2].flip(1)))

    def program(folder):
        result = pipeline(
            training=training,
            validation=held_out,
            testing=held_out,
            model="ComplEx",
            model_kwargs={"embedding_dim": WIDTH // 2},
            training_kwargs={"num_epochs": NUM_EPOCHS, "batch_size": BATCH_SIZE},
            stopper="early",
            stopper_kwargs={"frequency": 1},
            random_seed=0,
            device="cpu",
            use_tqdm=False,
        )
        result.save_to_directory(folder)
        saved = torch.load(folder / "trained_model.pkl", weights_only=False)
        return result.losses, result.get_metric("mean_rank"), saved.state_dict()

    check_same_with_deferred_updates(program, tmp_path, "entity_representations.0._embeddings.weight")


@pytest.mark.long
def test_lightning_with_clipping_and_resuming_gives_the_same_results(tmp_path):
    lightning = pytest.importorskip("lightning")

    class Classifier(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.words, self.head = nn.EmbeddingBag(*SHAPE), nn.Linear(WIDTH, 2)

        def training_step(self, batch):
            return nn.functional.cross_entropy(self.head(self.words(batch["input_ids"])), batch["labels"])

        def validation_step(self, batch):
            self.log("loss", self.training_step(batch))

        def configure_optimizers(self):
            optimizer = torch.optim.AdamW(self.parameters(), 0.05)
            return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]

    def program(folder):
        loader, path = torch.utils.data.DataLoader(EXAMPLES, BATCH_SIZE), None
        for num_epochs in 1, NUM_EPOCHS:
            trainer = lightning.Trainer(
                max_epochs=num_epochs,
                gradient_clip_val=0.1,
                accelerator="cpu",
                default_root_dir=folder,
                logger=False,
                enable_progress_bar=False,
            )
            trainer.fit(Classifier(), loader, loader, ckpt_path=path)
            path = trainer.checkpoint_callback.best_model_path
        saved = torch.load(path, weights_only=True)
        return trainer.callback_metrics["loss"], saved["state_dict"], saved["optimizer_states"][0]["state"]

    check_same_with_deferred_updates(program, tmp_path, "words.weight")


def test_transformers_trainer_with_its_default_optimizer_gives_the_same_results(tmp_path):
    transformers = pytest.importorskip("transformers")
    bert = transformers.BertForSequenceClassification

    def program(folder):
        config = transformers.BertConfig(
            vocab_size=ROWS, hidden_size=WIDTH, num_hidden_layers=1, num_attention_heads=1, intermediate_size=8
        )
        arguments = transformers.TrainingArguments(
            folder,
            num_train_epochs=NUM_EPOCHS,
            per_device_train_batch_size=BATCH_SIZE,
            learning_rate=0.01,
            eval_strategy="epoch",
            save_strategy="epoch",
            use_cpu=True,
            report_to=[],
            disable_tqdm=True,
        )
        trainer = transformers.Trainer(bert(config), arguments, train_dataset=EXAMPLES, eval_dataset=EXAMPLES)
        losses = trainer.train().training_loss, trainer.evaluate()["eval_loss"]
        last = folder / f"checkpoint-{NUM_STEPS}"
        state = torch.load(last / "optimizer.pt", weights_only=True)["state"]
        return losses, bert.from_pretrained(last).state_dict(), state

    check_same_with_deferred_updates(program, tmp_path, "bert.embeddings.word_embeddings.weight")
