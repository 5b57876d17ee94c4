"""With `max_norm`, a gradient that is not finite ends its round without a write, on every target."""

import numpy as np
import pytest

import gradquorum as gq
from tests.support import TIMEOUT

MEMBERS = {
    "emb": gq.SparseSpec("float64", (4, 2)),
    "bias": gq.DenseSpec("float64", (1,)),
}
GOOD = {"emb": ([1, 2], [[3.0, 0.0], [0.0, 1.0]]), "bias": [4.0]}


def bad(value):
    return GOOD | {"emb": ([1, 2], [[3.0, value], [0.0, 1.0]])}


@pytest.mark.parametrize("value", [np.inf, np.nan])
def test_update_writes_nothing_ends_the_round_and_raises(make, value):
    group, clean = make.group(MEMBERS), gq.AccumulatorGroup(MEMBERS)
    expected = gq.Parameters(clean, gq.optim.SparseAdam(), max_norm=1)
    clean.apply(GOOD)
    expected.update(1)
    with gq.Parameters(group, gq.optim.SparseAdam(), max_norm=1) as params:
        group.apply(bad(value), 0)
        with pytest.raises(gq.InvalidArgumentError, match=r"NaN or infinity at step 0.*on_nonfinite='skip'"):
            params.update(1, timeout=TIMEOUT)
        assert (params.step, group.published_step, group.num_accumulated(), group.num_undelivered) == (1, 1, 0, 0)
        assert not params.export("emb").any()
        group.apply(GOOD, 1)
        assert params.update(1, timeout=TIMEOUT).step == 1
        for name in MEMBERS:  # The optimizer's state and its count of updates were unchanged too.
            np.testing.assert_allclose(params.export(name), expected.export(name), rtol=1e-14)


def test_sync_replicas_raises_and_its_workers_continue(make, run_thread):
    def work():
        with sync.worker(0) as worker:
            for step in worker:
                worker.apply(bad(np.inf) if step == 1 else {"bias": [4.0]})

    group = make.group(MEMBERS, expected_workers=1, max_per_worker=1)
    with gq.Parameters(group, gq.optim.SGD(1.0), max_norm=1) as params:
        with gq.SyncReplicas(group, "all", num_workers=1, update=params) as sync:
            working = run_thread(work)
            with pytest.raises(gq.InvalidArgumentError, match="NaN or infinity at step 1"):
                sync.run(3, timeout=TIMEOUT)
            assert sync.run(1, timeout=TIMEOUT) == 1
        working.result()
        assert (params.step, params.export("bias").tolist(), params.export("emb").any()) == (3, [-2], False)
