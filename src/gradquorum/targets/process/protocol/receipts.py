"""Receipts as messages, and back."""

from __future__ import annotations

from gradquorum.core.values.receipts import STATUSES, ApplyReceipt
from gradquorum.targets.process.protocol.messages import Judged


def to_judged(receipt: ApplyReceipt, freed: tuple[int, ...], reclaimed: tuple[int, ...]) -> Judged:
    """Return a receipt as it travels, with what the client is to know of its blocks."""
    first = None if receipt.first_status is None else STATUSES.index(receipt.first_status)
    status = STATUSES.index(receipt.status)
    return Judged(status, receipt.step, receipt.lag, receipt.num_accumulated, first, freed, reclaimed)


def to_receipt(judged: Judged) -> ApplyReceipt:
    """Return a receipt that has travelled."""
    first = None if judged.first_status is None else STATUSES[judged.first_status]
    return ApplyReceipt(STATUSES[judged.status], judged.step, judged.lag, judged.num_accumulated, first_status=first)
