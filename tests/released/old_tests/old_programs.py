"""Run the examples and pages of a release whose own tests use private names. This file is copied beside those tests."""

import runpy
import subprocess
import sys

import pytest
from harness import PLAN, ROOT

pytestmark = pytest.mark.filterwarnings("default")

TORCHRUN = [sys.executable, "-m", "torch.distributed.run", "--master-addr=127.0.0.1", "--nproc-per-node=2"]

if PLAN["pages"]:
    from tests import manual, test_docs

    @pytest.mark.parametrize("page", list(filter(test_docs.unnamed_blocks_of, manual.PAGES)), ids=lambda one: one.name)
    def test_page_prints_what_it_says(page, capsys, tmp_path, monkeypatch):
        monkeypatch.chdir(tmp_path)
        test_docs.run_page(page, capsys)


if PLAN["examples"]:

    @pytest.mark.parametrize("example", PLAN["examples"])
    def test_example_runs(example, request, tmp_path, monkeypatch):
        source = (ROOT / example).read_text("utf-8")
        if "torchrun --nproc-per-node 2" in source:
            subprocess.run([*TORCHRUN, ROOT / example], cwd=tmp_path, check=True)
            return
        if "import ray" in source:
            request.getfixturevalue("ray_cluster")
        monkeypatch.chdir(tmp_path)
        monkeypatch.setattr(sys, "argv", [example])
        monkeypatch.syspath_prepend((ROOT / example).parent)  # Python does this for a script, but `runpy` does not.
        runpy.run_path(str(ROOT / example), run_name="__main__")
