"""A stored pickle of shared tables has their values or raises, and a pickle that is only sent has a handle."""

import copy
import io
import pickle
import sys
import types

import cloudpickle
import numpy as np
import pytest

import gradquorum as gq
from gradquorum.pool.pickling import Packer, unpack
from gradquorum.tables import dask_guard
from gradquorum.tables.shared import ConsistentTable, SharedTable
from tests.interpreters import run_python
from tests.sending import received, sent
from tests.support import TIMEOUT

MEMBERS = {"emb": gq.SparseSpec("float32", (4, 1))}
both_kinds = pytest.mark.parametrize("consistent", [False, True], ids=["plain", "consistent"])


@both_kinds
@pytest.mark.parametrize("module", ["pickle", "cloudpickle"])
def test_file_has_the_values_after_its_writer_has_exited(tmp_path, module, consistent):
    program = f"""
import sys, {module}, gradquorum as gq
table = gq.shared_table((3, 2), "float32", consistent={consistent})
table[1] = 4
with open(sys.argv[1], "wb") as file:
    {module}.dump(table, file)
"""
    run_python("-c", program, tmp_path / "table", timeout=TIMEOUT)
    table = pickle.loads((tmp_path / "table").read_bytes())
    assert type(table) is (ConsistentTable if consistent else SharedTable)
    received(table)[2] = 5  # The new table can be shared again.
    assert table[...].tolist() == [[0, 0], [4, 4], [5, 5]]


@both_kinds
@pytest.mark.parametrize("protocol", [0, 2, 4, 5])
def test_writer_gets_the_stored_values_back_after_the_table_has_changed(protocol, consistent):
    table = gq.shared_table(100_000, "float32", consistent=consistent)
    table[-1] = 1
    stored = pickle.dumps(table, protocol)
    table[-1] = 2
    best = pickle.loads(stored)
    assert best[-1] == 1
    best[-1] = 3
    assert table[-1] == 2


@both_kinds
def test_writer_shares_an_unchanged_table_that_has_a_nan(consistent):
    table = gq.shared_table(2, "float32", consistent=consistent)
    table[0] = np.nan
    pickle.loads(pickle.dumps(table))[1] = 1
    assert table[1] == 1


@both_kinds
def test_worker_that_starts_late_attaches_through_a_stored_pickle(tmp_path, consistent):
    table = gq.shared_table(2, "float32", consistent=consistent)
    (tmp_path / "table").write_bytes(pickle.dumps(table))
    table[0] = 7
    program = "import pickle, sys; table = pickle.load(open(sys.argv[1], 'rb')); table[1] = table[0]"
    run_python("-c", program, tmp_path / "table", timeout=TIMEOUT)
    assert table[1] == 7


def test_views_of_a_released_table_load_as_arrays_of_their_own_values():
    table = gq.shared_table((1000, 4), "float32")
    table[...] = np.arange(4000).reshape(1000, 4)
    stored = pickle.dumps([table[1], table[:4].T[::-2]])
    del table
    assert len(stored) < 1000
    row, columns = pickle.loads(stored)
    assert (type(row), row.tolist(), columns.tolist()) == (np.ndarray, [4, 5, 6, 7], [[3, 7, 11, 15], [1, 5, 9, 13]])


def test_stored_table_loads_as_an_array_outside_linux(monkeypatch):
    stored = pickle.dumps(gq.shared_table(2, "int32"))
    monkeypatch.setattr(sys, "platform", "darwin")
    assert pickle.loads(stored).tolist() == [0, 0]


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


def test_dask_cannot_serialize_a_shared_table():
    serializers = {}
    registry = types.SimpleNamespace(register=lambda kind: lambda function: serializers.update({kind: function}))
    protocol = types.SimpleNamespace(dask_serialize=registry, pickle=types.SimpleNamespace(dumps=pickle.dumps))
    dask_guard._patch(SharedTable, protocol)
    table = gq.shared_table(3, "float32")
    with pytest.raises(NotImplementedError):  # Dask then falls back to pickle.
        serializers[SharedTable](table)
    for shared in table, table[1:], gq.shared_table(3, "float32", consistent=True):
        with pytest.raises(gq.InvalidArgumentError, match="Dask cannot share a table"):
            protocol.pickle.dumps([shared])
    for stored in protocol.pickle.dumps(table.copy()), pickle.dumps(table):
        assert pickle.loads(stored).tolist() == [0, 0, 0]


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
from gradquorum.tables.sending import IfStored

def work(table, consistent, params):
    table[0] = consistent[0] = params.export("emb")[0, 0]

def fail(stored):
    raise AssertionError("the values were copied")

if __name__ == "__main__":
    {before}
    with gq.Server() as server:
        params = gq.Parameters(server.group({{"emb": gq.SparseSpec("float32", (1, 1))}}), gq.optim.SGD(), init=[[3.0]])
        tables = gq.shared_table(3, "float32"), gq.shared_table(3, "float32", consistent=True)
        IfStored.__reduce__ = fail
        {send}
        print(tables[0][0], tables[1][0])
"""


@pytest.mark.frameworks
@pytest.mark.parametrize("backend", ["loky", "multiprocessing"])
@pytest.mark.parametrize("before", ["import joblib", "pass"], ids=["imported early", "imported late"])
def test_joblib_shares_tables_without_a_copy(before, backend):
    pytest.importorskip("joblib")
    send = f"import joblib; joblib.Parallel(2, backend={backend!r})([joblib.delayed(work)(*tables, params)])"
    assert run_python("-c", SENDER.format(before=before, send=send), timeout=TIMEOUT).stdout == "3.0 3.0\n"


@pytest.mark.ray
def test_ray_shares_tables_without_a_copy():
    pytest.importorskip("ray")
    send = "with gq.ray.local_cluster(num_cpus=1): import ray; ray.get(ray.remote(work).remote(*tables, params))"
    assert run_python("-c", SENDER.format(before="pass", send=send), timeout=4 * TIMEOUT).stdout == "3.0 3.0\n"
