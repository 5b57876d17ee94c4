"""Groups with keyed members accept any 64-bit id, on every target and engine."""

import copy
import pickle

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.accumulator.reducers import fast_paths, make_reducers
from gradquorum.core.engine import get_engine
from gradquorum.core.engine.partition import parts_of
from tests.support import TIMEOUT

KEYED, PLAIN = (gq.SparseSpec("float64", (None, 16), "SUM", keyed=keyed) for keyed in (True, False))
EXTREMES = [-1, 0, 2**63 - 1, -(2**63)]
HASHES = np.random.default_rng(0).integers(-(2**63), 2**63, 3000)
SPACES = {
    "few": np.array([*EXTREMES, *HASHES[:300]]),
    "hashes": np.array([*EXTREMES, *HASHES]),
    "around zero": np.arange(-1500, 1500),
    "lowest": np.arange(3000) + np.int64(-(2**63)),
}


@pytest.mark.arithmetic
@pytest.mark.parametrize("others", [{}, {"bias": gq.DenseSpec("float64", (1,))}], ids=["alone", "among others"])
def test_64_bit_ids_are_summed_correctly_across_compaction_save_and_load(make, tmp_path, others):
    group, rng = make.group({"emb": KEYED, **others}), np.random.default_rng(1)
    for space in SPACES.values():
        sums = np.zeros(len(space))
        for number in range(10):
            at = rng.permutation(4000) % len(space)
            np.add.at(sums, at, number + 1)
            assert group.apply({"emb": (space[at], np.full((len(at), 16), number + 1.0))}, group.global_step)
            if number in (0, 8):
                group.save(tmp_path / "round"), group.take(1, timeout=TIMEOUT), group.load(tmp_path / "round")
        gradient, order = group.take(10, timeout=TIMEOUT)["emb"], space.argsort()
        np.testing.assert_array_equal(gradient.indices, space[order])
        np.testing.assert_array_equal(gradient.values[:, -1], sums[order])
    for derived in gradient.clip_by_norm(1), gradient.clip_rows_by_norm(1), pickle.loads(pickle.dumps(gradient)):
        np.testing.assert_array_equal(derived.as_indexed_slices().indices, space[order])
        assert derived.shape.tolist() == [-1, 16]


def test_minus_one_counts_as_one_distinct_row(engine):
    with gq.AccumulatorGroup({"emb": KEYED}, engine=engine) as group:
        [reducer] = make_reducers(group._spec)
    blocks = [reducer.block(np.array(EXTREMES), np.ones((4, 16))) for _ in range(3)]
    assert reducer.distinct_bytes(blocks) == reducer.distinct_bytes(blocks[:1])


def test_negative_ids_use_the_fast_path_only_for_keyed_members():
    pytest.importorskip("gradquorum._native", exc_type=ImportError)
    for member in KEYED, PLAIN:
        with gq.AccumulatorGroup({"emb": member}) as group:
            ((reducer, *settings),) = fast_paths(group._spec, make_reducers(group._spec))
        block = reducer.plain_block(np.array(EXTREMES), np.ones((4, 16)), *settings, 1.0, False, False)
        assert (block is not None) == member.keyed


@pytest.mark.parametrize("num_parts", [2, 3, 7])
def test_engine_splits_ids_to_the_shards_that_own_them(engine, num_parts):
    ids = SPACES["hashes"]
    for shard, part in enumerate(get_engine(engine).split(ids, np.ones((len(ids), 1)), num_parts, None)):
        got = np.frombuffer(part.memory, np.int64, part.num_rows)
        np.testing.assert_array_equal(got, ids[parts_of(ids, num_parts) == shard])
        assert len(got) > 0.8 * len(ids) / num_parts


def test_keyed_flag_is_part_of_the_spec():
    assert len({KEYED, PLAIN, pickle.loads(pickle.dumps(KEYED)), copy.deepcopy(KEYED)}) == 2
    assert pickle.loads(pickle.dumps(KEYED)).keyed and "keyed" in repr(KEYED)
    with pytest.raises(gq.InvalidArgumentError, match=r"no fixed number of rows.*pass \(None, 2\)"):
        gq.SparseSpec("float32", (5, 2), keyed=True)


def test_keyed_and_unkeyed_groups_cannot_share_a_name_or_a_state(make):
    name = make.shared_name()
    keyed, plain = make.group({"emb": KEYED}, shared_name=name), gq.AccumulatorGroup({"emb": PLAIN})
    with pytest.raises(gq.InvalidArgumentError, match="keyed"):
        make.group({"emb": PLAIN}, shared_name=name)
    for one, other in (keyed, plain), (plain, keyed):
        with pytest.raises(gq.InvalidArgumentError, match="keyed"):
            one.load_state_dict(other.state_dict())


@pytest.mark.parametrize("ids", [[-7], [2**63], np.array([2**63], np.uint64)], ids=["negative", "list", "uint64"])
def test_unkeyed_members_reject_64_bit_hashes_and_suggest_keyed(ids):
    group = gq.AccumulatorGroup({"emb": gq.SparseSpec("float32", (5, 1))})
    with pytest.raises(gq.InvalidArgumentError, match="keyed=True"):
        group.apply({"emb": (ids, [[1.0]])})
    with pytest.raises(gq.InvalidArgumentError, match="keyed=True"):
        gq.Parameters(group, gq.optim.SGD()).lookup({"emb": ids})
