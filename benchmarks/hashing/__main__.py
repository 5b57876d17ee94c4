"""The tutorial's model with keyed vs. hashed tables of equal memory: `python -m benchmarks.hashing [DATA]`."""

import contextlib
import io
import sys
import tempfile
from pathlib import Path

import torch
from torch import Tensor, nn

sys.path.append(str(Path(__file__).parents[2] / "examples"))  # The example imports its reader from its own folder.
from examples import wordnet

SEEDS = range(3)
ROW_BYTES = 2 * 4 * wordnet.DIM  # This is a float32 row and its Adagrad state.
KEY_BYTES = 45  # A keyed table needs this much extra memory per id.


class HashedEmbedding(nn.Embedding):
    """A table that uses the hashing trick. It has the memory and initializer of a keyed table with `num_ids` ids."""

    def __init__(self, num_ids: int) -> None:
        super().__init__(num_ids * (ROW_BYTES + KEY_BYTES) // ROW_BYTES, wordnet.DIM, sparse=True)
        nn.init.uniform_(self.weight, -0.05, 0.05)

    def forward(self, ids: Tensor) -> Tensor:
        return super().forward(ids % self.num_embeddings)  # The ids are already hashes.


def trained_auc(data: wordnet.Data, *, hashed: bool) -> float:
    model = wordnet.Model()
    if hashed:
        model.nouns, model.kinds = (HashedEmbedding(len(ids.unique())) for ids in data.training.T)
    with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()):
        wordnet.train(model, data, Path(folder, "checkpoint"))
    return wordnet.auc(model, data)


def main(path: str | Path = wordnet.WORDNET) -> None:
    kinds_of = wordnet.read_kinds(Path(path))
    for seed in SEEDS:
        torch.manual_seed(seed)
        data = wordnet.split(kinds_of)
        keyed, hashed = trained_auc(data, hashed=False), trained_auc(data, hashed=True)
        print(f"seed {seed}: held-out AUC keyed {keyed:.3f}, hashed {hashed:.3f}", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
