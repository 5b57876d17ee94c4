"""Sharded tables: each id has one slot on one shard, and a checkpoint loads into any other sharding."""

import math

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.engine.partition import parts_of
from gradquorum.tables import checkpoint
from gradquorum.tables import folder as folders
from gradquorum.tables.settings import Settings, TableSpec
from gradquorum.tables.share import Share, Slots
from gradquorum.tables.table import TableLayout
from gradquorum.tables.table_set import TableSet

SPREADS = [(1, None), (2, None), (3, None), (8, None), (3, (4, 9)), (3, (-5, 1000))]
OPTIMIZER = gq.optim.SparseAdam()
SPEC = TableSpec((13, 2), np.dtype("float32"))
OPTIONS = gq.SparseConditionalAccumulator("float32")._spec.options
SETTINGS = Settings({"emb": SPEC}, {"emb": OPTIMIZER}, None, None, OPTIONS)


@pytest.mark.parametrize("num_ids", [1, 7, 64, 1001])
@pytest.mark.parametrize(("num_shards", "bounds"), SPREADS)
def test_shard_has_slots_for_exactly_the_ids_routed_to_it(num_ids, num_shards, bounds):
    ids = np.arange(num_ids)
    for shard in range(num_shards):
        share, ours = Share(shard, num_shards, bounds), ids[parts_of(ids, num_shards, bounds) == shard]
        slots = Slots(num_ids, share)
        assert slots.ids(slice(0, len(slots))).tolist() == ids[share.find(ids)].tolist() == ours.tolist()
        assert slots.of(ours).tolist() == list(range(len(slots)))
        assert bounds or len(slots) <= math.ceil(num_ids / num_shards)


def shards_of(num_shards, bounds):
    shares = [Share(shard, num_shards, bounds) for shard in range(num_shards)]
    return [TableSet({"emb": TableLayout(SPEC, OPTIMIZER, share)}, OPTIONS) for share in shares]


def rows_of(ids):
    return ids[:, None] * [1, 100]


def save(folder, shards):
    def write():
        return checkpoint.joined(7, ["emb"], [checkpoint.write_tables(tables, str(folder)) for tables in shards])

    rows = rows_of(np.arange(13))
    for tables in shards:
        tables["emb"].restore({"ids": np.arange(13), "rows": rows, "exp_avg": -rows, "exp_avg_sq": rows})
    folders.save(str(folder), write, folders.History.new(), is_automatic=False)


def load(folder, tables):
    with folders.opened(str(folder), SETTINGS) as manifest:
        checkpoint.verify_tables(tables, str(folder), manifest)
        checkpoint.load_tables(tables, str(folder), manifest)
    return tables["emb"]


@pytest.mark.parametrize("writers", SPREADS)
def test_checkpoint_loads_into_any_other_sharding(tmp_path, writers):
    save(tmp_path, shards_of(*writers))
    for tables in (tables for readers in SPREADS for tables in shards_of(*readers)):
        for part in load(tmp_path, tables).parts(13):
            assert part["rows"].tolist() == (-part["exp_avg"]).tolist() == rows_of(part["ids"]).tolist()


def test_shard_reads_only_its_own_files_if_the_shard_count_is_unchanged(tmp_path, monkeypatch):
    save(tmp_path, shards_of(3, None))
    read, read_part = set(), checkpoint._read_part
    monkeypatch.setattr(checkpoint, "_read_part", lambda *given: read.add(given[1].shard) or read_part(*given))
    load(tmp_path, shards_of(3, None)[1])
    assert read == {(1, 3)}


def test_checkpoint_without_the_rows_of_one_shard_is_rejected(tmp_path):
    save(tmp_path, shards_of(3, None)[:2])
    with pytest.raises(gq.InvalidArgumentError, match="expected each of 13 rows once"):
        load(tmp_path, shards_of(1, None)[0])
