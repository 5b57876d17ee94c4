"""Splitting a text into words, such that the way it was typed or saved makes no difference."""

from __future__ import annotations

import re
import unicodedata
from collections.abc import Mapping

_APOSTROPHES = "\u2018\u2019\u02bc\u00b4\uff07"
_JOINERS = "\u200c\u200d"  # part of the spelling in Persian and in Indic scripts
_ZERO_WIDTH_SPACE = "\u200b"
_TERMINAL_CODE = re.compile(r"\x1b\[[0-9;]*[A-Za-z]|.\x08")  # colours; overstriking, as in manual pages

_CLAUSE = re.compile(
    r"(?:[\u3040-\u309f\u3400-\u9fff][\u30a0-\u30ff]*){5}"  # Chinese and Japanese; loanwords in katakana may be long
    r"|[\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff]{16}"  # Thai, Lao, Burmese and Khmer
)
"""More characters in a row than nearly any word has, in the scripts that are written without spaces."""
_MAX_CLAUSE_SHARE = 0.25


def split_words(text: str) -> list[str]:
    """Return the words of a text, in lower case and in Unicode's form NFKC.

    A word begins with a letter or `_`, and includes its combining marks and inner apostrophes. `__init__`, `utf_8` and
    `don't` are words; `3` and `x` are not, but a single Chinese, Japanese or Korean character is.
    """
    text = _TERMINAL_CODE.sub("", text)
    text = text.translate({ord(character): _plain_form(character) for character in set(text)})
    text = unicodedata.normalize("NFKC", text).replace("\u0130", "i").lower()  # Turkish İ would keep its dot as a mark
    marks = "".join(character for character in set(text) if unicodedata.category(character).startswith("M"))
    part = rf"[^\W\d][\w{marks}{_JOINERS}]*"  # \w matches no marks
    words = re.findall(rf"{part}(?:'{part})*", text)
    return [word for word in words if len(word) > 1 or unicodedata.east_asian_width(word) == "W"]


def lacks_spaces(counts: Mapping[str, int]) -> bool:
    """Tell from the counts of a text's words whether much of it is whole clauses, taken for words."""
    in_clauses = sum(len(word) * count for word, count in counts.items() if _CLAUSE.search(word))
    return in_clauses > _MAX_CLAUSE_SHARE * sum(len(word) * count for word, count in counts.items())


def _plain_form(character: str) -> str:
    """Return the replacement of a character before normalization."""
    if character in _APOSTROPHES:
        return "'"
    category = unicodedata.category(character)
    if category.startswith("S") or category == "No" or character == _ZERO_WIDTH_SPACE:
        return " "  # NFKC would turn a trademark sign or a footnote's number into part of the word
    if (category == "Cf" and character not in _JOINERS) or "VARIATION SELECTOR" in unicodedata.name(character, ""):
        return ""  # invisible: soft hyphens, direction marks
    return character
