"""Splits a text into words, normalizing differences in how it was typed or saved."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Mapping

_APOSTROPHES = "\u2018\u2019\u02bc\u00b4\uff07"
_JOINERS = "\u200c\u200d"  # These are part of the spelling in Persian and in Indic scripts.
_ZERO_WIDTH_SPACE = "\u200b"
# This matches color codes, and a character followed by a backspace, which man pages use for bold and underlined text.
_TERMINAL_CODE = re.compile(r"\x1b\[[0-9;]*[A-Za-z]|.\x08")

_CLAUSE = re.compile(
    # Five Chinese or hiragana characters. Katakana characters are not counted, because they spell long loanwords.
    r"(?:[\u3040-\u309f\u3400-\u9fff][\u30a0-\u30ff]*){5}"
    r"|[\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff]{16}"  # Thai, Lao, Burmese and Khmer
)
"""Matches a run of characters that is longer than almost any word, in scripts that are written without spaces."""
_MAX_CLAUSE_SHARE = 0.25


def split_words(text: str) -> list[str]:
    """Return the words of a text, in lower case and in Unicode's form NFKC.

    A word begins with a letter or `_`, and includes its combining marks and inner apostrophes, as in `__init__`,
    `utf_8` and `don't`. Words of one character are dropped, unless they are Chinese, Japanese or Korean.
    """
    text = _TERMINAL_CODE.sub("", text)
    text = text.translate({ord(character): _plain_form(character) for character in set(text)})
    # NFKC sorts a run of combining marks in quadratic time, and no script needs more than 30 in a row.
    if sortable := "".join(one for one in set(text) if unicodedata.combining(unicodedata.normalize("NFKD", one)[0])):
        text = re.sub(f"([{sortable}]{{30}})[{sortable}]+", r"\1", text)
    # Replace the Turkish İ before `lower`, which would leave its dot as a combining mark.
    text = unicodedata.normalize("NFKC", text).replace("\u0130", "i").lower()
    marks = "".join(character for character in set(text) if unicodedata.category(character).startswith("M"))
    part = rf"[^\W\d][\w{marks}{_JOINERS}]*"  # \w does not match combining marks.
    words = re.findall(rf"{part}(?:'{part})*", text)
    return [word for word in words if len(word) > 1 or unicodedata.east_asian_width(word) == "W"]


def lacks_spaces(counts: Mapping[str, int]) -> bool:
    """Return whether a text lacks spaces, given its word counts. In such a text, many "words" are whole clauses."""
    in_clauses = sum(len(word) * count for word, count in counts.items() if _CLAUSE.search(word))
    return in_clauses > _MAX_CLAUSE_SHARE * sum(len(word) * count for word, count in counts.items())


def _plain_form(character: str) -> str:
    """Return the string that replaces a character. This runs before NFKC normalization."""
    if character in _APOSTROPHES:
        return "'"
    category = unicodedata.category(character)
    if category.startswith("S") or category == "No" or character == _ZERO_WIDTH_SPACE:
        # Symbols (S) and footnote numbers (No) end a word. If they stayed, NFKC would turn "Acme™" into "AcmeTM".
        return " "
    if (category == "Cf" and character not in _JOINERS) or "VARIATION SELECTOR" in unicodedata.name(character, ""):
        return ""  # Drop invisible characters, such as soft hyphens and direction marks.
    return character
