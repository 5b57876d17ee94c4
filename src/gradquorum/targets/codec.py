"""Wire encoding of the values that both remote targets send: strings, worker names and receipts.

Strings and worker names travel as bytes, because msgpack holds neither lone surrogates nor integers beyond 64 bits.
"""

from __future__ import annotations

from gradquorum.core.values.receipts import STATUSES, ApplyReceipt

_STATUS_CODES = {status: code for code, status in enumerate(STATUSES)}


def to_text(text: str) -> bytes:
    """Encode a string as UTF-8, lone surrogates included."""
    return text.encode("utf-8", "surrogatepass")


def from_text(text: bytes) -> str:
    """Decode the result of `to_text`.

    Raises:
        UnicodeDecodeError: the bytes are malformed (a ValueError).
    """
    return text.decode("utf-8", "surrogatepass")


def to_worker(worker: int | str) -> bytes:
    """Encode a worker's name. A prefix keeps the integer 1 apart from the string "1"."""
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
        raise ValueError("a worker is an integer or a text")
    return int(rest, 16)


def pack_receipt(receipt: ApplyReceipt) -> tuple[int, int, int, int, int | None]:
    """Return the fields of a receipt as integers. A status becomes its index in `STATUSES`."""
    first_status = None if receipt.first_status is None else _STATUS_CODES[receipt.first_status]
    return _STATUS_CODES[receipt.status], receipt.step, receipt.lag, receipt.num_accumulated, first_status


def unpack_receipt(status: int, step: int, lag: int, num_accumulated: int, first_status: int | None) -> ApplyReceipt:
    """Rebuild a receipt from the result of `pack_receipt`."""
    first = None if first_status is None else STATUSES[first_status]
    return ApplyReceipt(STATUSES[status], step, lag, num_accumulated, first)
