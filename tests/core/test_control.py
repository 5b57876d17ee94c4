"""A control operation is defined once, and works on a server without any transport code of its own."""

import msgspec
import pytest

import gradquorum as gq
from gradquorum.core.accumulator import control
from gradquorum.core.rounds.state import AccumulatorState
from gradquorum.core.rounds.waiters import Handle
from gradquorum.core.values.text import from_worker
from gradquorum.targets.server.protocol import messages as m
from gradquorum.targets.server.protocol.control import from_control


@pytest.mark.linux
@pytest.mark.parametrize("worker", ["w\udcff", "7", 7, 2**70])
def test_new_operation_sends_its_arguments_and_result_through_a_server(monkeypatch, server, worker):
    class Ahead(control.Operation[tuple[int, bool]], frozen=True):
        worker: int | str
        steps: control.Count

        def run(self, round_: AccumulatorState, handle: Handle) -> tuple[int, bool]:
            return round_.step + self.steps, self.worker == worker

    monkeypatch.setitem(control.OPERATIONS, "Ahead", Ahead)
    with gq.SparseConditionalAccumulator("float32", target=server.address) as acc:
        acc.set_global_step(5)
        assert acc._client.control(Ahead(worker, 2)) == (7, True)


@pytest.mark.parametrize(
    ("name", "arguments"),
    [
        ("SetGlobalStep", ()),
        ("SetGlobalStep", (1, 2)),
        ("SetGlobalStep", (1.5,)),
        ("SetGlobalStep", (b"i%x" % 2**63,)),
        ("ObserveArrivals", (0,)),
        ("LastSequence", (None,)),
    ],
)
def test_server_rejects_arguments_that_do_not_match_the_fields(name, arguments):
    with pytest.raises(msgspec.ValidationError):
        from_control(m.Control(0, name, arguments), from_worker)


def test_server_rejects_an_unknown_operation():
    with pytest.raises(gq.InvalidArgumentError, match="got 'Operation'"):
        from_control(m.Control(0, "Operation"), from_worker)
