"""Where a server may be made, and what a client is told where there is none."""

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
from gradquorum.targets.process.protocol import address
from gradquorum.targets.process.protocol.address import Address
from tests.support import cut_off


def test_server_in_a_folder_that_is_not_there_expect_it_made_for_this_user_only(tmp_path):
    folder = tmp_path / "my-run"
    with gq.Server(folder / "server") as server:
        assert stat.S_IMODE(folder.stat().st_mode) == 0o700
        acc = gq.SparseConditionalAccumulator("float32", (5, 1), "emb", target=server.address)
        assert acc.apply_grad([1], [[1.0]])
    assert not list(folder.iterdir())
    with gq.Server(folder / "server"):  # and where it is there
        pass


def test_server_without_an_address_expect_one_also_where_temporary_files_have_long_paths(tmp_path, monkeypatch):
    folder = tmp_path / ("x" * 100)
    folder.mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(folder))
    with gq.Server() as server:
        assert gq.SparseConditionalAccumulator("float32", (5, 1), target=server.address).apply_grad([1], [[1.0]])
        directory = os.path.dirname(server.address)
    assert not os.path.exists(directory)
    assert not list(folder.iterdir())


def test_server_below_a_folder_that_is_not_there_expect_which_one_and_what_to_do(tmp_path):
    folder = tmp_path / "a" / "b"
    with pytest.raises(gq.InvalidArgumentError, match=f"the folder {folder} does not exist.*mkdir -p {folder}"):
        gq.Server(folder / "server")
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # Ctrl-C in a callback is only printed
def test_server_whose_start_ctrl_c_interrupted_at_any_moment_leaves_its_address_to_the_next(tmp_path):
    moment, made = 0, []
    while cut_off(lambda: made.append(gq.Server(tmp_path / "server")), moment, events=("call", "c_return")):
        while made:
            made.pop().close()
        gq.Server(tmp_path / "server").close()
        moment += 1
    made.pop().close()
    assert moment > 100


def test_server_when_it_cannot_listen_expect_no_folder_left(tmp_path, monkeypatch):
    def refuse(_):
        raise OSError("no descriptors")

    monkeypatch.setattr(Address, "_listen", refuse)
    with pytest.raises(OSError, match="no descriptors"):
        gq.Server(tmp_path / "my-run" / "server")
    assert not list(tmp_path.iterdir())


def test_client_when_there_is_no_server_expect_how_to_start_one(tmp_path):
    with pytest.raises(gq.UnavailableError, match=f"has ended or.*gradquorum serve --address {tmp_path}/server"):
        gq.SparseConditionalAccumulator("float32", (5, 1), "emb", target=tmp_path / "server")


def test_client_given_the_folder_of_an_address_expect_to_be_told(tmp_path):
    with gq.Server(tmp_path / "server"), pytest.raises(gq.UnavailableError, match="this is a folder"):
        gq.attach("emb", tmp_path)


def test_address_in_the_home_folder_is_found_by_all(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    with gq.Server("~/my-run/server") as server:
        assert server.address == f"{tmp_path}/my-run/server"
        acc = server.accumulator("float32", (5, 1), "emb")
        assert gq.attach("emb", "~/my-run/server").shape == acc.shape


@pytest.mark.parametrize(("key", "got"), [("secret", "got str"), (b"", "got b''")])
def test_key_that_is_none_expect_its_type_and_never_the_key(tmp_path, key, got):
    with pytest.raises(gq.InvalidArgumentError, match=f"authkey: expected non-empty bytes.*{got}$") as caught:
        gq.Server(tmp_path / "server", authkey=key)
    assert "secret" not in str(caught.value)


@pytest.mark.parametrize("wrong", [b"another", None])
def test_connect_with_a_wrong_key_is_rejected_also_when_connected_and_changes_nothing(tmp_path, wrong):
    with gq.Server(tmp_path / "server", authkey=b"secret") as server:
        gq.connect(server.address, b"secret")
        try:
            with pytest.raises(gq.UnavailableError, match="key"):
                gq.connect(server.address, wrong)
            acc = gq.SparseConditionalAccumulator("float32", (5, 1))
            with ThreadPoolExecutor(1) as pool:  # over a new connection
                assert pool.submit(acc.apply_grad, [1], [[1.0]]).result()
        finally:
            gq.connect("local")


def test_attach_without_a_target_expect_what_to_give():
    with pytest.raises(gq.InvalidArgumentError, match=r"no open accumulator.*target=.*gradquorum\.connect"):
        gq.attach("nothing of that name")


def test_attach_to_a_round_that_nobody_kept_expect_why_it_is_gone():
    with gq.Server() as server:
        server.accumulator("float32", (5, 1), "emb")
        with pytest.raises(gq.InvalidArgumentError, match="is removed when its last handle is closed"):
            gq.attach("emb", server.address)


def test_target_that_is_a_name_expect_an_absolute_path():
    with pytest.raises(gq.InvalidArgumentError, match=r"a path that contains '/'.*pass './server'.*got 'server'"):
        gq.SparseConditionalAccumulator("float32", (5, 1), "emb", target="server")


@pytest.mark.parametrize("address", [5, b"/tmp/server", ["/tmp/server"]])
def test_address_that_is_no_path_is_rejected_by_all_that_take_one(address):
    for call in (gq.Server, gq.connect):
        with pytest.raises(gq.InvalidArgumentError, match="address: expected a path, got "):
            call(address)


@pytest.mark.parametrize("url", ["grpc://localhost:2222", "tcp://10.0.0.1:80/server"])
def test_address_that_is_a_url_is_rejected_by_all_that_take_one_and_told_what_is_for_several_machines(url):
    for call in (gq.Server, gq.connect, lambda target: gq.attach("emb", target)):
        with pytest.raises(gq.InvalidArgumentError, match=f"got the URL '{url}'.*pass target='ray'"):
            call(url)


def test_connect_to_ray_expect_what_to_write_instead():
    words = "expected the address of a server; to use Ray, pass target='ray'"
    with pytest.raises(gq.InvalidArgumentError, match=words):
        gq.connect("ray")


def test_server_does_not_pickle_and_names_its_address(server):
    with pytest.raises(TypeError, match="send its address"):
        pickle.dumps(server)


def test_server_that_ends_leaves_the_files_of_one_that_took_its_place(tmp_path):
    path = tmp_path / "run" / "server"
    with gq.Server(path) as old:
        shutil.rmtree(path.parent)  # as who cleans /tmp does
        with gq.Server(path) as new:
            old.close()
            assert gq.SparseConditionalAccumulator("float32", target=new.address).num_accumulated() == 0
        assert not any(path.parent.iterdir())


def test_directory_of_a_killed_server_without_an_address_is_removed_by_the_next():
    directories = [tempfile.mkdtemp(prefix="gradquorum-") for _ in range(2)]
    for directory in directories:
        Path(directory, "server.key").touch()
    os.utime(Path(directories[0], "server.key"), (0, 0))
    with gq.Server() as server:
        os.utime(server.address + ".key", (0, 0))
        gq.Server().close()
        assert [os.path.exists(directory) for directory in (*directories, server.address)] == [False, True, True]
    shutil.rmtree(directories[1])


def test_client_of_a_server_that_has_ended_is_told_so_and_not_to_start_one_where_it_was():
    with gq.Server() as server:
        address = server.address
    with pytest.raises(gq.UnavailableError, match=r"it has ended$"):
        gq.attach("emb", address)


def dead_directory(folder=None):
    """Make what a killed server has left."""
    directory = Path(tempfile.mkdtemp(prefix="gradquorum-", dir=folder))
    Path(directory, "server.key").touch()
    os.utime(Path(directory, "server.key"), (0, 0))
    return directory


def test_files_of_the_user_beside_a_killed_server_stay():
    directory = dead_directory()
    kept = Path(directory, "rounds")
    kept.touch()
    gq.Server().close()
    assert list(directory.iterdir()) == [kept]
    shutil.rmtree(directory)


def test_directory_of_a_killed_server_is_removed_also_where_temporary_files_have_another_folder_now(
    tmp_path, monkeypatch
):
    directory = dead_directory("/tmp")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    gq.Server().close()
    assert not directory.exists()


def test_pipe_that_somebody_has_put_in_the_place_of_a_key_is_not_waited_for(tmp_path):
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
def test_file_of_others_in_the_place_of_the_key_is_rejected_and_stays(tmp_path, content):
    key = tmp_path / "server.key"
    key.write_bytes(content)
    key.chmod(0o640)
    with pytest.raises(gq.InvalidArgumentError, match=r"key file would overwrite .* an unrelated file"):
        gq.Server(tmp_path / "server")
    assert (key.read_bytes(), stat.S_IMODE(key.stat().st_mode)) == (content, 0o640)


def test_address_at_which_another_program_listens_is_rejected(tmp_path):
    with socket.socket(socket.AF_UNIX) as other:
        other.bind(str(tmp_path / "server"))
        other.listen()
        with pytest.raises(gq.InvalidArgumentError, match="another program listens"):
            gq.Server(tmp_path / "server")
        assert [path.name for path in tmp_path.iterdir()] == ["server"]
    with gq.Server(tmp_path / "server"):  # of a program that has ended
        pass


def test_server_whose_key_was_tidied_away_keeps_its_address(tmp_path):
    with gq.Server(tmp_path / "server"):
        (tmp_path / "server.key").unlink()
        with pytest.raises(gq.InvalidArgumentError, match="another program listens"):
            gq.Server(tmp_path / "server")


def test_files_of_a_server_do_not_grow_old(tmp_path):
    with gq.Server(tmp_path / "server") as server:
        for path in tmp_path.iterdir():
            os.utime(path, (0, 0))
        server._service._address.refresh()
        assert all(path.stat().st_mtime for path in tmp_path.iterdir())


def test_server_of_another_user_gets_nothing_unless_its_key_was_given(tmp_path, monkeypatch):
    with gq.Server(tmp_path / "server") as server:
        monkeypatch.setattr(address, "_ROOT", -1)
        monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
        with pytest.raises(gq.UnavailableError, match="belongs to another user"):
            gq.SparseConditionalAccumulator("float32", target=server.address)
        gq.connect(server.address, server._service._address.key)
        try:
            assert gq.SparseConditionalAccumulator("float32").apply_grad([1], [[1.0]])
        finally:
            gq.connect("local")


def test_key_file_that_another_user_has_made_is_not_used(tmp_path, monkeypatch):
    (tmp_path / "server.key").touch()
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    with pytest.raises(gq.InvalidArgumentError, match="key file would overwrite"):
        gq.Server(tmp_path / "server")
