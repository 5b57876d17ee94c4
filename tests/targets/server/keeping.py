"""Servers with a checkpoint folder, for the checkpoint tests."""

import shutil
from contextlib import contextmanager

import gradquorum as gq

LATE = 1e6  # An interval in seconds that outlasts any test.


def sparse(server, name="emb", shape=(10, 1), **options):
    """Return a handle that connects over the socket, as handles in other processes do."""
    return gq.SparseConditionalAccumulator("float32", shape, name, target=server.address, **options)


@contextmanager
def serving(folder, every=LATE):
    with gq.Server(checkpoint=folder, checkpoint_every=every) as server:
        yield server


@contextmanager
def after_a_crash_now(folder):
    """Start a server on a copy of the folder, as if the original server had been killed now."""
    copy = copied(folder, "copy")
    try:
        with serving(copy) as server:
            yield server
    finally:
        shutil.rmtree(copy)


def copied(folder, name):
    """Copy the folder as a crash would leave it. Skip temporary files, which may be renamed during the copy."""
    copy = folder.with_name(name)
    return shutil.copytree(folder, copy, ignore=shutil.ignore_patterns("*.gradquorum.tmp"))


def files(folder):
    """Return the file names in the folder, except for the server's lock file."""
    return sorted(path.name for path in folder.iterdir() if path.name != ".gradquorum.lock")
