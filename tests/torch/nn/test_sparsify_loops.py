"""The training loops of pykeen, Lightning and transformers give the same results with and without `sparsify`."""

import functools

import pytest

import gradquorum as gq
from tests.manual import block

torch = pytest.importorskip("torch")
is_deferring = pytest.importorskip("tests.torch.weights.programs").is_deferring
nn, gqt = torch.nn, gq.torch

# These libraries warn about their own and each other's settings.
pytestmark = [pytest.mark.filterwarnings("ignore"), pytest.mark.usefixtures("offline_in_float64")]

WAYS = (functools.partial(gqt.sparsify, min_numel=1), gqt.optim), (lambda model: model, torch.optim)
WORDS = (2000 ** torch.rand(64, 5, generator=torch.Generator().manual_seed(0))).long()
EXAMPLES = [{"words": words, "labels": words[0] % 2} for words in WORDS]


@pytest.fixture
def deferral_history():
    """A list that records, after each step of a sparsified model, whether its first table has deferred updates."""
    from torch.optim.optimizer import register_optimizer_step_post_hook

    def note(optimizer, *_):
        tables = [one for one in optimizer.param_groups[0]["params"] if type(one) is not nn.Parameter]
        if tables:
            answers.append(is_deferring(tables[0]))

    answers = []
    with register_optimizer_step_post_hook(note):
        yield answers


@pytest.fixture
def always_defer(monkeypatch):
    """Defer updates however many rows are touched, because a batch touches many of the 14 entities in Nations."""
    monkeypatch.setattr("gradquorum.torch.weights.sparsified.weight._MOST_TOUCHED", 1)


def test_pykeen_pipeline_with_evaluation_gives_the_same_results(deferral_history, always_defer):
    pipeline = pytest.importorskip("pykeen.pipeline").pipeline
    from pykeen.datasets import Nations
    from pykeen.models import ERMLP

    data, results = Nations(), []
    few = data.training.clone_and_exchange_triples(data.training.mapped_triples[::20])
    for change, optim in WAYS:
        model = change(ERMLP(triples_factory=few, embedding_dim=8, random_seed=0))
        result = pipeline(
            training=few,
            testing=data.testing,
            model=model,
            optimizer=optim.Adam,
            random_seed=0,
            device="cpu",
            training_kwargs={"num_epochs": 2, "batch_size": 4},
            use_tqdm=False,
        )
        results.append((result.losses, result.get_metric("mrr"), model.state_dict()))
    torch.testing.assert_close(*results)
    assert sum(deferral_history) >= 36


def test_pykeen_hyperparameter_search_accepts_our_optimizer():
    search = pytest.importorskip("pykeen.hpo").hpo_pipeline
    options = {"model_kwargs": {"embedding_dim": 4}, "training_kwargs": {"num_epochs": 1, "batch_size": 2048}}
    result = search(dataset="Nations", model="DistMult", optimizer=gqt.optim.Adam, n_trials=1, device="cpu", **options)
    assert "optimizer.lr" in result.study.best_params and result.study.best_value > 0


def test_pykeen_models_give_the_same_results_on_nations(deferral_history, always_defer):
    resolver = pytest.importorskip("pykeen.models").model_resolver
    from pykeen.datasets import Nations
    from pykeen.datasets.nations import NationsLiteral

    def train(model, optim):
        torch.manual_seed(0)
        # With a smaller eps, Adam amplifies rounding errors in gradients that should be zero.
        optimizer = optim.Adam(model.get_grad_params(), 0.01, eps=1e-4)
        for batch in triples[::80].split(4):
            optimizer.zero_grad()
            (nn.functional.softplus(model.score_hrt(batch)).mean() + model.collect_regularization_term()).backward()
            optimizer.step()
            model.post_parameter_update()
        return model.predict_t(triples[:2, :2]), model.state_dict()

    literal, inverse = NationsLiteral().training, Nations(create_inverse_triples=True).training
    triples = inverse.mapped_triples
    # The excluded models have no parameters, need a second graph, or fail in pykeen's own constructor.
    kinds = [
        kind
        for kind in resolver
        if not any(word in kind.__name__ for word in ("Inductive", "Fixed", "Baseline", "Gated"))
    ]
    for kind in kinds:
        options = {
            "triples_factory": inverse if kind.__name__ in ("CompGCN", "NodePiece") else literal,
            "random_seed": 0,
        }
        if kind.__name__ in ("ConvKB", "NTN", "TuckER", "RGCN", "ConvE"):
            options["embedding_dim"] = 16
        dtype = torch.float32 if kind.__name__ == "RGCN" else torch.float64  # Its edge weights are always float32.
        results = [train(change(kind(**options).to(dtype)), optim) for change, optim in WAYS]
        torch.testing.assert_close(*results, msg=lambda message, kind=kind: f"{kind.__name__}: {message}")
    print(len(kinds), "models")
    assert len(kinds) >= 35 and any(deferral_history)


class Classifier(nn.Module):
    def __init__(self, num_words=2000):
        super().__init__()
        torch.manual_seed(0)
        self.words, self.head = nn.EmbeddingBag(num_words, 4), nn.Linear(4, 2)

    def forward(self, words, labels):
        logits = self.head(self.words(words))
        return {"loss": nn.functional.cross_entropy(logits, labels), "logits": logits}


def test_lightning_with_clipping_accumulation_and_resuming_gives_the_same_results(tmp_path, deferral_history):
    lightning = pytest.importorskip("lightning")

    class Module(lightning.LightningModule):
        def __init__(self, optim):
            super().__init__()
            self.model, self.make_optimizer = Classifier(), optim.AdamW

        def training_step(self, batch):
            return self.model(**batch)["loss"]

        validation_step = training_step

        def configure_optimizers(self):
            optimizer = self.make_optimizer(self.parameters(), 0.05)
            return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)]

    states, loader = [], torch.utils.data.DataLoader(EXAMPLES, 4)
    for change, optim in WAYS:
        checkpoint = None
        for num_epochs in 2, 4:
            trainer = lightning.Trainer(
                max_epochs=num_epochs,
                gradient_clip_val=0.1,
                accumulate_grad_batches=2,
                accelerator="cpu",
                default_root_dir=tmp_path / optim.__name__,
                logger=False,
                enable_progress_bar=False,
            )
            module = change(Module(optim))
            trainer.fit(module, loader, loader, ckpt_path=checkpoint)
            checkpoint = trainer.checkpoint_callback.best_model_path
        states.append(module.state_dict())
    torch.testing.assert_close(*states)
    assert deferral_history == [False, *[True] * 7] * 4  # Each epoch begins after a save.


def test_transformers_trainer_with_an_embedding_bag_gives_the_same_results(tmp_path, deferral_history):
    transformers, results = pytest.importorskip("transformers"), []
    for change, optim in WAYS:
        arguments = transformers.TrainingArguments(
            tmp_path / optim.__name__,
            num_train_epochs=2,
            max_grad_norm=0.1,
            save_steps=8,
            use_cpu=True,
            report_to=[],
            disable_tqdm=True,
        )
        model = change(Classifier())
        trainer = transformers.Trainer(
            model, arguments, train_dataset=EXAMPLES, optimizers=(optim.AdamW(model.parameters(), 0.05), None)
        )
        results.append((trainer.train().training_loss, trainer.evaluate(EXAMPLES)["eval_loss"], model.state_dict()))
    torch.testing.assert_close(*results)
    assert deferral_history == [False, *[True] * 7] * 2


def training_arguments(folder):
    """Return `TrainingArguments` in which every optimizer setting differs from PyTorch's default."""
    settings = {"learning_rate": 0.05, "adam_beta1": 0.8, "adam_beta2": 0.9, "adam_epsilon": 1e-4, "weight_decay": 0.1}
    quiet = {"report_to": [], "disable_tqdm": True, "save_strategy": "no"}
    transformers = pytest.importorskip("transformers")
    return transformers.TrainingArguments(folder, num_train_epochs=1, use_cpu=True, **settings, **quiet)


@pytest.mark.parametrize("optim", [gqt.optim, torch.optim], ids=["ours", "pytorchs"])
def test_transformers_trainer_ignores_lr_betas_and_eps_when_given_an_optimizer_class(optim, tmp_path):
    """The manual warns about this behavior."""
    transformers = pytest.importorskip("transformers")
    arguments = training_arguments(tmp_path)
    trainer = transformers.Trainer(Classifier(), arguments, optimizer_cls_and_kwargs=(optim.AdamW, {}))
    trainer.create_optimizer()
    group = trainer.optimizer.param_groups[0]
    assert (group["lr"], group["betas"], group["eps"], group["weight_decay"]) == (1e-3, (0.9, 0.999), 1e-8, 0.1)


def test_documented_transformers_recipe_matches_the_default_optimizer(tmp_path, deferral_history):
    transformers = pytest.importorskip("transformers")
    num_words = 1 << 16  # The table reaches the default `min_numel`.
    plain = transformers.Trainer(Classifier(num_words), training_arguments(tmp_path), train_dataset=EXAMPLES)
    plain.train()
    names = {"Trainer": transformers.Trainer, "args": training_arguments(tmp_path), "data": EXAMPLES}
    names["model"] = Classifier(num_words)
    exec(block("optimizers-transformers"), names)
    names["trainer"].train()
    assert deferral_history == [False, *[True] * 7]
    torch.testing.assert_close(names["model"].state_dict(), plain.model.state_dict())
