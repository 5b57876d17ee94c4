"""The training programs. Each uses its library's defaults, unless its docstring says otherwise.

Each function imports its library, reads the data, and returns the function to time. That function trains, and passes
each held-out metric to its argument. `share` is the fraction of the training examples to use.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import numpy as np

from benchmarks.real_data import data
from benchmarks.trainers.programs import patch_for_recbole

Training = Callable[[Callable[[float], None]], None]

NUM_SLICES = 10
"""The click models train for half an epoch. We fit it in slices, so that their trainers validate in between."""


def _slices(examples: data.Examples, share: float) -> list[data.Examples]:
    parts = np.array_split(np.arange(int(share * len(examples.labels) / 2)), NUM_SLICES)
    return [examples.select(part) for part in parts]


def recbole_bpr(share: float, seed: int) -> Training:
    """Prepare BPR for 8 epochs. Every second one ranks all products for each household, in batches of 64."""
    patch_for_recbole()
    from recbole.config import Config
    from recbole.data import create_dataset, data_preparation
    from recbole.model.general_recommender import BPR
    from recbole.trainer import Trainer
    from recbole.utils import init_seed

    pairs = data.purchases()
    Path("purchases").mkdir()
    header = "user_id:token\titem_id:token"
    np.savetxt("purchases/purchases.inter", pairs[: int(share * len(pairs))], "%d", "\t", header=header, comments="")
    settings = {
        "data_path": ".",
        "epochs": 8,
        "eval_step": 2,
        "eval_batch_size": 64 * len(np.unique(pairs[:, 1])),
        "eval_args": {"split": {"RS": [0.9, 0.05, 0.05]}},
        "valid_metric": "NDCG@10",
        "gpu_id": "",
    }
    config = Config("BPR", "purchases", config_dict=settings)
    dataset = create_dataset(config)
    training, held_out, _ = data_preparation(config, dataset)
    init_seed(seed, True)
    trainer = Trainer(config, BPR(config, dataset))
    return lambda record: trainer.fit(training, held_out, callback_fn=lambda epoch, score: record(score))


def rechub_deepfm(share: float, seed: int) -> Training:
    """Prepare DeepFM with the sizes of the library's Criteo example. Its Adam has weight decay."""
    from torch.utils.data import DataLoader
    from torch_rechub.basic.features import SparseFeature
    from torch_rechub.models.ranking import DeepFM
    from torch_rechub.trainers import CTRTrainer
    from torch_rechub.utils.data import TorchDataset

    def loader(examples: data.Examples) -> DataLoader:
        return DataLoader(TorchDataset(dict(zip(data.FIELDS, examples.ids.T, strict=True)), examples.labels), 256)

    training, held_out, sizes = data.discounts()
    features = [SparseFeature(field, size, 16) for field, size in zip(data.FIELDS, sizes, strict=True)]
    trainer = CTRTrainer(DeepFM(features, features, {"dims": [256, 128], "dropout": 0.2}), n_epoch=1)

    def train(record: Callable[[float], None]) -> None:
        for part in _slices(training, share):
            trainer.fit(loader(part))
            record(trainer.evaluate(trainer.model, loader(held_out)))

    return train


def deepctr_deepfm(share: float, seed: int, *, uses_recipe: bool) -> Training:
    """Prepare DeepFM with Adam. Its loss has an L2 penalty, which the manual's recipe turns into weight decay."""
    sys.modules["deepctr_torch.utils"] = mock.Mock()  # This module only checks online for updates.
    import torch
    from deepctr_torch.inputs import SparseFeat
    from deepctr_torch.models import DeepFM

    training, held_out, sizes = data.discounts()
    columns = [SparseFeat(field, size) for field, size in zip(data.FIELDS, sizes, strict=True)]
    if uses_recipe:
        model = DeepFM(columns, columns, l2_reg_embedding=0, l2_reg_linear=0, seed=seed)
        penalized = [*model.embedding_dict.parameters(), *model.linear_model.parameters()]
        others = [one for one in model.parameters() if one not in set(penalized)]
        optimizer = torch.optim.Adam([{"params": penalized, "weight_decay": 2e-5}, {"params": others}])
    else:
        model, optimizer = DeepFM(columns, columns, seed=seed), "adam"
    model.compile(optimizer, "binary_crossentropy", metrics=["auc"])

    def train(record: Callable[[float], None]) -> None:
        for part in _slices(training, share):
            validation = list(held_out.ids.T), held_out.labels
            history = model.fit(list(part.ids.T), part.labels, verbose=0, validation_data=validation).history
            record(history["val_auc"][-1])

    return train


def skorch_text(share: float, seed: int) -> Training:
    """Prepare a classifier on the mean of a text's rows, as in fastText. It trains for 4 epochs, with Adam."""
    import torch
    from skorch import NeuralNetClassifier
    from skorch.callbacks import Callback
    from skorch.dataset import ValidSplit
    from torch import nn

    examples = data.glosses()
    ids, labels = examples.select(slice(int(share * len(examples.labels))))
    table = nn.EmbeddingBag(data.NUM_BUCKETS, 16, padding_idx=0)
    nn.init.uniform_(table.weight[1:], -1 / 16, 1 / 16)
    net = NeuralNetClassifier(
        nn.Sequential(table, nn.Linear(16, 45)),
        criterion=nn.CrossEntropyLoss,
        optimizer=torch.optim.Adam,
        lr=0.003,
        max_epochs=4,
        train_split=ValidSplit([np.split(np.arange(len(ids)), [len(ids) * 9 // 10])]),
    )

    def train(record: Callable[[float], None]) -> None:
        class Recording(Callback):
            def on_epoch_end(self, net: NeuralNetClassifier, **_: object) -> None:
                record(net.history[-1, "valid_acc"])

        net.set_params(callbacks=[Recording()]).fit(ids, labels)

    return train


class Program(NamedTuple):
    package: str
    model: str
    metric: str
    prepare: Callable[[float, int], Training]


PROGRAMS = {
    "recbole": Program("recbole", "BPR", "NDCG@10", recbole_bpr),
    "skorch": Program("skorch", "text classifier", "accuracy", skorch_text),
    "torch-rechub": Program("torch-rechub", "DeepFM", "AUC", rechub_deepfm),
    "deepctr": Program("deepctr-torch", "DeepFM", "AUC", functools.partial(deepctr_deepfm, uses_recipe=False)),
    "deepctr-recipe": Program(
        "deepctr-torch", "DeepFM, recipe", "AUC", functools.partial(deepctr_deepfm, uses_recipe=True)
    ),
}
