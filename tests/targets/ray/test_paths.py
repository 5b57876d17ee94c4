"""The tests of the guarantees take the path that their run names, from the first call on."""

import pytest

import gradquorum as gq
from gradquorum.ray import Target
from gradquorum.targets.ray.direct.handle import DirectCall, DirectMethod
from tests.support import TIMEOUT, look_into

pytestmark = [pytest.mark.ray, pytest.mark.slow]

MEMBERS = {"emb": gq.SparseSpec("float64", (100, 1), "SUM")}


@pytest.mark.parametrize("kind", ["pooled", "new"])
def test_first_step_takes_the_path_of_the_run(request, ray_cluster, ray_shards, kind):
    def record_paths(process):
        made, remote = set(), DirectMethod.remote

        def record(method, *arguments):
            call = remote(method, *arguments)
            made.add((method.name, isinstance(call, DirectCall)))
            return call

        DirectMethod.remote, DirectMethod.recording = record, (made, remote)

    def stop_recording(process):
        made, DirectMethod.remote = DirectMethod.recording
        del DirectMethod.recording
        return made

    if kind == "pooled":
        request.getfixturevalue("pooled")
    with (
        gq.AccumulatorGroup(MEMBERS, target=Target(ray_shards)) as group,
        gq.Parameters(group, gq.optim.SGD(1.0)) as params,
    ):
        coordinator = group._client._session.coordinator
        look_into(coordinator, record_paths)
        record_paths(None)
        try:
            group.apply({"emb": ([1], [[2.0]])})
            params.update(1, timeout=TIMEOUT)
            assert params.lookup({"emb": [1]})["emb"].item() == -2
        finally:
            here, there = stop_recording(None), look_into(coordinator, stop_recording)
    is_direct = not request.config.getoption("--through-ray")
    assert here >= {(name, is_direct) for name in ("put", "offer", "update", "lookup")}
    assert ("update", is_direct) in there
    assert {went_directly for _, went_directly in here | there} == {is_direct}
