"""How an accumulator on a server differs from a local one."""

import os

import pytest

import gradquorum as gq
from gradquorum.core.engine.reference import ReferenceEngine
from gradquorum.core.inputs.specs import AccumulatorSpec, Options
from gradquorum.targets.server.service.registry import HostedAccumulator

pytestmark = pytest.mark.linux


@pytest.mark.parametrize(("asked", "cores", "expected"), [(None, 8, 4), (None, 3, 1), (None, 1, 1), (6, 8, 6)])
def test_compaction_uses_half_of_the_cores_by_default(monkeypatch, asked, cores, expected):
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(cores)))
    made = {}
    original = ReferenceEngine.sparse_reducer

    def sparse_reducer(self, spec):
        reducer = original(self, spec)
        made[id(reducer)] = spec.num_threads
        return reducer

    monkeypatch.setattr(ReferenceEngine, "sparse_reducer", sparse_reducer)
    spec = AccumulatorSpec("sparse", {"": gq.SparseSpec("float32")}, Options(engine="reference", num_threads=asked))
    core = HostedAccumulator("name", spec).core
    [compactor], [reducer] = core._compactor._reducers, core._reducers
    assert made[id(reducer)] == asked
    assert made[id(compactor)] == expected
