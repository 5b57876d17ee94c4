"""The report of what was sped up, which a training process writes to standard error at exit.

Under ``gradquorum run``, the processes share a status file (see `launcher/notes.py`). Each process records there that
it has reported, or why it sped up no table. If no process has reported, ``gradquorum run`` prints the reason.
"""

from __future__ import annotations

import atexit
import functools
import multiprocessing
import multiprocessing.util
import os

from gradquorum.launcher import notes
from gradquorum.torch.report import explain, ledger

_reported_by: int | None = None
"""The id of the process that has reported. It prevents a second report if two exit hooks call `_report`."""


@functools.cache
def report_at_exit() -> None:
    """Make this process and its forked children write a report at exit. Further calls are no-ops."""
    if "--quiet" in os.environ.get(notes.OPTIONS_VARIABLE, "").split():
        return
    atexit.register(_report)
    # A child of `multiprocessing` may skip `atexit` hooks. It runs only the finalizers that it has registered itself.
    multiprocessing.util.register_after_fork(_report, lambda _: _report_at_end_of_child())
    if multiprocessing.parent_process() is not None:
        _report_at_end_of_child()


def _report_at_end_of_child() -> None:
    multiprocessing.util.Finalize(None, _report, exitpriority=0)


def _report() -> None:
    global _reported_by
    explanation = explain()
    has_news = bool(explanation.tables or explanation.exchange)  # `exchange` describes DDP's gradient traffic.
    if _reported_by == os.getpid() or not (has_news or explanation.has_stepped):
        return
    _reported_by = os.getpid()
    if ledger.is_reporting_rank is False:  # Under DDP, one rank reports for all ranks.
        # The reporting rank may be on another host, which has a separate status file. Record the report in our file
        # too, so that `gradquorum run` on this host does not say that the report is missing.
        if has_news:
            notes.add(notes.REPORTED)
    elif has_news or not notes.is_writable():  # Without a status file, nobody else can print the explanation.
        notes.say(str(explanation))
        notes.add(notes.REPORTED)
    else:
        # No table was sped up here. `gradquorum run` prints the reason, unless another process handled tables.
        notes.add(notes.NO_TABLE, str(explanation))
