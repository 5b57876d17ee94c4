"""A server's checkpoint folder: unrelated files, unusable files, and write failures."""

import contextlib
import errno
import gc
import logging
import os
import pickle
import stat
import subprocess
import sys
import threading
from unittest import mock

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.checkpoint.files import read_checkpoint, read_spec
from gradquorum.targets import checkpoint_folder
from gradquorum.targets.server.service import checkpoints, handlers
from gradquorum.targets.server.service.registry import HostedAccumulator
from tests.support import STRICT_PYTHON, TIMEOUT, accept, apply, assert_rows, wait_until
from tests.targets.server.keeping import LATE, after_a_crash_now, files, serving, sparse
from tests.targets.server.leftovers import descriptors

save_file = pytest.importorskip("safetensors.numpy").save_file

DUPLICATE = gq.ApplyStatus.DUPLICATE


def test_pickled_handle_works_after_a_restart(folder, tmp_path):
    address = str(tmp_path / "server")
    with gq.Server(address, checkpoint=folder) as server:
        acc = sparse(server)
        accept(acc, [0], [1.0])
        pickled = pickle.dumps(acc)
    with gq.Server(address, checkpoint=folder) as server:
        assert pickle.loads(pickled).num_accumulated() == 1
        assert gq.attach("emb", server).num_accumulated() == 1


@pytest.mark.parametrize("change", ["truncated", "no checkpoint", "folder", "pipe", "other's"])
def test_unusable_checkpoint_raises_on_open_and_is_kept(folder, change, caplog):
    with serving(folder) as server:
        accept(sparse(server), [0], [1.0])
    file = folder / "emb.safetensors"
    if change == "truncated":
        file.write_bytes(file.read_bytes()[:-1])
    elif change == "no checkpoint":
        file.write_bytes(b"")
    elif change == "other's":
        save_file({"w": np.ones(3)}, file)
    else:
        file.unlink()
        file.mkdir() if change == "folder" else os.mkfifo(file)  # Opening a FIFO would block until it has a writer.
    before = file.read_bytes() if file.is_file() else None
    with caplog.at_level(logging.ERROR, "gradquorum"), serving(folder) as server:
        assert "'emb' is not restored: the checkpoint" in caplog.text
        for come in (sparse, sparse, lambda server: gq.attach("emb", server.address)):
            with pytest.raises(gq.GradQuorumError, match=r"the checkpoint .*emb\.safetensors"):
                come(server)
        sparse(server, "another")
    assert (file.read_bytes() if file.is_file() else None) == before


def test_repaired_checkpoint_is_loaded_without_a_restart(folder):
    with serving(folder) as server:
        accept(sparse(server), [0], [1.0])
    file = folder / "emb.safetensors"
    whole = file.read_bytes()
    file.write_bytes(whole[:-1])
    with serving(folder) as server:
        with pytest.raises(gq.InvalidArgumentError, match="cannot be loaded"):
            gq.attach("emb", server)
        file.write_bytes(whole)
        assert gq.attach("emb", server).num_accumulated() == 1


HUGE = '["", [], {"max_bytes": 1' + "0" * 5000 + "}]"


@pytest.mark.parametrize("spec", ["", "{}", "[]", "[" * 100_000, HUGE, '["", [], {}]', '["", [], {"order": "random"}]'])
def test_checkpoint_with_an_invalid_spec_is_rejected(folder, spec):
    with serving(folder) as server:
        accept(sparse(server), [0], [1.0])
    file = folder / "emb.safetensors"
    checkpoints.write_checkpoint(file, read_checkpoint(file), spec=spec)
    with serving(folder) as server:
        with pytest.raises(gq.InvalidArgumentError, match=r"emb\.safetensors cannot be loaded"):
            gq.attach("emb", server)
        assert sparse(server).num_accumulated() == 1  # The state is intact.


def test_restore_falls_back_to_the_default_engine(folder):
    with serving(folder) as server:
        accept(sparse(server, engine="reference"), [0], [1.0])
    file = folder / "emb.safetensors"
    spec = read_spec(file).replace('"reference"', '"of another machine"')
    checkpoints.write_checkpoint(file, read_checkpoint(file), spec=spec)
    with serving(folder) as server:
        acc = gq.attach("emb", server.address)
        assert acc.engine == gq.engine_name
        assert_rows(acc.take_grad(1), [0], [1.0])


@pytest.mark.slow
def test_child_forked_during_server_startup_does_not_hold_the_folder_lock(folder):
    # The program deliberately forks while threads run, which triggers a DeprecationWarning.
    command = [*STRICT_PYTHON, "-W", "ignore::DeprecationWarning", "-c", FORK, str(folder)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (done.stdout, done.stderr) == ("again\n", "")


def test_close_unlocks_the_folder_although_a_child_holds_the_descriptor(folder):
    kept = checkpoints.Checkpoints(folder)
    of_child = os.dup(kept._lock)
    with pytest.raises(gq.InvalidArgumentError, match="another server uses"):
        checkpoints.Checkpoints(folder)
    kept.close()
    checkpoints.Checkpoints(folder).close()
    os.close(of_child)


FORK = """
import os, sys
import gradquorum as gq
from gradquorum.targets.server.service.registry import AccumulatorRegistry
restore, ends = AccumulatorRegistry.restore_all, os.pipe()
def forking(rounds):
    global child
    AccumulatorRegistry.restore_all = restore
    child = os.fork()
    if child == 0:
        os.close(ends[1])
        os.read(ends[0], 1)
        os._exit(0)
    restore(rounds)
AccumulatorRegistry.restore_all = forking
gq.Server(checkpoint=sys.argv[1]).close()
gq.Server(checkpoint=sys.argv[1]).close()  # while the child lives
os.close(ends[1])
assert os.waitpid(child, 0)[1] == 0
print("again")
"""


def test_unrelated_files_in_the_folder_are_left_alone(folder):
    folder.mkdir()
    names = ["model.bin", "%ff.safetensors", "a%2fb.safetensors", "ж" * 41 + ".safetensors", ".safetensors.bak"]
    for name in names:
        (folder / name).write_text("")
    with serving(folder) as server:
        accept(sparse(server), [0], [1.0])
    assert files(folder) == sorted([*names, "emb.safetensors"])


def save_parameters(folder):
    """Save parameters to the folder, and return the contents of the new files by name."""
    before = files(folder) if folder.exists() else []
    group = gq.AccumulatorGroup({"emb": gq.SparseSpec("float32", (10, 1))})
    with group, gq.Parameters(group, gq.optim.SGD()) as params:
        params.save(folder)
    return {name: (folder / name).read_bytes() for name in files(folder) if name not in before}


def test_parameter_files_are_neither_restored_nor_overwritten_by_accumulators(folder, caplog):
    saved = save_parameters(folder)
    names = [name.removesuffix(".safetensors") for name in saved]
    assert "manifest" in names and any(name.startswith("rows-") for name in names)
    with caplog.at_level(logging.WARNING, "gradquorum"):
        with serving(folder) as server:
            for name in names:
                accept(sparse(server, name), [0], [1.0])
        with serving(folder) as server:
            for name in names:
                assert gq.attach(name, server).num_accumulated() == 1
                gq.attach(name, server).close(for_all=True)
    assert not caplog.records
    assert {name: (folder / name).read_bytes() for name in files(folder)} == saved


@pytest.mark.parametrize("name", ["manifest", "rows-0123456789abcdef-0"])
def test_accumulator_named_like_a_parameter_file_survives_a_parameter_save(folder, name):
    with serving(folder) as server:
        accept(sparse(server, name), [0], [1.0])
    save_parameters(folder)
    with serving(folder) as server:
        assert gq.attach(name, server).num_accumulated() == 1


def test_existing_checkpoint_named_like_a_parameter_file_keeps_its_name(folder, caplog):
    with serving(folder) as server:
        accept(sparse(server), [0], [1.0])
    file = (folder / "emb.safetensors").rename(folder / "manifest.safetensors")
    with serving(folder) as server:
        accept(sparse(server, "manifest"), [0], [1.0])
    with serving(folder) as server:
        assert gq.attach("manifest", server).num_accumulated() == 2
    assert files(folder) == [file.name]
    file.write_bytes(file.read_bytes()[:-1])
    with serving(folder):
        assert "'manifest' is not restored" in caplog.text


def test_error_for_a_mismatched_spec_says_how_to_start_over(folder):
    with serving(folder) as server:
        accept(sparse(server), [0], [1.0])
    with serving(folder) as server:
        with pytest.raises(gq.InvalidArgumentError, match=r"expected the spec .*10, 1.* got .*11, 1.*start over"):
            sparse(server, shape=(11, 1))
        assert gq.attach("emb", server).close(for_all=True) == 1
        assert sparse(server, shape=(11, 1)).num_accumulated() == 0


def test_close_leaves_the_checkpoint_of_an_unused_accumulator_unchanged(folder):
    with serving(folder) as server:
        accept(sparse(server), [0], [1.0])
    before = (folder / "emb.safetensors").read_bytes()
    with serving(folder) as server:
        assert server.close() == 0
    assert (folder / "emb.safetensors").read_bytes() == before


@pytest.mark.parametrize("name", ["", ".", "..", "a/b", "/etc/passwd", "ж\0", "\ud800", "a%2Fb", "x" * 200])
def test_any_name_maps_to_a_file_inside_the_folder(folder, name):
    with serving(folder) as server:
        accept(sparse(server, name), [0], [1.0])
    assert len(files(folder)) == 1
    assert [path.name for path in folder.parent.iterdir()] == ["kept"]
    with serving(folder) as server:
        assert sparse(server, name).num_accumulated() == 1


def test_name_too_long_for_a_file_name_is_rejected(folder):
    with serving(folder) as server:
        for name in ("x" * 244, "ж" * 41):
            with pytest.raises(gq.InvalidArgumentError, match=r"file name would have .* at most 255 bytes"):
                sparse(server, name)
        accept(sparse(server, "x" * 243), [0], [1.0])
    assert files(folder) == ["x" * 243 + ".safetensors"]


def test_two_servers_do_not_share_a_folder(folder):
    with serving(folder) as server:
        with pytest.raises(gq.InvalidArgumentError, match="another server uses"):
            gq.Server(checkpoint=folder)
        accept(sparse(server), [0], [1.0])
    with serving(folder):
        pass


def test_invalid_checkpoint_arguments_are_rejected(tmp_path):
    (tmp_path / "file").write_text("")
    with pytest.raises(gq.InvalidArgumentError, match="checkpoint: cannot create or write to"):
        gq.Server(tmp_path / "server", checkpoint=tmp_path / "file")
    for what in (3, "", "\0"):
        with pytest.raises(gq.InvalidArgumentError, match="checkpoint: expected the path"):
            gq.Server(tmp_path / "server", checkpoint=what)
    for every in (-1, float("nan"), float("inf"), None, "1", True):
        with pytest.raises(gq.InvalidArgumentError, match="checkpoint_every: expected"):
            gq.Server(tmp_path / "server", checkpoint=tmp_path / "kept", checkpoint_every=every)
    assert [path.name for path in tmp_path.iterdir()] == ["file"]


def test_startup_removes_only_the_temp_files_of_a_killed_server(folder):
    folder.mkdir()
    for name in (f".{'0a' * 8}.gradquorum.tmp", ".emb.gradquorum.tmp", "notes.txt"):
        (folder / name).write_text("")
    with serving(folder):
        assert files(folder) == [".emb.gradquorum.tmp", "notes.txt"]


@pytest.mark.parametrize("worker", ["\ud800", 10**5000], ids=["surrogate", "5001 digits"])
def test_unserializable_worker_name_is_rejected_up_front(folder, worker):
    with serving(folder, every=0) as server:
        acc = sparse(server)
        for call in (acc.worker, acc.last_sequence, lambda name: apply(acc, [0], [1.0], worker=name)):
            with pytest.raises(gq.InvalidArgumentError, match="worker: the name cannot be encoded as JSON"):
                call(worker)
        accept(acc, [0], [1.0], worker=-(2**70))


def fail(*arguments, **options):
    raise OSError(28, "No space left on device")


def test_failed_save_has_an_unknown_outcome_and_the_apply_can_be_retried(folder, monkeypatch):
    with serving(folder, every=0) as server:
        acc = sparse(server)
        with monkeypatch.context() as patch:
            patch.setattr(checkpoints, "write_checkpoint", fail)
            for _ in range(2):
                with pytest.raises(gq.UnavailableError, match="No space left") as error:
                    apply(acc, [0], [1.0], worker="a", sequence=0)
                assert not error.value.outcome_known
        assert apply(acc, [0], [1.0], worker="a", sequence=0).status is DUPLICATE
        with after_a_crash_now(folder) as other:
            assert_rows(sparse(other).take_grad(1), [0], [1.0])


def test_queries_and_state_dict_work_while_saves_fail(folder, monkeypatch, caplog):
    with serving(folder, every=0) as server:
        acc = sparse(server)
        with monkeypatch.context() as patch:
            patch.setattr(checkpoints, "write_checkpoint", fail)
            with pytest.raises(gq.UnavailableError, match="took effect in memory only"):
                accept(acc, [0], [1.0])
            assert (acc.num_accumulated(), acc.global_step, acc.num_workers) == (1, 0, 0)
            state = acc.state_dict()
        assert "No space left on device" in caplog.text
        assert_rows(acc.take_grad(1), [0], [1.0])
    restored = gq.SparseConditionalAccumulator("float32", (10, 1))
    restored.load_state_dict(state)
    assert_rows(restored.take_grad(1), [0], [1.0])


def test_state_dict_leaks_no_memory_if_the_client_dies_during_packing(folder, monkeypatch):
    def pack_and_lose(*arguments, original=handlers.pack):
        packed = original(*arguments)
        for session in server._service.sessions._sessions.values():
            session.end()
        return packed

    def num_memories():
        return sum("memfd:gradquorum" in name for name in descriptors())

    gc.collect()
    before = num_memories()  # Earlier tests may have left some.
    with serving(folder, every=0) as server:
        acc = sparse(server)
        monkeypatch.setattr(handlers, "pack", pack_and_lose)
        with contextlib.suppress(gq.ClosedError):  # The session ends before the reply.
            acc.state_dict()
        wait_until(lambda: num_memories() <= before, "the memory to be gone")


def test_take_raises_and_keeps_the_round_if_the_save_fails(folder, monkeypatch):
    with serving(folder) as server:
        acc = sparse(server)
        accept(acc, [0], [1.0])
        with monkeypatch.context() as patch:
            patch.setattr(checkpoints, "write_checkpoint", fail)
            with pytest.raises(gq.GradQuorumError, match="No space left"):
                acc.take_grad(1)
        assert acc.num_undelivered == 1
        assert_rows(acc.take_grad(1), [0], [1.0])


@pytest.mark.parametrize("error", [OSError(28, "No space left on device"), RuntimeError("unforeseen")])
def test_take_succeeds_although_its_delivery_cannot_be_saved(folder, monkeypatch, caplog, error):
    write, saved = checkpoints.write_checkpoint, []

    def fail_from_the_second_on(*arguments, **options):
        saved.append(arguments)
        if len(saved) > 1:
            raise error
        return write(*arguments, **options)

    with serving(folder) as server:
        acc = sparse(server)
        accept(acc, [0], [1.0])
        with monkeypatch.context() as patch:
            patch.setattr(checkpoints, "write_checkpoint", fail_from_the_second_on)
            assert_rows(acc.take_grad(1), [0], [1.0])
        assert f"'emb' could not be saved: {error}" in caplog.text
        assert (acc.num_undelivered, acc.global_step) == (0, 1)


def test_accumulator_stays_open_and_saved_if_removing_its_file_fails(folder, monkeypatch):
    with serving(folder, every=0) as server:
        remote = sparse(server)
        for acc in (remote, server.accumulator("float32", (10, 1), "emb")):
            accept(remote, [0], [1.0])
            with monkeypatch.context() as patch:
                patch.setattr(checkpoint_folder, "sync_folder", fail)  # This fails after the file is deleted.
                with pytest.raises(gq.GradQuorumError, match="cannot be removed, so its accumulator stays open"):
                    acc.close(for_all=True)
            assert not acc.closed
            accept(remote, [0], [1.0])
            assert files(folder) == ["emb.journal", "emb.safetensors"]
        assert acc.close(for_all=True) == 4
    assert files(folder) == []


@pytest.mark.parametrize("error", [OSError(28, "No space left on device"), MemoryError()], ids=["disk", "memory"])
def test_failed_periodic_save_is_logged_and_retried(folder, monkeypatch, caplog, error):
    with caplog.at_level(logging.ERROR, "gradquorum"), serving(folder, every=0.02) as server:
        acc = sparse(server)
        with monkeypatch.context() as patch:
            patch.setattr(checkpoints, "write_checkpoint", mock.Mock(side_effect=error))
            accept(acc, [0], [1.0])
            wait_until(lambda: "'emb' could not be saved" in caplog.text, "a line in the log")
        wait_until(lambda: files(folder) == ["emb.safetensors"], "a file")


def test_interrupted_close_saves_and_unlocks_the_folder(folder, monkeypatch):
    def interrupt():
        raise KeyboardInterrupt

    server = gq.Server(checkpoint=folder, checkpoint_every=LATE)
    accept(server.accumulator("float32", (10, 1), "emb"), [0], [1.0])
    monkeypatch.setattr(server._service.registry, "close_all", interrupt)
    with pytest.raises(KeyboardInterrupt):
        server.close()
    with serving(folder) as again:
        assert sparse(again).num_accumulated() == 1


def test_close_during_a_periodic_save_stops_the_thread_cleanly(folder, monkeypatch):
    begun, gate, errors = threading.Event(), threading.Event(), []
    monkeypatch.setattr(threading, "excepthook", errors.append)
    monkeypatch.setattr(HostedAccumulator, "try_to_save", lambda self: begun.set() or gate.wait(TIMEOUT))
    with serving(folder, every=0.01) as server:
        accept(sparse(server), [0], [1.0])
        assert begun.wait(TIMEOUT)
        savers = [thread for thread in threading.enumerate() if thread.name == "gradquorum-checkpoint"]
    gate.set()
    for saver in savers:
        saver.join(TIMEOUT)
        assert not saver.is_alive()
    assert savers
    assert not errors


def test_close_raises_but_still_closes_if_the_final_save_fails(folder, monkeypatch):
    server = gq.Server(checkpoint=folder, checkpoint_every=LATE)
    acc = sparse(server)
    accept(acc, [0], [1.0])
    with monkeypatch.context() as patch:
        patch.setattr(checkpoints, "write_checkpoint", fail)
        with pytest.raises(gq.GradQuorumError, match=r"'emb' could not be saved.*No space left"):
            server.close()
    assert server.close() == 0
    with pytest.raises((gq.ClosedError, gq.UnavailableError)):
        acc.num_accumulated()
    with serving(folder):  # The folder is unlocked.
        pass


def test_server_needs_no_safetensors_package(folder, monkeypatch):
    monkeypatch.setitem(sys.modules, "safetensors", None)
    for count in (1, 2):
        with serving(folder, every=0) as server:
            assert accept(sparse(server), [0], [1.0]).num_accumulated == count


def test_checkpoint_files_have_mode_0600(folder):
    folder.mkdir(mode=0o755)
    with serving(folder, every=0) as server:
        accept(sparse(server), [0], [1.0])
        assert {stat.S_IMODE(path.stat().st_mode) for path in folder.iterdir()} == {0o600}
    assert {stat.S_IMODE(path.stat().st_mode) for path in folder.iterdir()} == {0o600}


def test_unwritable_folder_is_rejected_at_startup(folder, monkeypatch):
    def refuse(path, *arguments, **options):
        if os.fspath(path).startswith(str(folder)):
            raise PermissionError(errno.EACCES, os.strerror(errno.EACCES), path)
        return opened(path, *arguments, **options)

    opened = os.open
    monkeypatch.setattr(os, "open", refuse)
    with pytest.raises(gq.InvalidArgumentError, match="cannot create or write to the directory"):
        gq.Server(checkpoint=folder)


def test_close_waiting_for_a_save_does_not_block_other_accumulators(folder, monkeypatch, run_thread):
    def write_when_allowed(path, *arguments, **options):
        if path.endswith("emb.safetensors"):
            begun.set()
            assert gate.wait(TIMEOUT)
        write(path, *arguments, **options)

    begun, gate, write = threading.Event(), threading.Event(), checkpoints.write_checkpoint
    with serving(folder) as server:
        acc = sparse(server)
        accept(acc, [0], [1.0])
        monkeypatch.setattr(checkpoints, "write_checkpoint", write_when_allowed)
        saving = run_thread(server._service.registry.all()[0].save)
        assert begun.wait(TIMEOUT)
        closing = run_thread(acc.close, for_all=True)
        wait_until(lambda: server._service.registry.all()[0].file._lock.locked(), "the save")
        assert sparse(server, "other").num_accumulated() == 0
        assert closing.running
        gate.set()
        assert saving.result()
        assert closing.result() == 1
    assert files(folder) == ["other.safetensors"]


def test_repeated_save_failures_are_logged_once_and_so_is_the_recovery(folder, monkeypatch, caplog):
    with caplog.at_level(logging.WARNING, "gradquorum"), serving(folder) as server:
        accept(sparse(server), [0], [1.0])
        (hosted,) = server._service.registry.all()
        with monkeypatch.context() as patch:
            patch.setattr(checkpoints, "write_checkpoint", fail)
            assert [hosted.try_to_save() for _ in range(3)] == [False] * 3
        assert [hosted.try_to_save() for _ in range(2)] == [True] * 2
    assert [record.levelname for record in caplog.records] == ["ERROR", "WARNING"]
    assert "'emb' can be saved again" in caplog.text


def test_close_for_all_completes_if_the_client_dies_after_the_file_is_removed(folder, monkeypatch):
    remove = checkpoints.AccumulatorFile.remove

    def remove_and_lose(file):
        remove(file)
        rounds.close_for_dead_client(hosted, handle)

    with serving(folder) as server:
        acc = sparse(server)
        accept(acc, [0], [1.0])
        rounds = server._service.registry
        (hosted,) = rounds.all()
        (handle,) = hosted.handles
        monkeypatch.setattr(checkpoints.AccumulatorFile, "remove", remove_and_lose)
        rounds.close(hosted, handle, for_all=True)
        assert rounds.all() == []
        assert sparse(server).num_accumulated() == 0
