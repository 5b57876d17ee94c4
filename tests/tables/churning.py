"""Helpers and programs for a keyed table with constantly changing ids: ``python -m tests.tables.churning NAME``."""

import collections
import os
import signal
import sys
from pathlib import Path

import numpy as np

import gradquorum as gq
from gradquorum.core.engine import get_engine
from gradquorum.tables.keyed import KeyedTable
from gradquorum.tables.settings import Keying, TableSpec
from gradquorum.tables.table import TableLayout

INIT = gq.init.Uniform(1, 2)
STEADY = np.arange(-50, 0)


def make(width=2, *, admit_after=1, evict_after=None, engine=None):
    keying, optimizer = Keying.of(INIT, 0, "emb", admit_after, evict_after), gq.optim.Adagrad(1.0, 0, 1)
    return KeyedTable(
        TableLayout(TableSpec((-1, width), np.dtype("float64")), optimizer, keying=keying), get_engine(engine)
    )


def update(table, ids, value=0.0):
    table.update(table.next_step(1.0, dense=False), ids, np.full((len(ids), table.layout.spec.shape[1]), value), 1)


def churn(table, num_updates, size=500):
    """Update the steady ids and a batch of one-time ids with zero gradients, so each row keeps its initial value."""
    for _ in range(num_updates):
        update(table, np.concatenate([STEADY, np.arange(size) + table.clock * size]))


def check_lookup(table, size=500):
    """Assert that each id returns its own row or zeros, and that all steady ids are present."""
    ids = np.concatenate([STEADY, np.arange(max(table.clock - 30, 0) * size, (table.clock + 2) * size, 7)])
    rows = table.lookup(ids, initialize_missing=False)
    is_there = rows[:, 0] != 0
    assert is_there[: len(STEADY)].all()
    np.testing.assert_array_equal(rows, INIT.draw(0, "emb", ids, 2) * is_there[:, None])


def num_bytes(table):
    return os.fstat(table._file.handle.descriptor).st_blocks * 512


def killed_readers():
    """Run two readers at a time while the table grows and is swept, and kill each reader in turn."""
    table, readers, (has_read, tell) = make(evict_after=25), collections.deque(), os.pipe()
    churn(table, 1)
    for number in range(101):
        if number < 100:
            if not (reader := os.fork()):
                read_until_killed(table, tell)
            readers.append(reader)
            os.read(has_read, 1)
        churn(table, 3)
        if number:
            os.kill(reader := readers.popleft(), signal.SIGKILL)
            assert os.waitpid(reader, 0)[1] == signal.SIGKILL
    assert len(table) == 25 * 500 + len(STEADY) and table._index.version >> 8 > 30


def read_until_killed(table, tell):
    signal.alarm(60)  # This ends the reader if the writer has failed.
    try:
        reader = KeyedTable(TableLayout(table.layout.spec), get_engine(None), table.handle)
    finally:
        os.write(tell, b".")
    while True:
        check_lookup(reader)


def limited_address_space():
    """Check that a table fills over half of the room under `ulimit -v`, and that the failing update changes nothing."""
    import resource  # Windows lacks it.

    table, room = make(256), 100 << 20
    churn(make(256), 1)
    used = int(Path("/proc/self/statm").read_text().split()[0]) * resource.getpagesize()
    resource.setrlimit(resource.RLIMIT_AS, (used + room, resource.RLIM_INFINITY))
    try:
        churn(table, 1000, size=100)
    except gq.ResourceExhaustedError as error:
        assert "ulimit -v" in str(error)
    assert len(table) == table.clock * 100 + len(STEADY)
    assert 0.5 * room < len(table) * 2 * 256 * 8 < room, len(table)
    np.testing.assert_array_equal(table.lookup(STEADY, initialize_missing=False), INIT.draw(0, "emb", STEADY, 256))


if __name__ == "__main__":
    globals()[sys.argv[1]]()
