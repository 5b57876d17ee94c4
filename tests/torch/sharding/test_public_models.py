"""Models from other libraries give the results of plain DDP when their tables are sharded."""

import re

import pytest

from tests.launcher.support import PYTHON
from tests.torch.ddp import launching
from tests.torch.workers.pool import geometric

pytestmark = pytest.mark.linux


def compare(folder, model):
    """Compare a model with plain DDP, and return the names of the tables that were sharded."""
    report = launching.run(folder, *PYTHON, launching.PROGRAMS / "sharded_models.py", model).stdout
    return {name for line in report.splitlines() if "shard" in line for name in re.findall(r"(\w+)\.weight", line)}


@pytest.mark.long
def test_deepfm_trains_evaluates_and_saves_as_with_plain_ddp(tmp_path):
    pytest.importorskip("torchfm")
    assert compare(tmp_path, "DeepFM") == {"embedding"}


def test_complex_trains_evaluates_and_saves_as_with_plain_ddp(tmp_path):
    geometric.layers()
    assert compare(tmp_path, "ComplEx") == {"node_emb", "node_emb_im"}
