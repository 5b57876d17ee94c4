"""Reads a text file: handles compression and encodings, and recognizes formats that are not plain text."""

from __future__ import annotations

import codecs
import importlib
import os
import re
from pathlib import Path
from typing import NamedTuple

from gradquorum.cli.demo.corpus import TextError

MAX_BYTES = 4 * 2**20  # The demo trains on this much in about a minute. The limit also stops endless input.
_SAMPLE = 2**16  # The number of bytes or characters that are used to detect the file's type.

_COMPRESSIONS = {"gzip": rb"\x1f\x8b", "bz2": rb"BZh[1-9]1AY&SY", "lzma": rb"\xfd7zXZ\0"}
"""Maps the name of each decompression module to a regex for the magic bytes of its format."""

_UNPACK = "unpack it, and pass one of its text files"
_EXPORT = "save it as plain text"
_OTHER_FORMATS = {
    rb"PK\x03\x04.{26}(\[Content_Types\]|_rels/|word/|docProps/|mimetype)": f"an office document or e-book; {_EXPORT}",
    rb"PK(\x03\x04|\x05\x06)": f"a zip archive; {_UNPACK}",
    rb".{257}ustar(\0|  \0)": f"a tar archive; {_UNPACK}",
    rb"7z\xbc\xaf": f"a 7z archive; {_UNPACK}",
    rb"Rar!\x1a": f"a RAR archive; {_UNPACK}",
    rb"\x28\xb5\x2f\xfd": "compressed with zstd; unpack it with unzstd",
    b"|".join(_COMPRESSIONS.values()): "compressed twice; unpack it once",
    rb"%PDF-": f"a PDF document; {_EXPORT}, for example with pdftotext",
    rb"\{\\rtf": f"an RTF document; {_EXPORT}",
    rb"\xd0\xcf\x11\xe0": f"an office document; {_EXPORT}",
}
"""The unsupported formats. Each key is a regex for the magic bytes, and each value completes the error message."""

# UTF-32 comes first, because its byte order mark starts with that of UTF-16.
_UNICODE = ("utf-32-le", "utf-32-be", "utf-16-le", "utf-16-be", "utf-8")
_CONTROL = re.compile(r"[\x00-\x07\x0e-\x19\x1c-\x1f]")  # This excludes whitespace, backspace, Ctrl-Z and escape.
_MAX_CONTROL_SHARE = 0.05  # Random bytes are 9 % control characters.
_MIN_SPACE_SHARE = 0.02  # Real text has a larger fraction of spaces and newlines than this.


class Text(NamedTuple):
    """The content of a text file, and whether it was truncated."""

    content: str
    is_truncated: bool


def read_text(path: Path, encoding: str | None = None) -> Text:
    """Return the first `MAX_BYTES` of a text file, after unpacking gzip, bzip2 or xz.

    A byte order mark determines the encoding. Without one, `encoding` is used, or UTF-8 by default. Legacy code pages
    are never guessed, because most of them accept any bytes.

    Raises:
        TextError: the file is missing, unreadable, empty, damaged, not plain text, or in another encoding.
    """
    data = _read_bytes(path)
    for start, description in _OTHER_FORMATS.items():
        if re.match(start, data, re.DOTALL):
            raise TextError(f"{path} is {description}")
    encoding = next((name for name in _UNICODE if data.startswith("\ufeff".encode(name))), encoding)
    if encoding is None:
        _reject_wide_or_binary(path, data[:_SAMPLE])
    is_truncated = len(data) > MAX_BYTES
    data = data[:MAX_BYTES]
    try:  # Decode incrementally, because the size limit may split a character.
        content = codecs.getincrementaldecoder(encoding or "utf-8")().decode(data, final=not is_truncated)
    except UnicodeError as error:
        raise TextError(f"{path} {_explain_undecodable(data, encoding, error)}") from None
    content = content.removeprefix("\ufeff")
    if not content.strip():
        raise TextError(f"{path} is empty")
    if _is_binary(content[:_SAMPLE]):
        raise TextError(f"{path} is a binary file, or not {encoding or 'UTF-8'} text; pass a plain text file")
    return Text(content, is_truncated)


def _read_bytes(path: Path) -> bytes:
    """Return up to `MAX_BYTES + 1` decompressed bytes. The file may be a pipe."""
    try:
        with path.open("rb") as file:
            module = next((name for name, start in _COMPRESSIONS.items() if re.match(start, file.peek())), None)
            if module is None:
                return file.read(MAX_BYTES + 1)
            try:
                with importlib.import_module(module).open(file) as unpacked:
                    return bytes(unpacked.read(MAX_BYTES + 1))
            except ModuleNotFoundError:
                raise TextError(f"{path} is compressed, and this Python has no {module}; unpack it first") from None
            except MemoryError:
                raise
            except Exception as error:  # Each compression module has its own exception classes.
                raise TextError(f"{path} is compressed, but damaged ({error}); get an intact copy") from None
    except OSError as error:
        # For a directory, Windows reports a misleading permission error.
        reason = "Is a directory" if os.path.isdir(path) else error.strerror
        raise TextError(f"cannot read {path}: {reason}") from None


def _reject_wide_or_binary(path: Path, sample: bytes) -> None:
    """Reject binary data, and UTF-16 or UTF-32 without a byte order mark.

    The sample counts as UTF-16 or UTF-32 if decoding it that way yields text with enough spaces and newlines.
    """
    for name in _UNICODE[:-1]:
        text = sample.decode(name, "replace")
        if text.count(" ") + text.count("\n") > _MIN_SPACE_SHARE * len(text) and not _is_binary(text):
            raise TextError(f"{path} seems to be {name.upper()} without a byte order mark; pass --encoding {name}")
    if _is_binary(sample.decode("latin-1")):
        raise TextError(f"{path} is a binary file; pass a plain text file")


def _is_binary(sample: str) -> bool:
    return len(_CONTROL.findall(sample)) > _MAX_CONTROL_SHARE * len(sample)


def _explain_undecodable(data: bytes, encoding: str | None, error: UnicodeError) -> str:
    """Return a message that says where decoding failed, and what to do."""
    where = f"byte {error.start}" if isinstance(error, UnicodeDecodeError) else str(error)
    if encoding is not None:
        remedy = (
            f"drop the invalid bytes with iconv -c -f {encoding.replace('-le', 'le').replace('-be', 'be')} -t utf-8"
        )
        return f"is not {encoding} text ({where}); if that is its encoding, {remedy}"
    text = data.decode("utf-8", "replace")
    num_invalid = text.count("\ufffd")
    num_valid = sum(not character.isascii() for character in text) - num_invalid
    if num_valid > num_invalid:
        return f"is UTF-8 with invalid bytes (the first is {where}); drop them with iconv -c -f utf-8 -t utf-8"
    return f"is not UTF-8 text ({where}); specify its encoding, as in --encoding cp1252 (Western) or cp1251 (Cyrillic)"
