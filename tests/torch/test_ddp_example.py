"""The DDP example and the code in docs/ddp.md behave as that page describes."""

import re
from pathlib import Path

import pytest

from tests.interpreters import TORCH, run_python
from tests.launcher.support import RUN, finish
from tests.manual import ROOT, block

pytestmark = pytest.mark.linux
WORDNET = Path("/usr/share/wordnet/data.noun")
ONE_RANK = """
import torch, torch.distributed as dist
dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
model = torch.nn.Embedding(100_000, 8)
{block}
for ids in torch.arange(50).split(10):
    optimizer.zero_grad()
    model(ids).sum().backward()
    optimizer.step()
from gradquorum.torch import explain
print(explain().exchange.num_exchanges, explain().tables[0].num_quick_steps)
dist.destroy_process_group()
"""


@pytest.mark.long
@pytest.mark.skipif(not WORDNET.exists(), reason="needs wordnet-base")
@pytest.mark.parametrize(("num_steps", "least"), [(10, 45), pytest.param(400, 75, marks=pytest.mark.soak)])
def test_example_gives_the_same_result_with_fewer_bytes_under_gradquorum_run(num_steps, least):
    example = ROOT / "examples" / "ddp_wordnet.py"
    assert "gradquorum" not in example.read_text()
    program = example, f"--steps={num_steps}", f"--data={WORDNET}"
    plain, ours = run_python(*program, preload=TORCH), finish(*RUN, *program, preload=TORCH)
    assert ours.returncode == 0, ours.stderr
    expected, share = (float(re.search(r"([\d.]+)%", done.stdout)[1]) for done in (plain, ours))
    assert least < share == pytest.approx(expected, abs=0.02)
    assert ours.stderr.count("sparse updates") == 2
    [(line, sent, dense)] = re.findall(r"(2 ranks: each sends ([\d.]+) MB in a step, vs. (\d+) MB.*)", ours.stderr)
    assert float(sent) < float(dense) / 10
    if num_steps == 400:
        assert line in (ROOT / "docs" / "ddp.md").read_text(encoding="utf-8")


def test_documented_import_change_enables_row_exchange_and_sparse_updates():
    lines = [line[1:] for line in block("ddp-import").splitlines() if not line.startswith("-")]
    code = ONE_RANK.format(block="\n".join(lines))
    done = run_python("-c", code, preload=TORCH, variables={"GLOO_SOCKET_IFNAME": "lo"})
    assert (done.returncode, done.stdout) == (0, "5 4\n"), done.stderr
