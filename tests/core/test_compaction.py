"""When an accumulator checks whether to compact its log, and how large the log can grow."""

from itertools import pairwise

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.accumulator.compaction import Compactor


def test_skipped_compaction_is_retried_only_after_ten_percent_growth(monkeypatch):
    looks = []

    def merged_logs(self, logs, num_bytes, growth, original=Compactor._merged_logs):
        blocks, distinct = original(self, logs, num_bytes, growth)
        looks.append((num_bytes, blocks is not None))
        return blocks, distinct

    monkeypatch.setattr(Compactor, "_merged_logs", merged_logs)
    acc = gq.SparseConditionalAccumulator("float32", (10**6, 4))
    rows = np.ones((1000, 4), np.float32)
    for number in range(1500):
        first = 1000 * int(number / 2.4)  # This overlap keeps the log just below the size at which compaction pays off.
        acc.apply_grad(np.arange(first, first + 1000), rows)
    grown = [after / before for (before, merged), (after, _) in pairwise(looks) if not merged]
    assert len(grown) > 10
    assert min(grown) > 1.099


@pytest.mark.linux
@pytest.mark.parametrize("num_rows", [10, 500, 4096, 20_000])
@pytest.mark.parametrize("num_new", [0, 0.39], ids=["the same ids", "nearly worth merging"])
def test_server_log_uses_its_extra_mib_and_stays_within_the_memory_bound(num_rows, num_new):
    rows, row_bytes, mib = np.ones((num_rows, 64), np.float32), 64 * 4 + 8, 1 << 20
    most_beyond_growth = 0.0
    with gq.Server() as server:
        acc = server.accumulator("float32", (None, 64), "emb")
        round_ = acc._client.core.state
        for number in range(12 + 6000 // num_rows):
            first = int(number * num_new * num_rows)
            acc.apply_grad(np.arange(first, first + num_rows), rows)
            distinct = (first + num_rows) * row_bytes
            assert round_.log_bytes <= 3 * distinct + mib
            most_beyond_growth = max(most_beyond_growth, round_.compact_above_bytes - 2.5 * distinct)
        acc.discard()
    if not num_new:  # With new ids, the estimate of the distinct rows can itself be off by a MiB.
        assert most_beyond_growth >= mib
