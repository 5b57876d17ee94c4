"""One training program per library. It uses the library's default optimizer unless its docstring says otherwise.

Each function imports its library, generates the data, and returns the function to time. That function trains, validates
after each epoch, writes checkpoints into the current directory, and returns some losses and metrics.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import numpy as np

from benchmarks.trainers.data import NUM_EPOCHS, Size, clicks, texts, tokenizer

Training = Callable[[], list[float]]

FIELDS = ("user", "item")
NUM_RANKED = 2
"""pykeen and RecBole rank all rows for each held-out example, so they get only this many."""


def patch_for_recbole() -> None:
    """Add the aliases that NumPy 2 has removed, and let RecBole load its settings from its checkpoints."""
    vars(np).update(float_=np.float64, complex_=np.complex128, unicode_=np.str_)
    os.environ["TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD"] = "1"


def recbole_bpr(size: Size) -> Training:
    patch_for_recbole()
    from recbole.config import Config
    from recbole.data import create_dataset, data_preparation
    from recbole.model.general_recommender import BPR
    from recbole.trainer import Trainer

    pairs, _ = clicks(size)
    parts = {"train": pairs[: size.num_training], "valid": pairs[-NUM_RANKED:], "test": pairs[-NUM_RANKED:]}
    files = {f"{name}.inter": ["user_id:token,item_id:token", *(f"{u},{i}" for u, i in parts[name])] for name in parts}
    files |= {field: [f"{field}_id:token", *map(str, range(size.num_rows))] for field in FIELDS}
    Path("clicks").mkdir()
    for suffix, lines in files.items():
        Path(f"clicks/clicks.{suffix}").write_text("\n".join(lines))
    settings = {
        "data_path": ".",
        "field_separator": ",",
        "load_col": None,
        "benchmark_filename": list(parts),
        "embedding_size": size.width,
        "train_batch_size": size.batch_size,
        "epochs": NUM_EPOCHS,
        "gpu_id": "",
    }
    config = Config("BPR", "clicks", config_dict=settings)
    dataset = create_dataset(config)
    training, held_out, _ = data_preparation(config, dataset)
    trainer = Trainer(config, BPR(config, dataset))

    def train() -> list[float]:
        score, _ = trainer.fit(training, held_out)
        return [*trainer.train_loss_dict.values(), score]

    return train


def pykeen_transe(size: Size) -> Training:
    """Prepare TransE, which normalizes all rows after each step. The timed part includes building the model."""
    import torch
    from pykeen.pipeline import pipeline
    from pykeen.triples import CoreTriplesFactory

    pairs, labels = clicks(size)
    triples = torch.from_numpy(np.insert(pairs, 1, labels, axis=1))
    training = CoreTriplesFactory(triples[: size.num_training], size.num_rows, 2)
    held_out = CoreTriplesFactory(triples[-NUM_RANKED:], size.num_rows, 2)

    def train() -> list[float]:
        result = pipeline(
            training=training,
            validation=held_out,
            testing=held_out,
            model="TransE",
            model_kwargs={"embedding_dim": size.width},
            training_kwargs={"num_epochs": NUM_EPOCHS, "batch_size": size.batch_size},
            stopper="early",
            stopper_kwargs={"frequency": 1},
            random_seed=0,
        )
        return [*result.losses, result.get_metric("mean_rank")]

    return train


def skorch_classifier(size: Size) -> Training:
    """Prepare a classifier with one table for users and items. It uses Adam instead of skorch's default, SGD."""
    import torch
    from skorch import NeuralNetBinaryClassifier
    from skorch.callbacks import Checkpoint
    from skorch.dataset import ValidSplit
    from torch import nn

    pairs, labels = clicks(size)
    layers = nn.Flatten(), nn.Linear(2 * size.width, 64), nn.ReLU(), nn.Linear(64, 1)
    net = NeuralNetBinaryClassifier(
        nn.Sequential(nn.Embedding(size.num_rows, size.width), *layers),
        optimizer=torch.optim.Adam,
        max_epochs=NUM_EPOCHS,
        batch_size=size.batch_size,
        train_split=ValidSplit([np.split(np.arange(size.num_examples), [size.num_training])]),
        callbacks=[Checkpoint(monitor=None)],
    )
    return lambda: list(net.fit(pairs, labels).history[-1, ("train_loss", "valid_loss")])


def static_sentences(size: Size, *, saves: bool = True) -> Training:
    """Prepare a static sentence embedding model."""
    from sentence_transformers.sentence_transformer import modules

    embedding = modules.StaticEmbedding(tokenizer(size), embedding_dim=size.width)
    return _train_sentences([embedding], size, learning_rate=0.05, saves=saves)


def minilm_sentences(size: Size) -> Training:
    """Prepare a transformer of multilingual MiniLM's shape, with random weights."""
    from sentence_transformers.sentence_transformer import modules
    from transformers import BertConfig, BertModel, PreTrainedTokenizerFast

    config = BertConfig(vocab_size=size.num_rows, hidden_size=size.width, intermediate_size=4 * size.width)
    BertModel(config).save_pretrained("minilm")
    PreTrainedTokenizerFast(tokenizer_object=tokenizer(size), pad_token="[PAD]").save_pretrained("minilm")
    layers = [modules.Transformer("minilm"), modules.Pooling(size.width)]
    return _train_sentences(layers, size, learning_rate=2e-5, saves=False)


def _train_sentences(layers: list[object], size: Size, *, learning_rate: float, saves: bool) -> Training:
    """Prepare to match queries with texts. The default optimizer is already a fused AdamW."""
    import sentence_transformers as st
    from datasets import Dataset
    from sentence_transformers.sentence_transformer import losses

    documents, queries = texts(size)
    data = Dataset.from_dict({"query": queries, "document": documents})
    model = st.SentenceTransformer(modules=layers)
    trainer = st.SentenceTransformerTrainer(
        model,
        st.SentenceTransformerTrainingArguments(
            "checkpoints",
            num_train_epochs=NUM_EPOCHS,
            learning_rate=learning_rate,
            per_device_train_batch_size=size.batch_size,
            per_device_eval_batch_size=size.batch_size,
            eval_strategy="epoch",
            save_strategy="epoch" if saves else "no",
            report_to=[],
        ),
        train_dataset=data.take(size.num_training),
        eval_dataset=data.skip(size.num_training),
        loss=losses.MultipleNegativesRankingLoss(model),
    )
    return lambda: [trainer.train().training_loss, trainer.evaluate()["eval_loss"]]


def rechub_deepfm(size: Size) -> Training:
    """Prepare DeepFM, whose weight decay changes every row in every step. The trainer saves once, at the end."""
    import torch
    from torch.utils.data import DataLoader
    from torch_rechub.basic.features import SparseFeature
    from torch_rechub.models.ranking import DeepFM
    from torch_rechub.trainers import CTRTrainer

    examples = [({"user": user, "item": item}, label) for (user, item), label in zip(*clicks(size), strict=True)]
    training = DataLoader(examples[: size.num_training], size.batch_size, shuffle=True)
    held_out = DataLoader(examples[size.num_training :], size.batch_size)
    features = [SparseFeature(field, size.num_rows, size.width) for field in FIELDS]
    trainer = CTRTrainer(DeepFM(features, features, {"dims": [256, 128]}), n_epoch=NUM_EPOCHS)
    compared_tables = []
    if torch.get_default_dtype() == torch.float64:
        # The trainer casts the labels to float32.
        trainer.criterion = lambda scores, labels: torch.nn.functional.binary_cross_entropy(scores, labels.double())
        compared_tables += trainer.model.embedding.parameters()  # The AUC depends only on the order of the scores.

    def train() -> list[float]:
        trainer.fit(training, held_out)
        return [trainer.evaluate(trainer.model, held_out), *(table.norm().item() for table in compared_tables)]

    return train


def deepctr_deepfm(size: Size) -> Training:
    """Prepare DeepFM, whose loss has a penalty on all rows. The library has no default optimizer, so we use Adam."""
    sys.modules["deepctr_torch.utils"] = mock.Mock()  # This module only checks online for updates.
    from deepctr_torch.callbacks import ModelCheckpoint
    from deepctr_torch.inputs import SparseFeat
    from deepctr_torch.models import DeepFM

    pairs, labels = clicks(size)
    features = [SparseFeat(field, size.num_rows, size.width) for field in FIELDS]
    model = DeepFM(features, features)
    model.compile("adam", "binary_crossentropy", metrics=["logloss"])

    def train() -> list[float]:
        history = model.fit(
            list(pairs[: size.num_training].T),
            labels[: size.num_training],
            batch_size=size.batch_size,
            epochs=NUM_EPOCHS,
            validation_data=(list(pairs[size.num_training :].T), labels[size.num_training :]),
            callbacks=[ModelCheckpoint("model.pt")],
        ).history
        return history["loss"] + history["val_logloss"]

    return train


class Program(NamedTuple):
    model: str
    prepare: Callable[[Size], Training]
    width: int
    batch_size: int
    num_steps: int
    """The number of steps, limited by the benchmark's total running time."""
    amplifies_rounding: bool = False
    """Whether the results must also be compared in float64."""
    library: str | None = None
    """The name of the library's package, if the program has another name."""


NUM_ROWS = 820_000
PROGRAMS = {
    "recbole": Program("BPR", recbole_bpr, 64, 2048, 30),
    "pykeen": Program("TransE", pykeen_transe, 50, 256, 40),
    "skorch": Program("classifier", skorch_classifier, 32, 128, 80),
    "sentence-transformers": Program("static", static_sentences, 64, 256, 50),
    "torch-rechub": Program("DeepFM", rechub_deepfm, 16, 256, 50, amplifies_rounding=True),
    "deepctr-torch": Program("DeepFM", deepctr_deepfm, 4, 256, 80),
}
"""The programs, by the name of the library's package."""

NUM_TOKENS = 250_002
"""The vocabulary of XLM-R, which most multilingual encoders share."""
ENCODERS = {
    "static-encoder": Program(
        "static", functools.partial(static_sentences, saves=False), 256, 32, 40, library="sentence-transformers"
    ),
    "minilm": Program("MiniLM", minilm_sentences, 384, 16, 20, library="sentence-transformers"),
}
"""Text encoders with real sizes. Their steps are too slow for whole epochs, so we compare the time of a step."""
EVERY_PROGRAM = PROGRAMS | ENCODERS
