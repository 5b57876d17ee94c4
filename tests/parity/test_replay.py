"""The replay extracts an op's own message from a TensorFlow error."""

from types import SimpleNamespace

import pytest

from tests.parity.replay import _message

PLACE = "Detected at node '{0}' defined at (most recent call last):\n    File \"train.py\", line 1\nNode: '{0}'\n"
LOGS = "\nRecent warning and error logs:\n  W0000 Local rendezvous is aborting: other words\n\t [[{{node Apply}}]]"


@pytest.mark.parametrize(("nodes", "logs"), [(["Take"], ""), (["Take", "Apply"], LOGS)], ids=["alone", "with logs"])
def test_op_message_is_extracted_from_a_tensorflow_error(nodes, logs):
    places = "".join(map(PLACE.format, nodes))
    error = SimpleNamespace(message="Graph execution error:\n\n" + places + "its words\n\t [[{{node Take}}]]" + logs)
    assert _message(error) == "its words"
