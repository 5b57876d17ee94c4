"""Encoding of strings and worker names as bytes, and as text that is safe to print.

A worker's name is any string or integer. Strings and names are sent between processes as bytes, because msgpack
rejects integers beyond 64 bits and strings with unpaired Unicode surrogates.
"""

from __future__ import annotations


def to_text(text: str) -> bytes:
    """Encode a string as UTF-8, even if it has unpaired surrogates."""
    return text.encode("utf-8", "surrogatepass")


def from_text(text: bytes) -> str:
    """Decode the result of `to_text`.

    Raises:
        UnicodeDecodeError: the bytes are malformed. This is a subclass of `ValueError`.
    """
    return text.decode("utf-8", "surrogatepass")


def to_worker(worker: int | str) -> bytes:
    """Encode a worker's name. A prefix distinguishes the integer 1 from the string "1"."""
    return b"s" + to_text(worker) if isinstance(worker, str) else b"i%x" % worker


def from_worker(worker: bytes) -> int | str:
    """Decode the result of `to_worker`.

    Raises:
        ValueError: the bytes are malformed.
    """
    kind, rest = worker[:1], worker[1:]
    if kind == b"s":
        return from_text(rest)
    if kind != b"i":
        raise ValueError("expected an encoded worker name, which is an integer or a string")
    return int(rest, 16)


def in_digits(number: int) -> str:
    """Format an integer. Very large integers are in hex, because Python does not convert them to decimal."""
    return str(number) if number.bit_length() <= 1024 else hex(number)


def printable(text: str) -> str:
    """Return the text unchanged, or quoted and escaped if it has control characters."""
    return text if text.isprintable() else ascii(text)


def worker_label(worker: int | str) -> str:
    """Return a worker's name as a unique, printable label.

    A name that starts with "(" is quoted, so that it cannot collide with the label "(other)" in our metrics.
    """
    if not isinstance(worker, str):
        return in_digits(worker)
    is_ambiguous = not worker or worker[0] in "'\"(" or worker.lstrip("-").isdigit() or worker.startswith(("0x", "-0x"))
    return ascii(worker) if is_ambiguous else printable(worker)
