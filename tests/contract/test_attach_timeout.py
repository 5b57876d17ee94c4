"""With a timeout, `attach` waits for the name, and `Parameters.attach` for the tables."""

import numpy as np
import pytest

import gradquorum as gq
from tests.support import TARGETS, TIMEOUT

MEMBERS = {"emb": gq.SparseSpec("float32", (4, 1))}

# Threads share the chief's `Parameters` object instead.
across_processes = pytest.mark.parametrize("target", [name for name in TARGETS if name != "local"], indirect=True)


@pytest.fixture
def name(request):
    return request.node.nodeid


def test_attach_waits_for_the_name(target, name, run_thread):
    with pytest.raises(gq.InvalidArgumentError, match="no open accumulator"):
        gq.attach(name, target)
    with pytest.raises(gq.DeadlineExceededError, match=r"attach: the name is still missing after 0\.05 s"):
        gq.attach(name, target, timeout=0.05)
    attaching = run_thread(gq.attach, name, target, timeout=TIMEOUT)
    with gq.AccumulatorGroup(MEMBERS, name, target=target) as group, attaching.result() as attached:
        attached.apply({"emb": ([1], [[2.0]])})
        assert group.num_accumulated() == 1


@pytest.mark.parametrize("timeout", [-1, "60", float("nan")])
def test_attach_rejects_a_bad_timeout(timeout):
    with pytest.raises(gq.InvalidArgumentError, match="timeout: expected"):
        gq.attach("model", timeout=timeout)


@across_processes
@pytest.mark.parametrize("num_rows", [4, None], ids=["fixed", "keyed"])
def test_attached_parameters_see_updates_and_are_read_only(target, name, run_thread, num_rows):
    members = {"emb": gq.SparseSpec("float32", (num_rows, 1), keyed=num_rows is None)}
    with gq.AccumulatorGroup(members, name, target=target) as group, gq.attach(name, target) as attached:
        with pytest.raises(gq.UnavailableError, match="no live chief"):
            gq.Parameters.attach(attached)
        with pytest.raises(gq.DeadlineExceededError, match="the tables are still missing"):
            gq.Parameters.attach(attached, timeout=0.05)
        attaching = run_thread(gq.Parameters.attach, attached, timeout=TIMEOUT)
        with gq.Parameters(group, gq.optim.SGD(1.0), init=gq.init.Uniform(5, 6)) as params:
            reader = attaching.result()
            before = reader.lookup({"emb": [1]})["emb"]
            assert 5 <= before.item() <= 6
            attached.apply({"emb": ([1], [[2.0]])}, worker=0)
            params.update(1, timeout=TIMEOUT)
            np.testing.assert_array_equal(reader.lookup({"emb": [1]})["emb"], before - 2)
            assert reader.step == 1
            with pytest.raises(gq.GradQuorumError, match="read-only"):
                reader.update(1, timeout=0)
        with pytest.raises(gq.UnavailableError, match="no live chief"):
            gq.Parameters.attach(attached)


@across_processes
def test_attached_parameters_have_the_restored_rows(target, name, run_thread, tmp_path):
    with gq.Parameters(gq.AccumulatorGroup(MEMBERS), gq.optim.SGD(1.0), init=[[7.0]] * 4) as saved:
        saved.save(tmp_path)
    with gq.AccumulatorGroup(MEMBERS, name, target=target) as group:
        first_read = run_thread(lambda: gq.Parameters.attach(group, timeout=TIMEOUT).export("emb").tolist())
        with gq.Parameters(group, gq.optim.SGD(1.0), checkpoint=tmp_path):
            assert first_read.result() == [[7.0]] * 4


@across_processes
def test_closing_the_group_ends_the_wait_for_tables(target, name, run_thread):
    group = gq.AccumulatorGroup(MEMBERS, name, target=target)
    attaching = run_thread(gq.Parameters.attach, gq.attach(name, target), timeout=TIMEOUT)
    group.close(for_all=True)
    assert isinstance(attaching.error(), gq.ClosedError)


def test_parameters_of_a_local_group_cannot_be_attached():
    with pytest.raises(gq.InvalidArgumentError, match="expected a group on a server or on Ray"):
        gq.Parameters.attach(gq.AccumulatorGroup(MEMBERS), timeout=TIMEOUT)
