"""`gradquorum demo --processes`: the word vectors, trained by worker processes."""

import os
import signal

import numpy as np
import pytest

from gradquorum.cli import main
from gradquorum.cli.demo.corpus import Corpus
from gradquorum.cli.demo.training import Examples, Settings, Training
from tests.cli.support import processes
from tests.pool.support import living
from tests.support import TEXT

pytestmark = pytest.mark.slow

SETTINGS = Settings(workers=3, required="all", dim=8, batch_size=128)


@pytest.fixture(scope="module")
def examples():
    return Examples.from_corpus(Corpus.from_text(TEXT), seed=0)


def test_training_with_processes_is_bitwise_identical_to_threads(examples, server):
    trained = []
    for where in (None, server):
        training = Training(examples, SETTINGS, where)
        assert len(training.run(1)) == 1
        stats = training.group.stats()
        assert (stats.accepted, stats.stale) == (examples.batches_per_epoch(128, 3), 0)
        trained.append(training._params.lookup({"input": None, "output": None}))
    np.testing.assert_array_equal(trained[0]["input"], trained[1]["input"])
    np.testing.assert_array_equal(trained[0]["output"], trained[1]["output"])


@pytest.mark.parametrize(("number", "error"), [(signal.SIGKILL, ChildProcessError), (signal.SIGINT, KeyboardInterrupt)])
def test_dead_worker_or_ctrl_c_ends_training_and_leaves_no_process(examples, server, number, error):
    seen = []

    def strike(_):
        if not seen:
            seen.extend(processes())
            os.kill(seen[1][0] if number == signal.SIGKILL else os.getpid(), number)

    with pytest.raises(error):
        Training(examples, SETTINGS, server).run(10**9, on_step=strike)
    template, workers = seen
    assert (len(workers), living(template)) == (3, [])


def test_training_with_processes_counts_stale_gradients(examples, server):
    def stop_at_the_first(_):
        if stale := training.group.stats().stale:
            seen.append(stale)
            training.group.close(for_all=True)

    training = Training(examples, Settings(workers=2, required=1, dim=8, batch_size=128, straggler=0.01), server)
    seen = []
    training.run(10**9, seconds=30, on_step=stop_at_the_first)
    assert seen


def test_training_with_processes_ends_on_time_despite_a_sleeping_worker(examples, server):
    settings = Settings(workers=2, required=2, dim=8, batch_size=128, straggler=60.0)
    seen = []
    assert Training(examples, settings, server).run(1, seconds=0.5, on_step=seen.append) == []
    assert seen == []


def test_demo_with_processes_prints_progress_and_the_comparison(tmp_path, capsys):
    path = tmp_path / "text.txt"
    path.write_text(TEXT)
    arguments = ["--dim", "8", "--epochs", "1", "--straggler", "1", "--compare", "60"]
    assert main(["demo", "--text", str(path), "--processes", "2", *arguments]) == 0
    out, err = capsys.readouterr()
    assert err == ""
    assert "\n2 worker processes, one of which sleeps 1 ms before each gradient; quorum auto; epochs 1; " in out
    assert "100%  epoch 1.0  loss " in out
    assert "\nspeedup " in out
    assert out.splitlines()[-1].startswith("gradquorum demo: succeeded in ")


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--processes", "0"], "'--processes': 0 is not in the range"),
        (["--processes", "2", "--workers", "2"], "--workers or --processes, not both"),
        (["--processes", "2", "--study"], "'--processes': a study uses only threads: use --workers instead"),
        (["--processes", "2", "--required", "3"], "'--required': 3 is more than --processes 2"),
    ],
)
def test_demo_rejects_invalid_use_of_processes_in_one_line(capsys, arguments, words):
    assert main(["demo", *arguments]) == 2
    out, err = capsys.readouterr()
    assert (out, err.count("\n")) == ("", 1)
    assert words in err
