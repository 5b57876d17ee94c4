"""A program that runs in plain PyTorch also runs under `enable`, with the same results and no new warnings.

Results may differ by rounding. One process runs all programs without gradquorum, and another runs them with it.
`recorder.py` can also run a single program.
"""

import re

import pytest

from tests.interpreters import run_python

torch = pytest.importorskip("torch")
recorder = pytest.importorskip("tests.torch.automatic.recorder")

pytestmark = pytest.mark.slow

WITHOUT_THE_LONGEST = "^(?!onnx|random_lines_[1-9]|fully_shard)"


@pytest.mark.timeout(600)
@pytest.mark.parametrize("pattern", [WITHOUT_THE_LONGEST, pytest.param("", marks=pytest.mark.soak)], ids=["ci", "all"])
def test_enable_preserves_results_and_peak_memory_and_disable_restores_pytorch(pattern, tmp_path, subtests):
    """This is a single test, because each pytest worker would rerun a fixture that starts the processes."""
    pytest.importorskip("onnxruntime")
    folders = [tmp_path / side for side in ("plain", "enabled")]
    for folder in folders:
        folder.mkdir()
        run_python("-m", recorder.__name__, folder.name, pattern, cwd=folder, variables={"GLOO_SOCKET_IFNAME": "lo"})

    def records(name):
        plain, enabled = (torch.load(folder / f"{name}.pt") for folder in folders)
        assert plain["error"] is None, plain["error"]
        assert enabled["error"] is None, enabled["error"]
        assert set(enabled["warnings"]) <= set(plain["warnings"])
        assert enabled["num_quick_steps"] or name in recorder.unedited.DECLINED
        return plain["seen"], enabled["seen"]

    for name in filter(re.compile(pattern).search, recorder.unedited.PROGRAMS):
        with subtests.test(name):
            expected, seen = records(name)
            tolerance = 1e-7 if name.startswith("random") else 1e-5  # The random programs use float64.
            torch.testing.assert_close(seen, expected, rtol=tolerance, atol=tolerance, equal_nan=True)
    for name in "peak_Adam", "peak_Adagrad", "peak_SGD":
        with subtests.test(name):
            (plain_mib, *_), (enabled_mib, *_) = records(name)
            assert enabled_mib < plain_mib + 4  # The margin is a tenth of the table's size.
    during, after = torch.load(tmp_path / "enabled/changes.pt")
    assert "swap_tensors" in during and after == []
