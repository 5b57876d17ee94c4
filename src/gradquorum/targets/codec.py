"""Encodes receipts and holds for messages to and from an accumulator in a server process or on Ray."""

from __future__ import annotations

from gradquorum.core.rounds.records import Hold, Quota
from gradquorum.core.system.clock import Deadline
from gradquorum.core.values.receipts import STATUSES, ApplyReceipt

_STATUS_CODES = {status: code for code, status in enumerate(STATUSES)}


def pack_receipt(receipt: ApplyReceipt) -> tuple[int, int, int, int, int | None]:
    """Return the fields of a receipt as integers. A status becomes its index in `STATUSES`."""
    first_status = None if receipt.first_status is None else _STATUS_CODES[receipt.first_status]
    return _STATUS_CODES[receipt.status], receipt.step, receipt.lag, receipt.num_accumulated, first_status


def unpack_receipt(status: int, step: int, lag: int, num_accumulated: int, first_status: int | None) -> ApplyReceipt:
    """Rebuild a receipt from the result of `pack_receipt`."""
    first = None if first_status is None else STATUSES[first_status]
    return ApplyReceipt(STATUSES[status], step, lag, num_accumulated, first)


def pack_hold(hold: Hold) -> tuple[int | None, int, float]:
    """Return the part of a hold that its target needs: the fields of the quota, and the seconds left."""
    if hold.quota is None:
        return None, 0, hold.deadline.left()
    return hold.quota.step, hold.quota.used, hold.deadline.left()


def unpack_hold(step: int | None, used: int, seconds: float) -> Hold:
    """Rebuild a hold from the result of `pack_hold`."""
    return Hold(None if step is None else Quota(step, used), Deadline(seconds))
