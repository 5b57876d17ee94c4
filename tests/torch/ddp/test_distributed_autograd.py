"""Gradients of `torch.distributed.autograd` are not in `.grad`, so only DDP's own reducer can average them."""

import pytest

from tests.launcher.support import RUN
from tests.namespaces import ONLY_LOOPBACK, require

launching = pytest.importorskip("tests.torch.ddp.launching")

pytestmark = pytest.mark.linux


@pytest.mark.long
def test_ranks_fall_back_to_plain_ddp_and_stay_identical(tmp_path):
    require(*ONLY_LOOPBACK, "true")
    done = launching.run(tmp_path, *ONLY_LOOPBACK, *RUN, launching.PROGRAMS / "with_rpc.py")
    launching.common_model(tmp_path)
    assert "torch.distributed.autograd does not store gradients" in launching.only_report(tmp_path, done)
