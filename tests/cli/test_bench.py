"""`gradquorum bench` measures the cost of a round on this machine."""

import contextlib
import re

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.cli import main
from gradquorum.cli.bench import _Sender

QUICK = ["--ids", "100", "--dim", "8", "--table", "1000", "--seconds", "1"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("arguments", "who"),
    [
        ([], "4 workers"),
        pytest.param(["--processes", "2", "--dtype", "float16"], "2 worker processes", marks=pytest.mark.linux),
    ],
)
def test_bench_prints_apply_time_round_time_and_throughput(capsys, arguments, who):
    assert main(["bench", *QUICK, *arguments]) == 0
    out, err = capsys.readouterr()
    assert err == ""
    first, _, apply, whole, rates = out.splitlines()
    assert first.startswith(f"{who}; gradients of 100 x 8 float")
    apply_ms, round_ms = (float(re.search(r" +([\d.]+) ms +[\d.]+ ms$", line)[1]) for line in (apply, whole))
    assert 0 < apply_ms < round_ms
    rounds, gradients = (
        int(number.replace(",", "")) for number in re.findall(r"([\d,]+) (?:rounds|gradients)/s", rates)
    )
    assert gradients == pytest.approx(rounds * int(who[0]), abs=int(who[0]))


def test_bench_gradients_have_unsorted_and_repeated_ids():
    with gq.SparseConditionalAccumulator("float32", (1000, 8)) as acc:
        gradients = _Sender(0, acc, (500, 8), 1000)._gradients(np.random.default_rng(0))
        for indices, values in gradients:
            assert len(set(indices)) < len(indices)
            assert (np.diff(indices) < 0).any()
            acc.apply_grad(indices, values)
        assert len(gradients) == acc.num_accumulated() == 16


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--ids", "0"], "'--ids': 0 is not in the range"),
        (["--ids", "100000000"], "'--ids': 4 gradients of 100,000,000 x 64 take 95.4 GiB; the limit is 4"),
        (["--processes", "2", "--workers", "2"], "--workers or --processes, not both"),
        (["--dtype", "int8"], "'--dtype'"),
    ],
)
def test_bench_rejects_an_invalid_option_in_one_line(capsys, arguments, words):
    assert main(["bench", *arguments]) == 2
    out, err = capsys.readouterr()
    assert (out, err.count("\n")) == ("", 1)
    assert words in err


@pytest.mark.slow
def test_bench_fails_if_no_round_finishes_in_time(capsys, monkeypatch):
    def begin_and_wait(sender):
        sender.accumulator.worker(sender.name)
        with contextlib.suppress(gq.CancelledError, gq.ClosedError):
            sender.accumulator.wait_published(1)

    monkeypatch.setattr(_Sender, "__call__", begin_and_wait)
    assert main(["bench", *QUICK]) == 1
    assert "no round finished within 1 s" in capsys.readouterr().err
