"""The queue's batches in `formats/4/rounds`, as a file and as a server's journal, and in `formats/5/folder`.

``python -m tests.released.batches FORMATS`` writes both into that folder.
"""

import contextlib
import shutil
import sys
import tempfile
from pathlib import Path

import gradquorum as gq
from gradquorum.tables import checkpoint

MEMBERS = {"uses": gq.DenseSpec("float64", (8,), "SUM")}


def make(num_workers=4, **place):
    return gq.AccumulatorGroup(MEMBERS, expected_workers=num_workers, max_per_worker=1, **place)


def use(batch):
    return {"uses": [-float(row == batch) for row in range(8)]}


def open_queue(sync):
    with contextlib.suppress(gq.DeadlineExceededError):
        sync.run(batches=8, timeout=0)


def fill(group, params):
    """Train the batches 1 to 3. Leave the sum of 4 and 5 in the open round, while 0 is under way."""
    sync = gq.SyncReplicas(group, 3, num_workers=4, update=params)
    workers = [sync.worker(index) for index in range(4)]
    loops = [worker.batches() for worker in workers]
    for indices in (0, 1, 2, 3), (1, 2, 3):
        open_queue(sync)
        for index, batch in [(index, next(loops[index])) for index in indices]:
            if batch:
                assert workers[index].apply(use(batch))


def rest_of(group):
    """Train up to batch 7 on one worker, and return the batches that it gets."""
    sync = gq.SyncReplicas(group, 1, num_workers=group._spec.options.expected_workers, update=lambda _: None)
    worker, rest = sync.worker(0), []
    open_queue(sync)
    for batch in worker.batches():
        rest.append(batch)
        assert worker.apply(use(batch))
        open_queue(sync)
        if group.num_batches == 8:
            return rest
    return None


def record(formats):
    rounds, folder = Path(formats, "4", "rounds"), str(Path(formats, "5", "folder"))
    with tempfile.TemporaryDirectory() as scratch, gq.Server(checkpoint=scratch, checkpoint_every=0) as server:
        group = make(shared_name="group", target=server.address)
        with gq.Parameters(group, gq.optim.SGD(1.0)) as params:
            fill(group, params)
            shutil.copytree(scratch, rounds / "server", ignore=shutil.ignore_patterns("*lock*"))
            group.save(rounds / "group.safetensors")
            params.save(folder)
    manifest = checkpoint.read_manifest(folder)
    manifest.writer = "tests/released/batches.py"
    with Path(folder, checkpoint.MANIFEST).open("wb") as file:
        checkpoint.write_manifest(file, manifest)


if __name__ == "__main__":
    record(sys.argv[1])
