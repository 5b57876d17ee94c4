"""Skip-gram with negative sampling in plain NumPy: the loss and its gradients.

This module does not depend on workers or accumulators. Its gradients are *raw* (uncoalesced), like those of an
embedding layer: one row per lookup, in lookup order, with an id repeated as often as it was looked up.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from gradquorum.cli.demo.corpus import Ids

Floats = npt.NDArray[np.float32]
Rows = Mapping[str, Floats]  # The rows for a batch's ids, by table.
RawGradient = tuple[Ids, Floats]  # Unsorted ids with repeats [n], and their rows [n, dim].


@dataclass(frozen=True)
class Batch:
    """The ids that one batch looks up.

    Attributes:
        centers: the center word of each example `[batch]`.
        targets: each example's true context word, followed by its negative samples `[batch, 1 + num_negatives]`.
    """

    centers: Ids
    targets: Ids

    @property
    def ids(self) -> dict[str, Ids]:
        """The ids by table. Each word has one vector as a center (`input`), and one as a context word (`output`)."""
        return {"input": self.centers, "output": self.targets}


class NegativeSampler:
    """Draws words in proportion to count ** 0.75, as word2vec does."""

    def __init__(self, counts: Ids, num_negatives: int = 5) -> None:
        self._cumulative = np.cumsum(counts**0.75)
        self._num_negatives = num_negatives

    def batch(self, pairs: Ids, rng: np.random.Generator) -> Batch:
        """Sample negatives for `pairs`, which has shape `[batch, 2]`, and return the batch."""
        uniform = rng.random((len(pairs), self._num_negatives)) * self._cumulative[-1]
        negatives = np.searchsorted(self._cumulative, uniform, side="right")
        return Batch(pairs[:, 0], np.concatenate([pairs[:, 1:], negatives], axis=1))


def loss(rows: Rows) -> float:
    """Return the mean loss of a batch.

    A score is the dot product of a center word's vector and a target word's vector. The loss of one example is
    `-log(sigmoid(score))` for its true context word, plus `-log(sigmoid(-score))` for each negative sample.
    """
    scores = _scores(rows)
    scores[:, 0] *= -1
    return float(np.logaddexp(0, scores).sum(axis=1, dtype=np.float64).mean())


def gradients(batch: Batch, rows: Rows) -> dict[str, RawGradient]:
    """Return the gradient of `loss`: for each table, the ids that were looked up and one row per lookup."""
    centers, targets = rows["input"], rows["output"]
    errors = 0.5 + 0.5 * np.tanh(0.5 * _scores(rows))  # sigmoid(score)
    errors[:, 0] -= 1  # The derivative of the loss with respect to a score is sigmoid(score) - label.
    errors /= len(batch.centers)
    center_rows = np.matmul(errors[:, None, :], targets)[:, 0, :]
    target_rows = errors[:, :, None] * centers[:, None, :]
    return {
        "input": (batch.centers, center_rows),
        "output": (batch.targets.ravel(), target_rows.reshape(-1, centers.shape[1])),
    }


def _scores(rows: Rows) -> Floats:
    scores: Floats = np.matmul(rows["output"], rows["input"][:, :, None])[:, :, 0]
    return scores


@dataclass(frozen=True)
class WordVectors:
    """The result of training: the `input` table, `[words, dim]`."""

    input: Floats

    def centered(self) -> Floats:
        """Return the input vectors minus their mean, which carries no information about individual words."""
        vectors: Floats = self.input - self.input.mean(axis=0)
        return vectors

    def nearest(self, word: int, num: int) -> list[int]:
        """Return the `num` words whose centered vectors have the highest cosine similarity to that of `word`."""
        vectors = self.centered()
        vectors /= np.linalg.norm(vectors, axis=1, keepdims=True) + 1e-12
        order = np.argsort(-(vectors @ vectors[word]), kind="stable")
        return [int(i) for i in order if i != word][:num]
