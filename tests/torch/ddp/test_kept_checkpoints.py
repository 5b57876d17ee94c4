"""A checkpoint that only rank 0 keeps leaves updates sparse, and the ranks bitwise identical."""

import contextlib

import pytest

from tests.interpreters import TORCH, run_python

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
forked_ranks = pytest.importorskip("tests.torch.ddp.forked_ranks")
ranks = pytest.importorskip("tests.torch.ddp.ranks")
programs = pytest.importorskip("tests.torch.weights.programs")

pytestmark = [pytest.mark.slow, pytest.mark.linux]


def train(run):
    kept, seen = [], []

    def read_after_the_exchange():
        if run.step == 20:
            seen.append(programs.reloaded(kept))

    run.start()
    for _ in range(3):
        if run.rank == 0:
            with torch.no_grad():
                for _ in range(70):
                    run.model(run.ids())
            kept.append({"model": run.ddp.state_dict(), "optimizer": run.optimizer.state_dict()["state"]})
            seen.append(programs.reloaded(kept[-1]))
        run.train(50, before_step=read_after_the_exchange)
    return seen, kept


def check():
    expected, identical = ranks.record("plain", train)
    for way in "class", "enabled":
        seen, same = ranks.record(way, train)
        torch.testing.assert_close(seen, expected, rtol=1e-6, atol=1e-8)
        assert same == identical
        shares = [table.num_quick_steps / table.num_steps for table in gqt.explain().tables]
        assert len(shares) == 2 and min(shares) >= 0.9, shares


def test_checkpoints_kept_on_one_rank_match_plain_ddp_with_sparse_updates(tmp_path):
    run_python("-m", "tests.torch.ddp.test_kept_checkpoints", preload=TORCH, cwd=tmp_path)


if __name__ == "__main__":
    ranks.configure_process()
    with contextlib.closing(forked_ranks.ForkedRanks(2)) as group:
        group.call(check)
