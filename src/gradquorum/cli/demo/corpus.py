"""The demo's training text: its words, vocabulary and skip-gram pairs."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass

import numpy as np
import numpy.typing as npt

from gradquorum.cli.demo.words import lacks_spaces, split_words

Ids = npt.NDArray[np.int64]

MIN_COUNT = 10
MIN_WORDS = 500  # The minimum number of in-vocabulary tokens. A shorter text is too small to train on.
MIN_VOCABULARY = 20


class TextError(ValueError):
    """The text cannot be used. The message is a single line for the user."""


@dataclass(frozen=True)
class Corpus:
    """A text as ids into its vocabulary, which is sorted by descending frequency.

    Attributes:
        words: the vocabulary, indexed by id.
        counts: the number of occurrences of each word, `[num_words]`, in descending order.
        ids: the text as word ids, `[length]`. Out-of-vocabulary words are omitted.
    """

    words: list[str]
    counts: Ids
    ids: Ids

    @classmethod
    def from_text(cls, text: str) -> Corpus:
        """Split `text` into lowercase words, and keep the words that are frequent enough to train.

        A word must occur `MIN_COUNT` times. The threshold is lower for a short text, but never below 2.

        Raises:
            TextError: too few words or too few distinct words remain, or the text has no spaces between words.
        """
        found = split_words(text)
        counts = Counter(found)
        if lacks_spaces(counts):
            raise TextError(
                "the text has no spaces between its words, as is usual in Chinese, Japanese or Thai; insert them with "
                "a word segmenter, such as jieba, MeCab or PyThaiNLP"
            )
        min_count = min(max(len(found) // 5000, 2), MIN_COUNT)
        frequent = [(word, count) for word, count in counts.most_common() if count >= min_count]
        id_of = {word: i for i, (word, _) in enumerate(frequent)}
        ids = np.array([id_of[word] for word in found if word in id_of], dtype=np.int64)
        if len(ids) < MIN_WORDS or len(frequent) < MIN_VOCABULARY:
            raise TextError(
                f"the text is too short: {len(ids)} words and {len(frequent)} different ones that occur "
                f"{min_count} times or more; {MIN_WORDS} and {MIN_VOCABULARY} are needed"
            )
        return cls([word for word, _ in frequent], np.array([count for _, count in frequent]), ids)

    def skip_gram_pairs(self, rng: np.random.Generator, *, window: int = 8, threshold: float = 1e-3) -> Ids:
        """Return shuffled `(center, context)` pairs of nearby words, `[num_pairs, 2]`.

        As in word2vec, frequent words are subsampled before pairing: a word with frequency f is kept with probability
        sqrt(threshold / f). In a small vocabulary all words are frequent, so most of the text would be dropped. To
        prevent that, `threshold` is raised to at least the mean frequency. A pair at distance d is kept with
        probability (window - d + 1) / window, so that closer words have more weight.

        Source: Mikolov et al. 2013, "Distributed Representations of Words and Phrases", section 2.3.
        """
        threshold = max(threshold, 1 / len(self.words))
        stay = np.sqrt(threshold * self.counts.sum() / self.counts)
        text = self.ids[rng.random(len(self.ids)) < stay[self.ids]]
        parts = []
        for distance in range(1, window + 1):
            left, right = text[:-distance], text[distance:]
            kept = rng.random(len(left)) < (window - distance + 1) / window
            parts += [np.stack([left, right], 1)[kept], np.stack([right, left], 1)[kept]]
        pairs = np.concatenate(parts)
        return pairs[rng.permutation(len(pairs))]


def python_documentation() -> str:
    """Return the documentation text that every CPython ships, about 60,000 words.

    Raises:
        TextError: this Python installation does not include the text.
    """
    try:
        from pydoc_data.topics import topics
    except ImportError:
        raise TextError("this Python ships without pydoc_data.topics; pass your own text file") from None
    return "\n".join(topics.values())
