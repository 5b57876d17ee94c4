"""Read WordNet's nouns for the other examples. Keep this file in the same folder as an example that imports it.

If the data is missing or damaged, the program exits with a message. The data's license is at the top of its file:
WordNet 3.0 Copyright 2006 by Princeton University. All rights reserved.
"""

import functools
import re
from pathlib import Path
from typing import NamedTuple

WORDNET = Path("/usr/share/wordnet/data.noun")
LICENSE_LINE = re.compile(r"\s+\d\d?\s")  # The license's lines are indented and numbered.
ADVICE = "run `apt-get install wordnet-base`, or get WordNet 3.0 from https://wordnet.princeton.edu"


class Noun(NamedTuple):
    """One sense of a word. Its parents are the numbers of the nouns that it is directly a kind of."""

    number: str
    word: str
    category: int
    parents: list[str]
    definition: str


def parse(line: str) -> Noun:
    """Parse a line such as "00001930 03 n 01 thing 0 001 @ 00001740 n 0000 | an entity", or raise ValueError."""
    head, definition = line.split("|")
    number, category, part_of_speech, num_words, word, *rest = head.split()
    num_pointers, *pointers = rest[2 * int(num_words, 16) - 1 :]  # A word has two fields, and a pointer has four.
    if not number.isdigit() or part_of_speech != "n" or len(pointers) != 4 * int(num_pointers):
        raise ValueError("not a noun")
    parents = [pointers[i + 1] for i in range(0, len(pointers), 4) if pointers[i] in ("@", "@i")]
    return Noun(number, word, int(category), parents, definition.strip())


def read_nouns(path: Path) -> list[Noun]:
    """Return the nouns of data.noun. Every line after the license must be a noun, or blank."""
    try:
        text = path.read_text(encoding="utf-8-sig")
    except OSError as error:
        raise SystemExit(f"{path}: expected WordNet's file data.noun: {error.strerror}; {ADVICE}") from None
    except UnicodeDecodeError as error:
        raise SystemExit(f"{path}: expected WordNet's file data.noun, unpacked and in UTF-8: {error}") from None

    nouns = {}
    for line_number, line in enumerate(text.split("\n"), 1):
        if not line.strip() or (not nouns and LICENSE_LINE.match(line + " ")):
            continue
        try:
            noun = parse(line)
        except ValueError:
            problem = f"expected WordNet's file data.noun, in UTF-8 and with one noun on each line, got {line[:40]!r}"
            raise SystemExit(f"{path}, line {line_number}: {problem}") from None
        if noun.number in nouns:
            raise SystemExit(f"{path}, line {line_number}: expected each noun once, got {noun.number} again")
        nouns[noun.number] = noun
    if not nouns:
        raise SystemExit(f"{path}: expected WordNet's file data.noun, got no nouns; {ADVICE}")
    return list(nouns.values())


def read_kinds(path: Path) -> dict[str, set[str]]:
    """Map each noun to all of its kinds: a dog is a canine, and therefore also a mammal and an animal."""
    nouns = read_nouns(path)
    names = {noun.number: f"{noun.word}.{noun.number}" for noun in nouns}
    parents = {noun.number: noun.parents for noun in nouns}
    if missing := set().union(*parents.values()) - names.keys():
        raise SystemExit(f"{path} is incomplete: it refers to the noun {min(missing)}, but lacks it; {ADVICE}")

    @functools.cache
    def kinds_of(number: str) -> set[str]:
        return {kind for parent in parents[number] for kind in (names[parent], *kinds_of(parent))}

    return {name: kinds_of(number) for number, name in names.items()}
