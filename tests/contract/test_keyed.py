"""Keyed members of `Parameters` on every target, compared with a dict and a fixed-size table (docs/keyed.md)."""

import contextlib
import errno
import itertools
import os
import pickle

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import gradquorum as gq
from gradquorum.core.system import growing
from gradquorum.optim import SGD, Adagrad, AdamW, RowWiseAdagrad, SparseAdam
from gradquorum.tables import key_index
from tests.sending import received
from tests.support import TIMEOUT, is_on_ray, look_into

KEYED = {"emb": gq.SparseSpec("float64", (None, 2), "SUM", keyed=True)}
INIT = gq.init.Uniform(-1, 1)
IDS = [0, -1, 1, 2**63 - 1, -(2**63), 2**62 + 1, 2**62 + 2, *range(100, 125)]


def step(params, ids, value=1.0, name="emb"):
    assert params._group.apply({name: (ids, np.full((len(ids), 2), value))}, params.step)
    params.update(1, timeout=TIMEOUT)


class PlainTable:
    """A dict-based model of the documented rules, for Adagrad with a learning rate and an initial state of 1."""

    def __init__(self, admit_after, evict_after):
        self.admit_after, self.evict_after, self.clock = admit_after, evict_after, 0
        self.ids = {}

    def drawn(self, id_):
        return INIT.draw(3, "emb", np.array([id_]), 2)[0]

    def update(self, ids):
        self.clock += 1
        for id_ in set(ids):
            entry, gradient = self.ids.setdefault(id_, {"count": 0}), float(ids.count(id_))
            entry.update(count=entry["count"] + 1, last=self.clock)
            if "row" not in entry and entry["count"] >= self.admit_after:
                entry.update(row=self.drawn(id_), sum=1.0)
            if "row" in entry:
                entry["sum"] += gradient**2
                entry["row"] = entry["row"] - gradient / np.sqrt(entry["sum"])
        self.ids = {
            id_: one for id_, one in self.ids.items() if self.clock - one["last"] < (self.evict_after or np.inf)
        }

    def assign(self, ids):
        for place, id_ in enumerate(ids):
            entry = self.ids.setdefault(id_, {"count": 0})
            entry.update(sum=entry.get("sum", 1.0), row=np.full(2, float(place)), last=self.clock)

    def rows(self):
        return {id_: (one["row"].tolist(), one["last"]) for id_, one in sorted(self.ids.items()) if "row" in one}


def as_dict(exported):
    return dict(
        zip(exported.ids.tolist(), zip(exported.rows.tolist(), exported.last.tolist(), strict=True), strict=True)
    )


ACTIONS = st.tuples(
    st.sampled_from(["update"] * 6 + ["assign", "remove", "save", "load", "send"]),
    st.lists(st.sampled_from(IDS), max_size=12),
)


@pytest.mark.linux
@pytest.mark.arithmetic
@pytest.mark.slow
def test_table_and_incremental_exports_match_a_dict_model(make, tmp_path, monkeypatch):
    monkeypatch.setattr(key_index, "_SWEEP_FROM", 2)
    group = make.group(KEYED)

    @settings(max_examples=4 if is_on_ray(group) else 20)
    @given(st.integers(1, 3), st.none() | st.integers(1, 4), st.lists(ACTIONS, min_size=15, max_size=30))
    def check(admit_after, evict_after, actions):
        plain, saved, received, since = PlainTable(admit_after, evict_after), None, {}, None
        was_loaded = False
        options = {"init": INIT, "seed": 3, "admit_after": admit_after, "evict_after": evict_after}
        with gq.Parameters(group, Adagrad(1.0, 0, 1), **options) as params:
            for action, ids in [*actions, ("send", [])]:
                if action == "update":
                    step(params, ids), plain.update(ids)
                elif action == "assign":
                    params.assign("emb", ids, np.repeat(np.arange(len(ids), dtype=float), 2).reshape(-1, 2))
                    plain.assign(ids)
                elif action == "remove":
                    params.remove("emb", ids)
                    for id_ in ids:
                        plain.ids.pop(id_, None), received.pop(id_, None)
                elif action == "save":
                    params.save(tmp_path)
                    saved = pickle.dumps(plain)
                    assert as_dict(gq.load_tables(tmp_path).export_rows("emb")) == plain.rows()
                elif action == "load" and saved:
                    params.load(tmp_path)
                    plain, received, was_loaded = pickle.loads(saved), {}, True  # `since` stays as it is.
                elif action == "send":
                    news = params.export_rows("emb", since)
                    assert news.clock == plain.clock and (was_loaded or (news.last >= (since or 0)).all())
                    received, since = received | as_dict(news), news.clock
                    limit = news.evict_after or np.inf
                    received = {id_: one for id_, one in received.items() if news.clock - one[1] < limit}
                    assert received == plain.rows() and params.num_rows("emb") == len(received)
                rows = plain.rows()
                expected = [rows[id_][0] if id_ in rows else plain.drawn(id_).tolist() for id_ in IDS]
                assert params.lookup({"emb": IDS})["emb"].tolist() == expected
                assert params.contains("emb", IDS).tolist() == [id_ in rows for id_ in IDS]

    check()


@pytest.mark.linux
@pytest.mark.arithmetic
@pytest.mark.parametrize(
    ("optimizer", "init"),
    [
        (SGD(0.1, 0.1), None),
        (SGD(0.1, 0.1, momentum=0.9), INIT),
        (AdamW(0.1), INIT),
        (Adagrad(0.1), INIT),
        (RowWiseAdagrad(0.1), INIT),
        (SparseAdam(0.1), gq.init.Normal(0, 1)),
    ],
    ids=["SGD", "momentum", "AdamW", "Adagrad", "RowWiseAdagrad", "SparseAdam"],
)
def test_keyed_table_without_admission_or_eviction_is_bitwise_identical_to_fixed(make, optimizer, init):
    groups = (
        make.group({"emb": gq.SparseSpec("float32", (None, 3, 2), keyed=True)}),
        gq.AccumulatorGroup({"emb": gq.SparseSpec("float32", (3000, 3, 2))}),
    )
    rng = np.random.default_rng(0)
    with (
        gq.Parameters(groups[0], optimizer, init=init) as keyed,
        gq.Parameters(groups[1], optimizer, init=init) as fixed,
    ):
        for number in range(6):
            ids = rng.integers(3000, size=500)
            for group, params in zip(groups, (keyed, fixed), strict=True):
                group.apply({"emb": (ids, params.lookup({"emb": ids})["emb"] - 1)}, number)
                params.update(1)
        assert keyed.lookup({"emb": np.arange(3000)})["emb"].tobytes() == fixed.export("emb").tobytes()


@pytest.mark.linux
def test_lookup_of_a_missing_id_returns_initial_values_or_zeros_and_adds_no_row(make, target):
    with gq.Parameters(make.group(KEYED), SGD(1.0), init=INIT) as params:
        readers = [params] if target == "local" else [params, received(params)]
        step(params, [-5])
        first = INIT.draw(0, "emb", np.array([-5, 6]), 2)
        for reader in readers:
            assert reader.lookup({"emb": [[-5, 6]]})["emb"].tolist() == [[(first[0] - 1).tolist(), first[1].tolist()]]
            assert reader.lookup({"emb": 6}, missing="zeros")["emb"].tolist() == [0, 0]
            assert (reader.num_rows("emb"), reader.export_rows("emb").ids.tolist()) == (1, [-5])
            assert [reader.contains("emb", ids).tolist() for ids in ([[6, -5]], -5, [])] == [[[False, True]], True, []]


@pytest.mark.linux
def test_removed_id_starts_over_and_is_absent_from_the_final_checkpoint(make, tmp_path):
    with gq.Parameters(make.group(KEYED), Adagrad(1.0, 0, 0), admit_after=2, checkpoint=tmp_path) as params:
        step(params, [1, 2]), step(params, [1, 2, 3])
        params.remove("emb", [[1, 3], [1, 99]])
        step(params, [1, 3]), step(params, [1])
        params.save(tmp_path)
        params.remove("emb", 2)
    assert as_dict(gq.load_tables(tmp_path).export_rows("emb")) == {1: ([-1, -1], 4)}


@pytest.mark.linux
@pytest.mark.parametrize(
    "ids", [[2**63, -1, 2**64 - 1], np.array([2**63, 2**64 - 1, 2**64 - 1], np.uint64)], ids=["list", "uint64"]
)
def test_unsigned_ids_are_reinterpreted_as_int64(make, ids):
    with gq.Parameters(make.group(KEYED), SGD(1.0)) as params:
        step(params, ids)
        assert as_dict(params.export_rows("emb")) == {-(2**63): ([-1, -1], 1), -1: ([-2, -2], 1)}
        assert params.lookup({"emb": [ids]})["emb"][0, :, 0].tolist() == [-1, -2, -2]


@pytest.mark.linux
@pytest.mark.no_ray
def test_clock_counts_empty_gradients_but_not_omitted_members_or_step_changes(make):
    group = make.group(KEYED | {"other": KEYED["emb"]})
    with gq.Parameters(group, SGD(1.0), evict_after={"emb": 2}) as params:
        step(params, [7])
        step(params, [7], name="other")
        group.set_global_step(50)
        group.apply({"emb": ([], [])}, 50)
        params.update(1)
        assert (params.export_rows("emb").clock, params.num_rows("emb")) == (2, 1)
        step(params, [])
        assert (params.num_rows("emb"), params.num_rows("other")) == (0, 1)


@pytest.mark.linux
def test_checkpoint_restores_its_seed_and_initializer(make, tmp_path, target):
    with gq.Parameters(gq.AccumulatorGroup(KEYED), SGD(), init=gq.init.Normal(5, 1), seed=9) as other:
        other.save(tmp_path / "first")
        expected = other.lookup({"emb": IDS})["emb"].tolist()
    with gq.Parameters(make.group(KEYED), SGD(), init=INIT) as params:
        reader = params if target == "local" else received(params)
        params.load(tmp_path / "first")
        params.save(tmp_path / "second")
        assert reader.lookup({"emb": IDS})["emb"].tolist() == expected
    assert gq.load_tables(tmp_path / "second").lookup({"emb": IDS})["emb"].tolist() == expected


@pytest.mark.linux
@pytest.mark.parametrize(
    ("call", "words"),
    [
        (lambda params: params.lookup({"emb": [1.0]}), "emb: indices: expected integers"),
        (lambda params: params.lookup({"emb": [2**64]}), "at most 64 bits"),
        (lambda params: params.lookup({"emb": None}), "has no fixed size.* use export_rows"),
        (lambda params: params.lookup({"emb": [1]}, missing="nan"), "missing: expected one of"),
        (lambda params: params.export("emb"), "has no fixed size"),
        (lambda params: params.assign("emb", None, np.ones((1, 2))), "has no fixed size"),
        (lambda params: params.assign("emb", [1], np.ones((1, 3))), r"expected values of shape \[1, 2\]"),
        (lambda params: params.export_rows("fixed"), "expected a keyed member"),
        (lambda params: params.contains("fixed", [1]), "expected a keyed member"),
        (lambda params: params.remove("fixed", [1]), "expected a keyed member"),
        (lambda params: params.remove("emb", None), "remove: emb: "),
        (lambda params: params.export_rows("emb", 0.5), "since"),
        (lambda params: params._group.apply({"fixed": ([-1], [[1.0, 1.0]])}), "negative"),
    ],
)
def test_invalid_call_raises_and_changes_nothing(make, call, words):
    with gq.Parameters(make.group(KEYED | {"fixed": gq.SparseSpec("float64", (3, 2))}), SGD()) as params:
        with pytest.raises(gq.InvalidArgumentError, match=words):
            call(params)
        assert (params.num_rows("emb"), params.num_rows("fixed")) == (0, 3)


@pytest.mark.parametrize(
    ("members", "options", "words"),
    [
        (KEYED, {"init": np.zeros((1, 2))}, "for a keyed table, got ndarray for 'emb'; .* call assign"),
        (KEYED, {"admit_after": 0}, "admit_after: expected 1 or more"),
        (KEYED, {"evict_after": 1.5}, "evict_after"),
        (KEYED, {"evict_after": {"emd": 1}}, r"only to keyed members, which are \['emb'\]"),
        ({"emb": gq.SparseSpec("float32", (5, 2))}, {"admit_after": 2}, "only to keyed members"),
        ({"emb": gq.SparseSpec("float32", (None, None), keyed=True)}, {}, "expected a shape whose sizes are all known"),
    ],
)
def test_invalid_constructor_arguments_are_rejected(members, options, words):
    with pytest.raises(gq.InvalidArgumentError, match=words):
        gq.Parameters(gq.AccumulatorGroup(members), SGD(), **options)


@pytest.mark.linux
def test_keyed_and_fixed_tables_reject_each_others_checkpoints(make, tmp_path):
    fixed = gq.Parameters(gq.AccumulatorGroup({"emb": gq.SparseSpec("float64", (3, 2))}), SGD())
    with gq.Parameters(make.group(KEYED), SGD(1.0)) as keyed:
        step(keyed, [-1])
        keyed.save(tmp_path / "keyed"), fixed.save(tmp_path / "fixed")
        with pytest.raises(
            gq.InvalidArgumentError, match=r"expected a keyed table with rows \[2\] .*, got a table \[3, 2\]"
        ):
            keyed.load(tmp_path / "fixed")
        with pytest.raises(gq.InvalidArgumentError, match="got a keyed table"):
            fixed.load(tmp_path / "keyed")
        assert keyed.num_rows("emb") == 1


@contextlib.contextmanager
def memory_running_out(group, num_granted):
    """Let keyed tables grow only `num_granted` more times, without overallocating. On Ray, limit the last shard."""

    def limit(_):
        allocate, calls = os.posix_fallocate, itertools.count()

        def limited(descriptor, offset, length):
            if offset >= growing._REGION_BYTES and next(calls) >= num_granted:  # A server's own memory is exempt.
                raise OSError(errno.ENOSPC, "No space left on device")
            allocate(descriptor, offset, length)

        limited.before = allocate, growing._STEP_BYTES
        os.posix_fallocate, growing._STEP_BYTES = limited, 0

    def lift(_):
        os.posix_fallocate, growing._STEP_BYTES = os.posix_fallocate.before

    def call(function):
        look_into(group._client._session.shards[-1], function) if is_on_ray(group) else function(None)

    call(limit)
    try:
        yield
    finally:
        call(lift)


@pytest.mark.linux
@pytest.mark.slow
def test_out_of_memory_at_any_allocation_changes_nothing_and_keeps_the_round(make, tmp_path):
    for action in "update", "assign", "load":  # A loop ensures that each action runs on each target.
        check_memory_running_out(make, tmp_path / action, action)


def check_memory_running_out(make, tmp_path, action):
    members = {"fixed": gq.SparseSpec("float64", (3, 2)), "first": KEYED["emb"], **KEYED}
    ids = np.arange(-500, 500)

    def apply(params, ids):
        rows = np.ones((len(ids), 2))
        params._group.apply({"fixed": ([1], rows[:1]), "first": (ids, rows), "emb": (ids[::2], rows[::2])}, params.step)

    def made(group):
        params = gq.Parameters(group, Adagrad(1.0), init=INIT, admit_after={"first": 2}, evict_after=5)
        apply(params, [-1, 0, 2**62]), params.update(1, timeout=TIMEOUT), apply(params, ids)
        return params

    def content(params):
        keyed = [(as_dict(rows), rows.clock) for rows in map(params.export_rows, ("first", "emb"))]
        return params.step, params.export("fixed").tolist(), keyed

    act = {
        "update": lambda params: params.update(1, timeout=TIMEOUT),
        "assign": lambda params: params.assign("emb", ids, np.ones((len(ids), 2))),
        "load": lambda params: params.load(tmp_path),
    }[action]
    other, expected = made(gq.AccumulatorGroup(members)), made(gq.AccumulatorGroup(members))
    other.update(1), other.save(tmp_path), act(expected)
    with made(make.group(members)) as params:
        before, num_failures = content(params), 0
        while True:  # Granted memory is kept, so each attempt gets one allocation further.
            try:
                with memory_running_out(params._group, min(num_failures, 1)):
                    act(params)
                break
            except gq.ResourceExhaustedError as error:
                assert "nothing has changed" in str(error) and content(params) == before
                assert params._group.num_accumulated() + params._group.num_undelivered == 1
            num_failures += 1
            assert num_failures < 20
        assert num_failures >= 3
        for one in params, expected:  # Another update exposes the counts and the optimizer state.
            apply(one, ids), one.update(1, timeout=TIMEOUT)
        assert content(params) == content(expected)


@pytest.mark.linux
@pytest.mark.parametrize("restarts", [False, True], ids=["rollback", "restart"])
@pytest.mark.parametrize("num_steps", [0, 2, 6])
def test_export_since_a_clock_from_before_a_load_has_the_changed_rows(make, restarts, num_steps, tmp_path):
    with contextlib.ExitStack() as stack:
        params = stack.enter_context(gq.Parameters(make.group(KEYED), SGD(1.0)))
        step(params, [1, 2])
        params.save(tmp_path)
        for _ in range(3):
            step(params, [1])
        since = params.export_rows("emb").clock
        if restarts:
            stack.close()
            params = stack.enter_context(gq.Parameters(make.group(KEYED), SGD(1.0)))
        params.load(tmp_path)
        for _ in range(num_steps):
            step(params, [2])
        for _consumer in range(2):
            news = params.export_rows("emb", since)
            assert (news.ids.tolist(), news.rows[:, 0].tolist()) == ([1, 2], [-1, -1 - num_steps])
        for _ in range(5):
            step(params, [3])
        assert params.export_rows("emb", params.export_rows("emb", news.clock).clock).ids.tolist() == [3]


@pytest.mark.linux
def test_exports_are_incremental_again_after_a_rollback_but_not_for_a_clock_from_before_it(make, tmp_path):
    with gq.Parameters(make.group(KEYED), SGD(1.0)) as params:
        step(params, [1])
        step(params, [2])
        params.save(tmp_path)
        since = None
        for _ in range(3):
            step(params, [1])
            since = params.export_rows("emb", since).clock
        before = since
        params.load(tmp_path)
        since = params.export_rows("emb").clock
        for id_ in 3, 4, 5:
            step(params, [id_])
            news = params.export_rows("emb", since)
            assert news.ids.tolist() == [id_ - 1, id_]
            since = news.clock
        assert params.export_rows("emb", before).ids.tolist() == [1, 2, 3, 4, 5]
