"""How texts and workers' names travel between processes: as bytes, for msgpack holds only some of each.

Texts travel as UTF-8 in which lone surrogates are let pass, as Python lets them pass.
"""

from __future__ import annotations


def to_text(text: str) -> bytes:
    """Return a text as it travels."""
    return text.encode("utf-8", "surrogatepass")


def from_text(text: bytes) -> str:
    """Return a text that has travelled.

    Raises:
        UnicodeDecodeError: it is none (a ValueError).
    """
    return text.decode("utf-8", "surrogatepass")


def to_worker(worker: int | str) -> bytes:
    """Return a worker's identity as it travels: integers of any size, and apart from texts of digits."""
    return b"s" + to_text(worker) if isinstance(worker, str) else b"i%x" % worker


def from_worker(worker: bytes) -> int | str:
    """Return a worker's identity that has travelled.

    Raises:
        ValueError: it is none.
    """
    kind, rest = worker[:1], worker[1:]
    if kind == b"s":
        return from_text(rest)
    if kind != b"i":
        raise ValueError("a worker is an integer or a text")
    return int(rest, 16)
