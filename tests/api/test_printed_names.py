"""An accumulator's name cannot put control characters on a terminal."""

import gradquorum as gq


def test_name_is_escaped_in_repr_and_log(caplog):
    with gq.ConditionalAccumulator("float32", (1,), name="\x1b[31mred") as acc:
        acc.set_global_step(2)
        acc.set_global_step(1)
        assert acc.name == "\x1b[31mred"
        assert repr(acc).startswith(r"<'\x1b[31mred' ")
    assert caplog.messages == [r"'\x1b[31mred': global_step was lowered from 2 to 1"]
