"""The text of the errors that report a failed allocation."""

import pytest

from gradquorum.core.accumulator.core import AccumulatorCore
from gradquorum.core.checkpoint import state
from gradquorum.core.engine import available_engines
from gradquorum.core.errors import ResourceExhaustedError, no_memory
from gradquorum.core.inputs.specs import AccumulatorSpec, Options, SparseSpec
from gradquorum.core.rounds.records import DetachedRound


@pytest.mark.parametrize(("error", "reason"), [(MemoryError(), "allocation failed"), (MemoryError("8 GiB"), "8 GiB")])
def test_memory_error_always_gives_a_reason(monkeypatch, error, reason):
    def fail(*arguments):
        raise error

    assert str(no_memory(error)) == f"no memory to keep the gradient: {reason}; nothing has changed"

    options = Options(engine=available_engines()[0])
    core = AccumulatorCore(AccumulatorSpec("SparseConditionalAccumulator", {"": SparseSpec("float32")}, options))
    handle = core.state.open()
    monkeypatch.setattr(state, "encode", fail)
    monkeypatch.setattr(state, "decode", fail)
    monkeypatch.setattr(type(core._reducers[0]), "merge", fail)
    with pytest.raises(ResourceExhaustedError, match=f"no memory for the state: {reason}$"):
        core.state_dict(handle)
    with pytest.raises(ResourceExhaustedError, match=f"no memory for the state: {reason}$"):
        core.load_state(handle, {})
    with pytest.raises(ResourceExhaustedError, match=f"no memory for the result: {reason}; the round is kept"):
        core.merge(DetachedRound([], ((1,),), num_gradients=0, num_bytes=0, step=0, serial=0, workers=()))
