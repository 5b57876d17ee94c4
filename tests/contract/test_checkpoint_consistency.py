"""A state that contradicts itself or its spec is rejected, and the accumulator stays unchanged."""

import json

import numpy as np
import pytest

import gradquorum as gq
from tests.support import accept, apply, failing_merges, unchanged


def with_header(state, change):
    """Return a state whose header has been changed."""
    header = json.loads(state["header"].tobytes())
    change(header)
    return {**state, "header": np.frombuffer(json.dumps(header).encode(), np.uint8)}


def merged(state, number, of=1):
    """Return a state whose first `of` blocks each claim to hold `number` gradients."""

    def change(header):
        for contribution in header["log"][:of]:
            contribution["num_gradients"] = number

    counts = {f"log.{i}.0.counts": np.array([number]) for i in range(of)}
    return with_header({**state, **counts}, change)


def refused(make, state, match, **options):
    acc = make.sparse(**options)
    with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match=match):
        acc.load_state_dict(state)


@pytest.mark.parametrize("options", [{"compact": False}, {"order": "worker"}], ids=str)
def test_compacted_block_is_rejected_when_compaction_is_disabled(make, options):
    acc = make.sparse(**options)
    accept(acc, [0], [1.0], worker=1)
    refused(make, merged(acc.state_dict(), 5), "log.0: expected one gradient", **options)


def test_compacted_block_with_a_worker_is_rejected(make):
    acc = make.sparse()
    accept(acc, [0], [1.0], worker=1)
    refused(make, merged(acc.state_dict(), 5), "log.0: expected no worker")


def test_sequence_without_a_worker_is_rejected(make):
    acc = make.sparse()
    accept(acc, [0], [1.0])
    state = with_header(acc.state_dict(), lambda header: header["log"][0].update(sequence=1))
    refused(make, state, "expected a worker for sequence 1")


@pytest.mark.parametrize("accepted", [[], [[1, 2]], [[1, 1]], [[1, 1], [3, 1]], [[1, 1], [2, 1], [3, 0]]], ids=str)
@pytest.mark.parametrize("options", [{}, {"max_per_worker": 1}], ids=str)
def test_worker_counts_must_match_the_log(make, options, accepted):
    acc = make.sparse(**options)
    accept(acc, [0], [1.0], worker=1)
    accept(acc, [0], [1.0], worker=2)
    state = acc.state_dict()
    refused(make, with_header(state, lambda header: header.update(accepted=accepted)), "state: expected", **options)
    make.sparse(**options).load_state_dict(state)


@pytest.mark.parametrize("accepted", [[[1, 1]], [[1, 3]], [[1, 4]], [[1, 2], [3, 2], [2, 0]]], ids=str)
def test_worker_counts_must_cover_a_compacted_block_and_respect_max_per_worker(make, accepted):
    acc = make.sparse(max_per_worker=2)
    accept(acc, [0], [1.0], worker=1)
    accept(acc, [0], [1.0], worker=2)

    def forget(header):
        header["log"][0].update(worker=None)
        header.update(accepted=[[1, 1], [2, 2], [3, 1]])

    state = with_header(merged(acc.state_dict(), 3), forget)
    make.sparse(max_per_worker=2).load_state_dict(state)
    refused(make, with_header(state, lambda header: header.update(accepted=accepted)), "expected 4", max_per_worker=2)


def test_deferred_gradients_beyond_max_per_worker_are_rejected(make):
    options = {"max_per_worker": 1, "staleness": gq.Defer()}
    acc = make.sparse(**options)
    acc.set_global_step(1)
    for worker in (1, 2):
        apply(acc, [0], [1.0], local_step=0, worker=worker)
    state = with_header(acc.state_dict(), lambda header: header["deferred"][1].update(worker=1))
    refused(make, state, "max_per_worker=1 deferred", **options)


@pytest.mark.parametrize("workers", [[], [1, 1], [2], [1, 2]], ids=str)
def test_workers_of_an_undelivered_round_must_match_its_log(make, engine, workers):
    acc = make.sparse()
    accept(acc, [0], [1.0], worker=1)
    with failing_merges(engine), pytest.raises(MemoryError):
        acc.take_grad(1)
    state = acc.state_dict()
    refused(make, with_header(state, lambda h: h["undelivered"][0].update(workers=workers)), "of an undelivered round")
    make.sparse().load_state_dict(state)


@pytest.mark.parametrize("what", ["accepted", "marks", "members"])
def test_duplicate_worker_entry_is_rejected(make, what):
    acc = make.sparse()
    accept(acc, [0], [1.0], worker=1, sequence=0)
    state = with_header(acc.state_dict(), lambda header: header[what].append(header[what][0]))
    refused(make, state, f"{what}: expected each worker once")


@pytest.mark.parametrize("staleness", ["strict", gq.Window(3), gq.Weighted(max_lag=2), gq.Weighted()], ids=repr)
def test_lag_not_weighted_by_the_staleness_policy_is_rejected(make, staleness):
    acc = make.sparse(staleness=staleness)
    accept(acc, [0], [1.0])
    lag = 2**64 if staleness == gq.Weighted() else 3
    state = with_header(acc.state_dict(), lambda header: header["log"][0].update(lag=lag))
    refused(make, state, "cannot weight a gradient with lag", staleness=staleness)


@pytest.mark.parametrize("flag", [np.zeros(1, np.uint8), np.ones(2, np.uint8), np.array(["yes"]), np.ones(1)], ids=repr)
def test_is_late_flag_must_be_one_or_absent(make, flag):
    acc = make.sparse(staleness=gq.Weighted(), reduction_type="SUM")
    acc.set_global_step(1)
    apply(acc, [0], [1.0], local_step=0)
    state = acc.state_dict()
    assert state["log.0.0.is_late"].tolist() == [1]
    refused(make, {**state, "log.0.0.is_late": flag}, "is_late", staleness=gq.Weighted(), reduction_type="SUM")
