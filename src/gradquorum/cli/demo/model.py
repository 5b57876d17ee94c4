"""Skip-gram with negative sampling in plain NumPy: the loss and its gradients.

Nothing here knows of workers or accumulators. Gradients come out *raw*, as any embedding layer makes them:
one row per look-up, in the order of the look-ups, the same id as often as it was looked up.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from gradquorum.cli.demo.corpus import Ids

Floats = npt.NDArray[np.float32]
Rows = Mapping[str, Floats]  # by table, the rows of a batch's ids
RawGradient = tuple[Ids, Floats]  # ids [n], unsorted and repeated; rows [n, dim]


@dataclass(frozen=True)
class Batch:
    """Look-ups of one batch.

    Attributes:
        centers: the word whose neighbours are asked for `[batch]`.
        targets: its true neighbour, then words drawn at random `[batch, 1 + num_negatives]`.
    """

    centers: Ids
    targets: Ids

    @property
    def ids(self) -> dict[str, Ids]:
        """The ids by table: a word has one vector as a center (`input`), and one as a neighbour (`output`)."""
        return {"input": self.centers, "output": self.targets}


class NegativeSampler:
    """Draws words in proportion to count ** 0.75, as word2vec does."""

    def __init__(self, counts: Ids, num_negatives: int = 5) -> None:
        self._cumulative = np.cumsum(counts**0.75)
        self._num_negatives = num_negatives

    def batch(self, pairs: Ids, rng: np.random.Generator) -> Batch:
        """Put `pairs` `[batch, 2]` together with negatives."""
        uniform = rng.random((len(pairs), self._num_negatives)) * self._cumulative[-1]
        negatives = np.searchsorted(self._cumulative, uniform, side="right")
        return Batch(pairs[:, 0], np.concatenate([pairs[:, 1:], negatives], axis=1))

    def batches(self, pairs: Ids, size: int, rng: np.random.Generator) -> Iterator[Batch]:
        """Go through `pairs` again and again, in a new order each time, for ever; all batches are full."""
        while True:
            order = rng.permutation(len(pairs))
            for start in range(0, len(pairs) - size + 1, size):
                yield self.batch(pairs[order[start : start + size]], rng)


def loss(rows: Rows) -> float:
    """Return the mean over a batch of -log sigmoid(true score) - sum of log sigmoid(-false score)."""
    scores = _scores(rows)
    scores[:, 0] *= -1
    return float(np.logaddexp(0, scores).sum(axis=1, dtype=np.float64).mean())


def gradients(batch: Batch, rows: Rows) -> dict[str, RawGradient]:
    """Return the gradient of `loss`: for each table the ids looked up and one row per look-up."""
    centers, targets = rows["input"], rows["output"]
    errors = 0.5 + 0.5 * np.tanh(0.5 * _scores(rows))  # sigmoid(score)
    errors[:, 0] -= 1  # the derivative of the loss by a score is sigmoid(score) - label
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
    """The result of a training: the table `input`, `[words, dim]`."""

    input: Floats

    def centered(self) -> Floats:
        """Return the result of the training: the input vectors minus their mean, which says nothing about a word."""
        vectors: Floats = self.input - self.input.mean(axis=0)
        return vectors

    def nearest(self, word: int, num: int) -> list[int]:
        """Return the `num` words whose centered vectors have the largest cosine with that of `word`."""
        vectors = self.centered()
        vectors /= np.linalg.norm(vectors, axis=1, keepdims=True) + 1e-12
        order = np.argsort(-(vectors @ vectors[word]), kind="stable")
        return [int(i) for i in order if i != word][:num]
