"""Train a Keras model with a large embedding. Only the import of its optimizers comes from gradquorum.

    python examples/keras_wordnet.py [--plain]

The model reads a noun's definition, and predicts its category, such as animal or food.
docs/keras.md describes the optimizers. The program needs wordnet_data.py.
The data's license is at the top of its file:
WordNet 3.0 Copyright 2006 by Princeton University. All rights reserved.
"""

import argparse
import itertools
import re
import time
import zlib
from pathlib import Path

import keras
import numpy as np
from wordnet_data import WORDNET, read_nouns

from gradquorum.keras import optimizers

ROWS, DIM, WORDS, CATEGORIES = 500_000, 32, 8, 26
BATCH_SIZE = 256


def ids_of(definition):
    """Hash the first words of a definition, and their bigrams, to rows of the table."""
    words = (re.findall(r"\w+", definition.lower()) + [""] * WORDS)[:WORDS]
    bigrams = map(" ".join, itertools.pairwise(["", *words]))
    return [zlib.crc32(text.encode()) % ROWS for text in (*words, *bigrams)]


def read_examples(path):
    """Return the ids and the category of each noun, shuffled."""
    nouns = read_nouns(path)
    np.random.default_rng(0).shuffle(nouns)
    ids = [ids_of(noun.definition) for noun in nouns]
    categories = [noun.category - 3 for noun in nouns]  # WordNet numbers the nouns' categories from 3.
    return np.array(ids), np.array(categories)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--data", type=Path, default=WORDNET, help="WordNet's data.noun (default: %(default)s)")
    parser.add_argument("--epochs", type=int, default=3, help="number of epochs (default: %(default)s)")
    parser.add_argument("--plain", action="store_true", help="use Keras's own optimizers, which takes minutes")
    args = parser.parse_args()
    ids, categories = read_examples(args.data)
    held_out = len(ids) // 10
    if not held_out:
        parser.error(f"--data: expected 10 or more nouns, got {len(ids)} in {args.data}")

    keras.utils.set_random_seed(0)
    model = keras.Sequential(
        [
            keras.Input([2 * WORDS], dtype="int64"),
            keras.layers.Embedding(ROWS, DIM),
            keras.layers.GlobalAveragePooling1D(),
            keras.layers.Dense(CATEGORIES, "softmax"),
        ]
    )
    adam = keras.optimizers.Adam if args.plain else optimizers.Adam
    model.compile(adam(0.01), "sparse_categorical_crossentropy", metrics=["accuracy"])

    started = time.perf_counter()
    model.fit(ids[held_out:], categories[held_out:], BATCH_SIZE, args.epochs, shuffle=False, verbose=2)
    seconds = time.perf_counter() - started
    loss, accuracy = model.evaluate(ids[:held_out], categories[:held_out], BATCH_SIZE, verbose=0)
    print(f"trained in {seconds:.1f} s; held-out loss {loss:.4f}; held-out accuracy {accuracy:.3f}")


if __name__ == "__main__":
    main()
