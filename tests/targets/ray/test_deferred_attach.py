"""A handle attaches in the background if Ray cannot wait for it during unpickling."""

import threading

import pytest

import gradquorum as gq
from gradquorum.targets.ray.client import unpickling


def test_failed_deferred_attach_raises_on_use_and_the_handle_counts_as_closed(monkeypatch):
    lock, may_end = threading.RLock(), threading.Event()

    def attach():
        may_end.wait(60)
        raise gq.ClosedError("no such round")

    monkeypatch.setattr(unpickling, "held_unpickling_lock", lambda: lock)
    monkeypatch.setattr(unpickling, "_WAIT_SECONDS", 0.0)
    with lock:
        acc = gq.SparseConditionalAccumulator("float32", target=unpickling.attach_unpickled(attach, "ray", "emb"))
    may_end.set()
    with pytest.raises(gq.ClosedError, match="no such round"):
        acc.apply_grad([1], [[1.0]])
    assert (acc.closed, acc.close()) == (True, 0)
