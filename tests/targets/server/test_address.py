"""Server addresses: validation, file cleanup, and the errors that a client gets without a server."""

import os
import pickle
import shutil
import socket
import stat
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import gradquorum as gq
from gradquorum.targets.server.protocol import keys
from gradquorum.targets.server.protocol.address import Address
from tests.support import cut_off


def test_server_creates_a_missing_folder_with_mode_0700(tmp_path):
    folder = tmp_path / "my-run"
    with gq.Server(folder / "server") as server:
        assert stat.S_IMODE(folder.stat().st_mode) == 0o700
        acc = gq.SparseConditionalAccumulator("float32", (5, 1), "emb", target=server.address)
        assert acc.apply_grad([1], [[1.0]])
    assert not list(folder.iterdir())
    with gq.Server(folder / "server"):  # The folder exists this time.
        pass


def test_default_address_works_with_a_long_temp_dir_path(tmp_path, monkeypatch):
    folder = tmp_path / ("x" * 100)
    folder.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    with gq.Server() as server:
        assert gq.SparseConditionalAccumulator("float32", (5, 1), target=server.address).apply_grad([1], [[1.0]])
        directory = os.path.dirname(server.address)
    assert not os.path.exists(directory)
    assert not list(folder.iterdir())


def test_error_for_a_missing_parent_folder_suggests_mkdir(tmp_path):
    folder = tmp_path / "a" / "b"
    with pytest.raises(gq.InvalidArgumentError, match=f"the folder {folder} does not exist.*mkdir -p {folder}"):
        gq.Server(folder / "server")
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
# Python only prints Ctrl-C in callbacks.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_address_is_reusable_after_ctrl_c_at_any_point_of_startup(tmp_path):
    moment, made = 0, []
    while cut_off(lambda: made.append(gq.Server(tmp_path / "server")), moment, events=("call", "c_return")):
        while made:
            made.pop().close()
        gq.Server(tmp_path / "server").close()
        moment += 1
    made.pop().close()
    assert moment > 100


def test_server_leaves_no_folder_if_listen_fails(tmp_path, monkeypatch):
    def refuse(_):
        raise OSError("no descriptors")

    monkeypatch.setattr(Address, "_listen", refuse)
    with pytest.raises(OSError, match="no descriptors"):
        gq.Server(tmp_path / "my-run" / "server")
    assert not list(tmp_path.iterdir())


def test_error_for_a_missing_server_says_how_to_start_one(tmp_path):
    with pytest.raises(
        gq.UnavailableError, match=f"no server.*has ended or.*gradquorum serve --address {tmp_path}/server"
    ):
        gq.SparseConditionalAccumulator("float32", (5, 1), "emb", target=tmp_path / "server")


def test_error_says_when_the_address_is_a_folder(tmp_path):
    with gq.Server(tmp_path / "server"), pytest.raises(gq.UnavailableError, match="this is a folder"):
        gq.attach("emb", tmp_path)


def test_tilde_in_an_address_is_expanded_by_server_and_client(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    with gq.Server("~/my-run/server") as server:
        assert server.address == f"{tmp_path}/my-run/server"
        acc = server.accumulator("float32", (5, 1), "emb")
        assert gq.attach("emb", "~/my-run/server").shape == acc.shape


@pytest.mark.parametrize(("key", "got"), [("secret", "got str"), (b"", "got b''")])
def test_error_for_an_invalid_authkey_does_not_reveal_it(tmp_path, key, got):
    with pytest.raises(gq.InvalidArgumentError, match=f"authkey: expected non-empty bytes.*{got}$") as caught:
        gq.Server(tmp_path / "server", authkey=key)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize("wrong", [b"another", None])
def test_connect_with_a_wrong_key_raises_and_keeps_the_existing_connection(tmp_path, wrong):
    with gq.Server(tmp_path / "server", authkey=b"secret") as server:
        gq.connect(server.address, b"secret")
        try:
            with pytest.raises(gq.UnavailableError, match="key"):
                gq.connect(server.address, wrong)
            acc = gq.SparseConditionalAccumulator("float32", (5, 1))
            with ThreadPoolExecutor(1) as pool:  # A new thread uses a new connection.
                assert pool.submit(acc.apply_grad, [1], [[1.0]]).result()
        finally:
            gq.connect("local")


def test_error_for_attach_without_a_target_says_what_to_pass():
    with pytest.raises(gq.InvalidArgumentError, match=r"no open accumulator.*target=.*gradquorum\.connect"):
        gq.attach("nothing of that name")


def test_error_for_attach_explains_that_the_last_handle_was_closed():
    with gq.Server() as server:
        server.accumulator("float32", (5, 1), "emb")
        with pytest.raises(gq.InvalidArgumentError, match="is removed when its last handle is closed"):
            gq.attach("emb", server.address)


def test_error_for_a_bare_name_as_target_suggests_a_path():
    with pytest.raises(gq.InvalidArgumentError, match=r"a path that contains '/'.*pass './server'.*got 'server'"):
        gq.SparseConditionalAccumulator("float32", (5, 1), "emb", target="server")


@pytest.mark.parametrize("address", [5, b"/tmp/server", ["/tmp/server"]])
def test_non_path_address_is_rejected_by_server_and_connect(address):
    for call in (gq.Server, gq.connect):
        with pytest.raises(gq.InvalidArgumentError, match="address: expected a path, got "):
            call(address)


@pytest.mark.parametrize("url", ["grpc://localhost:2222", "tcp://10.0.0.1:80/server", "s3:/bucket/server"])
def test_url_address_is_rejected_with_a_hint_to_use_ray(url):
    for call in (gq.Server, gq.connect, lambda target: gq.attach("emb", target)):
        with pytest.raises(gq.InvalidArgumentError, match=f"got the URL '{url}'.*pass target='ray'"):
            call(url)


def test_connect_to_ray_suggests_the_target_argument():
    words = "expected the address of a server; to use Ray, pass target='ray'"
    with pytest.raises(gq.InvalidArgumentError, match=words):
        gq.connect("ray")


def test_pickling_a_server_raises_and_suggests_sending_its_address(server):
    with pytest.raises(TypeError, match="send its address"):
        pickle.dumps(server)


def test_closing_a_server_keeps_the_files_of_its_replacement(tmp_path):
    path = tmp_path / "run" / "server"
    with gq.Server(path) as old:
        shutil.rmtree(path.parent)  # Simulate a cleanup of /tmp.
        with gq.Server(path) as new:
            old.close()
            assert gq.SparseConditionalAccumulator("float32", target=new.address).num_accumulated() == 0
        assert not any(path.parent.iterdir())


def dead_directory(folder=None):
    """Create the directory that a killed server would leave behind."""
    directory = Path(tempfile.mkdtemp(prefix="gradquorum-", dir=folder))
    Path(directory, "server.key").touch()
    os.utime(Path(directory, "server.key"), (0, 0))
    return directory


def test_new_server_removes_the_temp_dir_of_a_killed_server():
    directories = dead_directory(), tempfile.mkdtemp(prefix="gradquorum-")
    Path(directories[1], "server.key").touch()
    with gq.Server() as server:
        os.utime(server.address + ".key", (0, 0))
        gq.Server().close()
        assert [os.path.exists(directory) for directory in (*directories, server.address)] == [False, True, True]
    shutil.rmtree(directories[1])


def test_error_for_a_closed_temporary_server_does_not_suggest_a_restart():
    with gq.Server() as server:
        address = server.address
    with pytest.raises(gq.UnavailableError, match=r"it has ended$"):
        gq.attach("emb", address)


def test_cleanup_keeps_user_files_in_a_killed_servers_directory():
    directory = dead_directory()
    kept = Path(directory, "rounds")
    kept.touch()
    gq.Server().close()
    assert list(directory.iterdir()) == [kept]
    shutil.rmtree(directory)


def test_killed_servers_directory_is_removed_after_the_temp_dir_changed(tmp_path, monkeypatch):
    directory = dead_directory("/tmp")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    gq.Server().close()
    assert not directory.exists()


def test_fifo_in_place_of_the_key_file_does_not_block(tmp_path):
    directory = dead_directory()
    key = Path(directory, "server.key")
    key.unlink()
    os.mkfifo(key)
    os.utime(key, (0, 0))
    gq.Server().close()
    assert key.exists()
    with pytest.raises(gq.UnavailableError):
        gq.attach("emb", str(Path(directory, "server")))
    shutil.rmtree(directory)


@pytest.mark.parametrize("content", [b"-----BEGIN PRIVATE KEY-----", bytes(32)])
def test_server_does_not_overwrite_an_unrelated_key_file(tmp_path, content):
    key = tmp_path / "server.key"
    key.write_bytes(content)
    key.chmod(0o640)
    with pytest.raises(gq.InvalidArgumentError, match=r"key file would overwrite .* an unrelated file"):
        gq.Server(tmp_path / "server")
    assert (key.read_bytes(), stat.S_IMODE(key.stat().st_mode)) == (content, 0o640)


def test_address_used_by_another_program_is_rejected(tmp_path):
    with socket.socket(socket.AF_UNIX) as other:
        other.bind(str(tmp_path / "server"))
        other.listen()
        with pytest.raises(gq.InvalidArgumentError, match="another program listens"):
            gq.Server(tmp_path / "server")
        assert [path.name for path in tmp_path.iterdir()] == ["server"]
    with gq.Server(tmp_path / "server"):  # The other program has exited, and left its socket file.
        pass


def test_server_keeps_its_address_after_its_key_file_is_deleted(tmp_path):
    with gq.Server(tmp_path / "server"):
        (tmp_path / "server.key").unlink()
        with pytest.raises(gq.InvalidArgumentError, match="another program listens"):
            gq.Server(tmp_path / "server")


def test_refresh_updates_the_mtime_of_the_servers_files(tmp_path):
    with gq.Server(tmp_path / "server") as server:
        for path in tmp_path.iterdir():
            os.utime(path, (0, 0))
        server._service._address.refresh()
        assert all(path.stat().st_mtime for path in tmp_path.iterdir())


def test_client_rejects_another_users_server_without_an_explicit_key(tmp_path, monkeypatch):
    with gq.Server(tmp_path / "server") as server:
        monkeypatch.setattr(keys, "_ROOT", -1)
        monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
        with pytest.raises(gq.UnavailableError, match="belongs to another user"):
            gq.SparseConditionalAccumulator("float32", target=server.address)
        gq.connect(server.address, server._service._address.key)
        try:
            assert gq.SparseConditionalAccumulator("float32").apply_grad([1], [[1.0]])
        finally:
            gq.connect("local")


def test_key_file_owned_by_another_user_is_rejected(tmp_path, monkeypatch):
    (tmp_path / "server.key").touch()
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(gq.InvalidArgumentError, match="key file would overwrite"):
        gq.Server(tmp_path / "server")
