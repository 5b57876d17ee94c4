"""The journal of a server that saves before each receipt: its writes, and recovery from crashes and disk faults."""

import errno
import itertools
import os
import random
import re
import stat

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.checkpoint.files import read_checkpoint
from gradquorum.core.checkpoint.header import header_of
from gradquorum.targets.server.service import checkpoints, journal, service
from tests.released import samples
from tests.support import accept, assert_rows
from tests.targets.server.keeping import LATE, after_a_crash_now, copied, files, serving, sparse

SYSTEM_CALLS = ("open", "write", "fsync", "ftruncate", "replace", "unlink")


@pytest.fixture(autouse=True)
def only_saves_for_replies(monkeypatch):
    """Disable periodic saves and fsync."""
    monkeypatch.setattr(service, "_SAVE_INTERVAL_SECONDS", LATE)
    monkeypatch.setattr(os, "fsync", lambda descriptor: None)


def content(acc):
    """Drain an accumulator, and return its steps, counters, sequence numbers and exact results."""
    header = header_of(acc.state_dict())
    seen = [header.step, header.published_step, header.num_stale, header.accepted, header.marks, acc.num_deferred]
    while acc.num_undelivered or acc.num_accumulated():
        seen.append(samples.plain(acc.take(1) if isinstance(acc, gq.AccumulatorGroup) else acc.take_grad(1)))
    return seen


def content_of(state, make):
    with make() as acc:
        acc.load_state_dict(state)
        return content(acc)


def plain():
    return gq.SparseConditionalAccumulator("float32", (10, 1))


def bytes_written():
    with open("/proc/self/io") as file:
        return int(re.search(r"wchar: (\d+)", file.read())[1])


IDS, ROWS = np.arange(64), np.ones((64, 64), np.float32)
TABLE, SMALL, LARGE = (
    gq.SparseSpec("float32", (None, 64)),
    gq.DenseSpec("float32", (64, 64)),
    gq.DenseSpec("f4", None),
)
LOADS = {
    "new rows": ({"a": TABLE}, {}, lambda i: (IDS + 64 * i, ROWS)),
    "same rows": ({"a": TABLE}, {}, lambda i: (IDS, ROWS)),
    "by worker": ({"a": TABLE}, {"order": "worker"}, lambda i: (IDS, ROWS)),
    "deferred": ({"a": TABLE}, {"staleness": gq.Defer()}, lambda i: (IDS, ROWS)),
    "nearly full": ({"a": TABLE}, {"max_bytes": 100_000}, lambda i: (IDS, ROWS)),
    "dense": ({"a": SMALL}, {}, lambda i: ROWS),
    "dense, beside a large sum": ({"a": SMALL, "large": LARGE}, {}, lambda i: ROWS),
}


@pytest.mark.parametrize("name", LOADS)
def test_bytes_written_grow_with_the_bytes_submitted(folder, name):
    members, options, gradient = LOADS[name]
    local_step = 0 if name == "deferred" else 1
    with serving(folder, every=0) as server:
        group = gq.AccumulatorGroup(members, "emb", target=server.address, **options)
        group.set_global_step(1)
        if "large" in members:
            group.apply({"large": np.ones(1 << 18, np.float32)}, local_step=1)
        snapshot, before = (folder / "emb.safetensors").read_bytes(), bytes_written()
        for i in range(100):
            group.apply({"a": gradient(i)}, local_step=local_step, worker=i, sequence=0)
        assert bytes_written() - before < 1.2 * 100 * ROWS.nbytes
        assert (folder / "emb.safetensors").read_bytes() == snapshot
        with after_a_crash_now(folder) as other:
            held, restored = (one._service.registry.all()[0].state.held_bytes for one in (server, other))
            assert restored <= (held if "dense" in name else max(held, 1 << 21))  # The restored log is compacted again.
            assert content(gq.attach("emb", other)) == content(group)


def test_journal_is_truncated_when_it_outgrows_the_accumulator(folder, monkeypatch):
    monkeypatch.setattr(journal, "_SPARE_BYTES", 0)
    with serving(folder, every=0) as server:
        acc = gq.ConditionalAccumulator("float32", (64, 64), "emb", reduction_type="SUM", target=server.address)
        for _ in range(30):
            acc.apply_grad(ROWS)
            assert (folder / "emb.journal").stat().st_size < 10 * ROWS.nbytes
        with after_a_crash_now(folder) as other:
            np.testing.assert_array_equal(gq.attach("emb", other).take_grad(30), 30 * ROWS)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 20))])
@pytest.mark.parametrize("name", samples.ROUNDS)
def test_files_match_the_live_state_after_every_reply(folder, name, seed):
    rng, sequences = random.Random(seed), itertools.count()
    with serving(folder, every=0) as server:
        acc = samples.make(name, shared_name="emb", target=server.address)
        acc.set_global_step(3)
        for _ in range(40):
            kind = rng.choice(["apply"] * 10 + ["take", "publish", "step", "discard", "leave", "load"])
            if kind == "apply":
                late, sequence = rng.choice([0, 0, 1, 2]), max(next(sequences) - rng.choice([0, 0, 3]), 0)
                step, worker = acc.global_step - late, rng.choice([0, "0", "é"])
                samples.offer(acc, rng.randrange(7), local_step=step, worker=worker, sequence=sequence)
            elif kind == "take" and acc.num_accumulated():
                acc.take(1) if isinstance(acc, gq.AccumulatorGroup) else acc.take_grad(1)
            elif kind == "publish":
                acc.publish()
            elif kind == "step":
                acc.set_global_step(acc.global_step + 1)
            elif kind == "leave":
                acc.worker(0).leave()
            elif kind in ("discard", "load"):
                state = acc.state_dict()
                acc.discard()
                if kind == "load":
                    acc.load_state_dict(state)
            stored, live = read_checkpoint(folder / "emb.safetensors"), acc.state_dict()
            assert header_of(stored).members == header_of(live).members
            assert content_of(stored, lambda: samples.make(name)) == content_of(live, lambda: samples.make(name))


def test_worker_rejoining_with_a_duplicate_is_saved_as_live(folder):
    with serving(folder, every=0) as server:
        acc = gq.ConditionalAccumulator("float32", (64, 64), "emb", target=server.address)
        acc.apply_grad(ROWS, worker=0, sequence=0)
        acc.worker(0).leave()
        assert acc.apply_grad(ROWS, worker=0, sequence=0).status is gq.ApplyStatus.DUPLICATE
        assert header_of(read_checkpoint(folder / "emb.safetensors")).members == [(0, True)]


@pytest.mark.parametrize("num_unsaved", [1, 2, 3])
def test_gradients_merged_before_a_save_count_once(folder, num_unsaved):
    with serving(folder, every=0) as server:
        options = {"shared_name": "emb", "reduction_type": "SUM"}
        acc = gq.ConditionalAccumulator("float32", (1,), **options, target=server.address)
        own = gq.attach("emb", server)
        for one in [acc, acc, *[own] * num_unsaved]:
            one.apply_grad([1.0])
        acc.publish()
        with after_a_crash_now(folder) as other:
            assert gq.attach("emb", other).take_grad(1).tolist() == [2 + num_unsaved]


@pytest.mark.parametrize("kind", ["sparse", "dense"])
def test_concurrent_applies_are_all_saved(folder, run_thread, kind):
    def work(worker):
        with gq.attach("emb", server.address) as acc:
            for sequence in range(25):
                rows = np.float32(1 / (1 + worker + sequence)) * ROWS
                acc.apply({"a": (IDS, rows) if kind == "sparse" else rows}, worker=worker, sequence=sequence)

    with serving(folder, every=0) as server:
        group = gq.AccumulatorGroup({"a": TABLE if kind == "sparse" else SMALL}, "emb", target=server.address)
        for call in [run_thread(work, worker) for worker in range(4)]:
            call.result()
        with after_a_crash_now(folder) as other:
            assert content(gq.attach("emb", other)) == content(group)


def steps(acc):
    """Return calls that cover the first snapshot, journal records, and a new snapshot over a non-empty journal."""
    applies = [lambda i=i: acc.apply_grad([i], [[i + 0.1]], worker="a", sequence=i) for i in range(4)]
    return [*applies[:3], acc.discard, applies[3], acc.publish]


def states_after_steps():
    with plain() as acc:
        return [content_of(acc.state_dict(), plain) for step in [list, *steps(acc)] if step() or True]


def intercept(patch, before):
    """Call `before` ahead of each system call that changes files, and force short writes."""

    def wrapped(name, real):
        def call(*arguments, **options):
            before()
            return real(arguments[0], arguments[1][:400]) if name == "write" else real(*arguments, **options)

        return call

    for name in SYSTEM_CALLS:
        patch.setattr(os, name, wrapped(name, getattr(os, name)))


def test_crash_between_any_two_syscalls_leaves_the_old_or_the_new_state(folder, monkeypatch):
    def keep():
        moments.append((done, {path.name: path.read_bytes() for path in folder.iterdir()}))

    expected, moments, done = states_after_steps(), [], 0
    with serving(folder, every=0) as server, monkeypatch.context() as patch:
        acc = sparse(server)
        intercept(patch, keep)
        for step in steps(acc):
            step()
            done += 1
            keep()
        server.close()
    assert len(moments) > 40
    for i, (done, left) in enumerate(moments):
        if i and left == moments[i - 1][1] and done == moments[i - 1][0]:
            continue
        copy = folder.with_name(str(i))
        copy.mkdir()
        for name, stored in left.items():
            (copy / name).write_bytes(stored)
        with serving(copy, every=0) as server:
            acc = sparse(server)
            assert content_of(acc.state_dict(), plain) in expected[done : done + 2]
            for _ in range(2):  # The restored accumulator keeps working.
                accept(acc, [9], [1.0])
            assert content_of(read_checkpoint(copy / "emb.safetensors"), plain) == content(acc)


@pytest.mark.parametrize("num_failures", [1, 4])
@pytest.mark.slow
def test_full_disk_at_any_syscall_loses_no_acknowledged_change(folder, monkeypatch, num_failures):
    def fail():
        if first <= next(calls) < first + num_failures:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def stored():
        return content_of(read_checkpoint(path), plain) if path.exists() else expected[0]

    expected = states_after_steps()
    with serving(folder, every=0) as server:
        for first in itertools.count():
            calls, path, acc, saved = itertools.count(), folder / f"{first}.safetensors", sparse(server, str(first)), 0
            for done, step in enumerate(steps(acc), 1):
                with monkeypatch.context() as patch:
                    intercept(patch, fail)
                    try:
                        step()
                        saved = done
                    except gq.UnavailableError as error:
                        assert "No space left" in str(error)
                assert stored() in expected[saved : done + 1]
            acc.last_sequence("a")
            assert stored() == expected[-1]
            acc.close(for_all=True)
            if next(calls) <= first:
                break
    assert first > 30


def test_files_are_synced_in_an_order_that_survives_a_power_cut(folder, monkeypatch):
    def fsync(descriptor):
        done.append("sync " + os.readlink(f"/proc/self/fd/{descriptor}").rpartition("/")[2].rpartition(".")[2])

    def noted(name, real):
        return lambda *arguments: (done.append(name), real(*arguments))[1]

    done, snapshot = [], ["sync tmp", "replace", "sync kept", "sync kept"]
    with serving(folder, every=0) as server:
        acc = sparse(server)
        monkeypatch.setattr(os, "fsync", fsync)
        for name in ("write", "replace", "ftruncate"):
            monkeypatch.setattr(os, name, noted(name, getattr(os, name)))
        for _ in range(2):
            accept(acc, [0], [1.0])
        acc.discard()
        assert done == ["sync kept", *snapshot, "write", "sync journal", *snapshot, "ftruncate", "sync journal"]


def test_calls_succeed_if_the_folder_does_not_support_fsync(folder, monkeypatch):
    def fsync(descriptor):
        if stat.S_ISDIR(os.fstat(descriptor).st_mode):
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))

    monkeypatch.setattr(os, "fsync", fsync)
    with serving(folder, every=0) as server:
        acc = sparse(server)
        for step in steps(acc):
            step()
        assert acc.close(for_all=True) == 1
    assert files(folder) == []


@pytest.fixture
def crashed(folder):
    """Return a crashed server's folder, with a snapshot and two journal records, and the records' boundaries."""
    ends = []
    with serving(folder, every=0) as server:
        acc = sparse(server)
        for i in range(3):
            accept(acc, [i], [2.0], worker="a", sequence=i)
            ends.append((folder / "emb.journal").stat().st_size)
        return copied(folder, "crashed"), ends


def replace(path, stored):
    path.unlink()  # Truncating a file makes some file systems wait for the disk.
    path.write_bytes(stored)


@pytest.mark.parametrize("stride", [11, pytest.param(1, marks=pytest.mark.slow)])
def test_truncated_last_record_is_dropped(crashed, caplog, stride):
    folder, ends = crashed
    whole = (folder / "emb.journal").read_bytes()
    for length in [*range(0, len(whole), stride), ends[1], len(whole) - 1]:
        replace(folder / "emb.journal", whole[:length])
        header = header_of(read_checkpoint(folder / "emb.safetensors"))
        assert len(header.log) == header.marks[0].highest + 1 == sum(end <= length for end in ends)
    caplog.clear()
    with serving(folder, every=0) as server:
        assert "emb.journal ends in" in caplog.text
        accept(sparse(server), [2], [3.0], worker="a", sequence=2)
        with after_a_crash_now(folder) as other:
            assert_rows(sparse(other).take_grad(3), [0, 1, 2], [2.0, 2.0, 3.0])


@pytest.mark.parametrize("stride", [29, pytest.param(1, marks=pytest.mark.soak)])
@pytest.mark.parametrize("name", ["emb.safetensors", "emb.journal"])
def test_any_flipped_bit_is_detected(crashed, name, stride):
    folder, _ = crashed
    whole = (folder / name).read_bytes()
    for bit in range(0, 8 * len(whole), stride):
        replace(folder / name, (int.from_bytes(whole) ^ 1 << bit).to_bytes(len(whole)))
        with pytest.raises(gq.InvalidArgumentError, match=f"{name}: .*damaged"):
            read_checkpoint(folder / "emb.safetensors")


DAMAGE = {
    "flipped bit in the last byte": lambda first, second: first + second[:-1] + bytes([second[-1] ^ 1]),
    "length that points beyond the end": lambda first, second: first + second[:3] + b"\1" + second[4:],
    "record twice": lambda first, second: first + second + second,
    "record missing": lambda first, second: second,
    "records swapped": lambda first, second: second + first,
    "zeros behind": lambda first, second: first + second + bytes(100),
    "no journal": None,
}


@pytest.mark.parametrize("name", DAMAGE)
def test_server_rejects_a_damaged_journal_and_keeps_the_files(crashed, name):
    folder, ends = crashed
    whole = (folder / "emb.journal").read_bytes()
    (folder / "emb.journal").unlink()
    if DAMAGE[name]:
        (folder / "emb.journal").write_bytes(DAMAGE[name](whole[: ends[1]], whole[ends[1] :]))
    before = {path: path.read_bytes() for path in folder.iterdir()}
    with serving(folder, every=0) as server:
        for come in (sparse, lambda server: gq.attach("emb", server)):
            with pytest.raises(gq.InvalidArgumentError, match=r"with an intact copy(?=.*emb\.journal).*damaged"):
                come(server)
    assert {path: path.read_bytes() for path in folder.iterdir()} == before


@pytest.mark.parametrize("whose", ["a later snapshot", "another round"])
def test_journal_of_another_snapshot_is_rejected(crashed, whose):
    folder, _ = crashed
    snapshot = (folder / "emb.safetensors").read_bytes()
    with serving(folder, every=0) as server:
        if whose == "another round":
            sparse(server).close(for_all=True)
        for _ in range(2):
            accept(sparse(server), [0], [1.0])
        copy = copied(folder, "mixed")
    (copy / "emb.safetensors").write_bytes(snapshot)
    with pytest.raises(gq.InvalidArgumentError, match="belongs to another snapshot"):
        read_checkpoint(copy / "emb.safetensors")


def test_orphaned_journal_is_ignored_by_a_new_accumulator(crashed):
    folder, _ = crashed
    (folder / "emb.safetensors").unlink()
    with serving(folder, every=0) as server:
        accept(sparse(server), [5], [1.0])
        with after_a_crash_now(folder) as other:
            assert_rows(sparse(other).take_grad(1), [5], [1.0])


@pytest.mark.parametrize("name", ["emb.safetensors", "emb.journal"])
@pytest.mark.parametrize("harm", [os.unlink, lambda path: os.truncate(path, 5)], ids=["removed", "truncated"])
def test_file_removed_or_truncated_under_a_running_server_is_rewritten(folder, name, harm):
    with serving(folder, every=0) as server:
        acc = sparse(server)
        for i in range(3):
            if i == 2:
                harm(folder / name)
            accept(acc, [i], [1.0])
        with after_a_crash_now(folder) as other:
            assert_rows(sparse(other).take_grad(3), [0, 1, 2], [1.0] * 3)


def test_load_of_a_snapshot_includes_its_journal(crashed):
    with plain() as acc:
        acc.load(crashed[0] / "emb.safetensors")
        assert_rows(acc.take_grad(3), [0, 1, 2], [2.0] * 3)


@pytest.mark.parametrize("every", [0, LATE])
def test_closed_server_leaves_one_file_per_accumulator(crashed, every):
    folder, _ = crashed
    with serving(folder, every):
        pass
    assert files(folder) == ["emb.safetensors"]
    with serving(folder) as server:
        assert_rows(sparse(server).take_grad(3), [0, 1, 2], [2.0] * 3)


def test_close_loses_nothing_if_the_disk_is_too_full_for_a_final_snapshot(crashed, monkeypatch, caplog):
    def fail(*arguments, **options):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    folder, _ = crashed
    with serving(folder, every=0) as server:
        monkeypatch.setattr(checkpoints, "write_checkpoint", fail)
        assert server.close() == 0
    assert "keeps its journal" in caplog.text
    assert len(header_of(read_checkpoint(folder / "emb.safetensors")).log) == 3
