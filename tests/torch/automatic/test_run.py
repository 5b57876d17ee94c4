"""`gradquorum run` applies to every process that trains, and each such process reports once."""

import re
from pathlib import Path

import pytest

from gradquorum.core.system import huge_pages
from tests.interpreters import TORCH, run_python
from tests.launcher.support import PYTHON, RUN, finish, outcome
from tests.manual import ROOT
from tests.torch.automatic import children

WORDNET = Path("/usr/share/wordnet/data.noun").absolute()
DENSE_STEPS = """
import resource, torch

table = torch.nn.Embedding(200_000, 16)
optimizer = torch.optim.Adam(table.parameters())
for step in range(30):
    if step == 20:
        before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    optimizer.zero_grad()
    (table(torch.tensor(step)).sum() + table.weight.square().sum()).backward()
    optimizer.step()
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""
DECAYING_STEPS = """
import resource, torch

table = torch.nn.Embedding(40_000, 32)
optimizer = torch.optim.SGD(table.parameters(), weight_decay=0.1)
for step in range(60):
    if step == 20:
        before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
    optimizer.zero_grad()
    sum(table(torch.tensor(step)).sum() for _ in range(3)).backward()
    optimizer.step()
print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)
"""
IN_KERNEL = """
import sys
from jupyter_client import KernelManager

manager = KernelManager(transport="ipc", ip="kernel", shutdown_wait_time=120)
manager.start_kernel()
try:
    client = manager.client()
    client.start_channels()
    client.wait_for_ready(60)
    assert client.execute_interactive(sys.argv[1], timeout=120)["content"]["status"] == "ok"
    client.stop_channels()
finally:
    manager.shutdown_kernel()
"""


@pytest.fixture(autouse=True)
def own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("children.py").write_text(Path(children.__file__).read_text())


def assert_reports(done, *ways):
    assert done.returncode == 0, done.stderr
    assert re.findall("gradquorum:[^;\n]*", done.stderr) == ["gradquorum: 1 table, 20 steps"] * len(ways)
    quick = re.findall(r"([\d,]+) x 16 +\d\d sparse updates", done.stderr)
    assert sorted(quick) == sorted(f"{children.ROWS[way]:,}" for way in ways), done.stderr


@pytest.mark.long
@pytest.mark.parametrize(
    "ways",
    [
        "here spawn",
        pytest.param("here fork joblib", marks=pytest.mark.posix),
        pytest.param("forkserver", marks=[pytest.mark.posix, pytest.mark.soak]),
    ],
)
def test_each_training_process_reports_once(ways):
    if "joblib" in ways:
        pytest.importorskip("joblib")
    assert_reports(finish(*RUN, "children.py", *ways.split()), *ways.split())


@pytest.mark.long
@pytest.mark.linux
@pytest.mark.parametrize("num_workers", [1, pytest.param(2, marks=pytest.mark.soak)])
def test_each_torchrun_worker_reports(num_workers):
    # The rendezvous uses a file, because PyTorch's TCP store would listen on every interface.
    meeting = ["--rdzv-backend=c10d", "--rdzv-conf=store_type=file", "--rdzv-endpoint=store", "--local-addr=127.0.0.1"]
    torchrun = ["-m", "torch.distributed.run", f"--nproc-per-node={num_workers}", *meeting]
    done = finish(*RUN, *torchrun, "children.py", "here", variables={"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": 1})
    assert_reports(done, *["here"] * num_workers)


@pytest.mark.long
@pytest.mark.posix
def test_jupyter_kernel_reports_when_it_is_shut_down(tmp_path):
    pytest.importorskip("ipykernel")
    variables = {"IPYTHONDIR": tmp_path, "JUPYTER_DATA_DIR": tmp_path}
    done = finish(*RUN, "-c", IN_KERNEL, "import children; children.train('here')", variables=variables)
    assert_reports(done, "here")


@pytest.mark.long
def test_processes_without_a_large_table_share_one_report_line():
    # Preloaded modules are never collected, and Triton would report that as a leak.
    [line] = finish(*RUN, "children.py", "small").stderr.splitlines()
    assert "no embedding table was recognized" in line


def test_report_says_when_no_optimizer_step_ran():
    [line] = finish(*RUN, "-c", "import torch.nn.functional").stderr.splitlines()
    assert "no process has reported a step" in line


@pytest.mark.long
def test_options_apply_when_the_program_imports_gradquorum_first():
    code = (
        "import gradquorum.torch as gqt, children; children.train('here'); [table] = gqt.explain().tables\n"
        "print(table.num_steps, table.num_quick_steps); gqt.enable()"
    )
    assert outcome(finish(*RUN, "--quiet", "--no-defer", "-c", code)) == (0, "20 0\n", "")


def test_enable_prints_a_report_without_gradquorum_run():
    ways = ["here", "fork"] if children.FORK == "fork" else ["here"]
    code = f"import gradquorum.torch as gqt, children; gqt.enable(); gqt.enable(); children.main({ways})"
    assert_reports(finish(*PYTHON, "-c", code, preload=TORCH), *ways)


@pytest.mark.skipif(not WORDNET.exists(), reason="needs wordnet-base")
@pytest.mark.parametrize(("num_steps", "least"), [(10, 45), pytest.param(800, 75, marks=pytest.mark.soak)])
def test_example_gives_the_same_result_under_gradquorum_run(num_steps, least):
    example = ROOT / "examples" / "plain_wordnet.py"
    assert "gradquorum" not in example.read_text()
    program = example, f"--steps={num_steps}", f"--data={WORDNET}"
    # After the fork server's imports, Triton lists its own leaks at exit, below the report that the manual shows.
    plain, ours = run_python(*program, preload=TORCH), finish(*RUN, *program)
    expected, share = (float(re.search(r"([\d.]+)%", done.stdout)[1]) for done in (plain, ours))
    assert least < share == pytest.approx(expected, abs=0.02)
    assert ours.stderr.count("sparse updates") == 2
    if num_steps == 800:
        assert ours.stderr.partition("\n")[2] in (ROOT / "docs" / "run.md").read_text(encoding="utf-8")


def requests_huge_pages():
    return huge_pages.mode() == "madvise" and huge_pages.is_supported_by_malloc() and huge_pages.torch_uses_malloc()


@pytest.mark.long
@pytest.mark.linux
def test_program_that_is_left_to_pytorch_has_few_page_faults():
    Path("decaying.py").write_text(DECAYING_STEPS)
    done = finish(*RUN, "decaying.py", variables={"THP_MEM_ALLOC_ENABLE": None})
    assert int(done.stdout) < 40 * 100 or not requests_huge_pages()


@pytest.mark.long
@pytest.mark.linux
def test_huge_pages_are_reported_and_dense_steps_reuse_their_memory():
    Path("dense.py").write_text(DENSE_STEPS)
    done = finish(*RUN, "dense.py", variables={"THP_MEM_ALLOC_ENABLE": None})
    are_on_request = requests_huge_pages()
    assert ("huge pages were switched on" in done.stderr) == are_on_request and "30 fused full updates" in done.stderr
    assert (
        int(done.stdout) < 10 * 100 or not are_on_request
    )  # Each newly allocated tensor would cause hundreds of page faults at its unaligned ends.
    chosen = finish(*RUN, "children.py", "small", preload=TORCH, variables={"THP_MEM_ALLOC_ENABLE": "1"})
    assert "huge pages" not in chosen.stderr
