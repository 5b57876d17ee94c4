"""The report of what was sped up, which a training process writes to standard error at exit.

Under ``gradquorum run``, each process also records its outcome in a shared status file (see `launcher/notes.py`). If no
process has written a report, the command uses that file to explain why.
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
"""The id of the process that has reported. A spawned child runs both of our exit hooks, but must report only once."""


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
    if ledger.is_reporting_rank is False:  # One rank reports for all ranks, and it may be on another host.
        if has_news:
            notes.add(notes.REPORTED)
    elif has_news or not notes.is_kept():  # Without a status file, the command cannot report for this process.
        notes.say(str(explanation))
        notes.add(notes.REPORTED)
    else:
        # No table was sped up. The command prints the reason once at the end, unless another process handled tables.
        notes.add(notes.NO_TABLE, str(explanation))
