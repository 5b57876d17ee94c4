"""A pickle of shared tables that may be stored raises, and a pickle that is only sent has a handle."""

import copy
import io
import os
import pickle
import types

import cloudpickle
import pytest

import gradquorum as gq
from gradquorum.pool.pickling import Packer, unpack
from gradquorum.tables import dask_guard
from gradquorum.tables.shared import SharedTable
from tests.interpreters import run_python
from tests.sending import received, sent
from tests.support import TIMEOUT

MEMBERS = {"emb": gq.SparseSpec("float32", (4, 1))}
CANNOT_STORE = r"table\.copy\(\).*table\[\.\.\.\].*ForkingPickler\.dumps\(table\), or use Parameters"
both_kinds = pytest.mark.parametrize("consistent", [False, True], ids=["plain", "consistent"])


def shared_tables():
    table = gq.shared_table((3, 2), "float32")
    return table, table[1], table.T, gq.shared_table(3, "float32", consistent=True)


@pytest.mark.parametrize("protocol", [0, 2, 4, 5])
@pytest.mark.parametrize("dumps", [pickle.dumps, cloudpickle.dumps])
def test_table_cannot_be_stored(dumps, protocol):
    for table in shared_tables():
        with pytest.raises(TypeError, match=CANNOT_STORE):
            dumps({"table": table}, protocol)


@pytest.mark.frameworks
@pytest.mark.parametrize(("module", "function"), [("joblib", "dump"), ("torch", "save")])
def test_libraries_cannot_store_a_table(tmp_path, module, function):
    save = getattr(pytest.importorskip(module), function)
    for table in shared_tables():
        with pytest.raises(TypeError, match=CANNOT_STORE):
            save(table, tmp_path / "table")


@both_kinds
def test_copies_keep_their_values_and_can_be_stored(consistent):
    table = gq.shared_table(2, "float32", consistent=consistent)
    table[0] = 1
    copies = table[...] if consistent else table.copy(), copy.copy(table), copy.deepcopy(table)
    table[0] = 2
    assert [one.tolist() for one in pickle.loads(pickle.dumps(copies))] == [[1, 0]] * 3


@pytest.mark.parametrize(("function", "more"), [("_attach_table", "I8\n"), ("_attach_consistent", "")])
def test_handle_that_an_earlier_release_stored_raises_unavailable(function, more):
    handle, layout = f"(I{os.getpid()}\nI999999\nVgone\nt", "((I2\ntcnumpy\ndtype\n(Vf4\ntRI0\nNt"
    with pytest.raises(gq.UnavailableError, match="which pickled the table"):
        pickle.loads(f"cgradquorum.tables.shared\n{function}\n({handle}{layout}{more}tR.".encode())


@both_kinds
def test_multiprocessing_and_pools_send_no_values(consistent):
    table = gq.shared_table(100_000, "float32", consistent=consistent)
    message = Packer().add(table, "table").finish()
    assert max(len(sent(table)), len(message)) < 1000
    table[0] = 1
    assert unpack(message)[0][0] == 1


@pytest.mark.parametrize("dump", [pickle.dump, cloudpickle.dump])
def test_parameters_cannot_be_stored_but_can_be_sent_and_copied(dump):
    with gq.Server() as server, gq.Parameters(server.group(MEMBERS), gq.optim.SGD()) as params:
        with pytest.raises(TypeError, match=r"call save\(folder\).*Parameters\.attach"):
            dump({"params": params}, io.BytesIO())
        [in_pool] = unpack(Packer().add(params, "params").finish())
        handles = [received(params), in_pool, copy.copy(params), copy.deepcopy(params)]
        params.assign("emb", [0], [[3.0]])
        assert [handle.export("emb")[0, 0] for handle in handles] == [3] * 4


def test_dask_falls_back_to_pickle_instead_of_copying_a_table():
    serializers = {}
    registry = types.SimpleNamespace(register=lambda kind: lambda function: serializers.update({kind: function}))
    dask_guard._send_by_pickle(SharedTable, types.SimpleNamespace(dask_serialize=registry))
    with pytest.raises(NotImplementedError):
        serializers[SharedTable](gq.shared_table(3, "float32"))


def test_dask_tells_equal_tables_and_their_copies_apart():
    class Tokens(dict):
        register = dict.__setitem__

        def __call__(self, array):
            return array.tobytes()

    tokens = Tokens()
    dask_guard._tell_arrays_apart(SharedTable, types.SimpleNamespace(normalize_token=tokens))
    one, other = gq.shared_table(3, "float32"), gq.shared_table(3, "float32")
    assert len({tokens[SharedTable](table) for table in (one, one, other, one.copy())}) == 3


SENDER = """
import sys
import gradquorum as gq

def work(table, consistent, params):
    table[0] = consistent[0] = params.export("emb")[0, 0]

if __name__ == "__main__":
    {before}
    with gq.Server() as server:
        params = gq.Parameters(server.group({{"emb": gq.SparseSpec("float32", (1, 1))}}), gq.optim.SGD(), init=[[3.0]])
        tables = gq.shared_table(3, "float32"), gq.shared_table(3, "float32", consistent=True)
        {send}
        print(tables[0][0], tables[1][0])
"""


@pytest.mark.one_case
@pytest.mark.frameworks
@pytest.mark.parametrize("backend", ["loky", "multiprocessing"])
@pytest.mark.parametrize("before", ["import joblib", "pass"], ids=["imported early", "imported late"])
def test_joblib_shares_tables_without_a_copy(before, backend, tmp_path):
    pytest.importorskip("joblib")
    send = f"import joblib; joblib.Parallel(2, backend={backend!r})([joblib.delayed(work)(*tables, params)])"
    script = tmp_path / "sender.py"  # Unless they are forked, the workers of `multiprocessing` import the main module.
    script.write_text(SENDER.format(before=before, send=send))
    assert run_python(script, timeout=TIMEOUT).stdout == "3.0 3.0\n"


@pytest.mark.long
@pytest.mark.ray
def test_ray_shares_tables_without_a_copy():
    pytest.importorskip("ray")
    send = "with gq.ray.local_cluster(num_cpus=1): import ray; ray.get(ray.remote(work).remote(*tables, params))"
    assert run_python("-c", SENDER.format(before="pass", send=send), timeout=4 * TIMEOUT).stdout == "3.0 3.0\n"
