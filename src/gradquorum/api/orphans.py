"""Detects the workers of an earlier chief, which still read that chief's shared memory."""

from __future__ import annotations

from gradquorum.core.accumulator.control import GetRecording
from gradquorum.core.errors import InvalidArgumentError
from gradquorum.core.rounds.activity import WorkerRecord
from gradquorum.core.rounds.stalls import name_some
from gradquorum.core.system.clock import monotonic
from gradquorum.core.system.forks import process_age
from gradquorum.core.system.mappings import has_shared_tensors
from gradquorum.core.values.text import from_worker
from gradquorum.tables.ages import first_table_time
from gradquorum.targets.interface import AbstractClient


def check_no_orphans(client: AbstractClient, opened_at: float) -> None:
    """Raise if a live worker applied a gradient before this process made any of its shared memory.

    That memory is a `shared_table`, or a PyTorch model after ``share_memory()``. Without it, the parameters may be in a
    file that has survived the earlier chief. `opened_at` is when `client` was opened.
    """
    made_at = first_table_time()
    if made_at is None and has_shared_tensors():
        made_at = monotonic() - process_age()
    if made_at is None:
        return
    recording = client.control(GetRecording())
    offset = recording.now - monotonic()  # The recording's clock may be another machine's.
    orphans = [
        from_worker(worker.name)
        for worker in recording.workers
        if _is_orphan(worker, made_at + offset, opened_at + offset)
    ]
    if orphans:
        raise InvalidArgumentError(
            "take: expected workers that read this process's shared memory, but these applied gradients before it "
            f"existed, as for an earlier chief: {name_some(orphans)}. To end them, call close(for_all=True), and "
            "create the accumulator again. If they read the parameters from elsewhere, repeat this call to keep them"
        )


def _is_orphan(worker: WorkerRecord, made_at: float, opened_at: float) -> bool:
    earlier = [arrived for _, arrived, _ in worker.events if arrived < made_at]
    if not (worker.is_live and earlier):
        return False
    # A successor that has joined before the chief explains why the chief found that name live.
    return worker.joined is None or not earlier[-1] < worker.joined < opened_at
