"""Every checkpoint stores `Parameters.extra`, and every load restores it (docs/checkpoints.md#parameters)."""

import gc
import subprocess
import sys

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.api.parameters import save_deferred
from gradquorum.core.checkpoint.files import read_arrays
from gradquorum.optim import SGD
from gradquorum.tables import checkpoint
from tests.contract.test_automatic_saves import MEMBERS, elsewhere, start, train  # noqa: F401
from tests.support import TIMEOUT
from tests.tables.test_checkpoints import files_in

# ruff: noqa: F811


def saved(folder):
    tables = gq.load_tables(folder)
    return tables.step, tables.extra


def test_load_replaces_the_items_of_extra_in_place(start, tmp_path):
    params = start()
    extra = params.extra
    params.save(tmp_path / "empty")
    extra.update(best=0.5, history=[1, (2, None)])
    params.save(tmp_path / "full")
    extra["later"] = 1
    params.load(tmp_path / "full")
    assert extra == {"best": 0.5, "history": [1, (2, None)]}
    params.load(tmp_path / "empty")
    assert extra == params.extra == {}


def test_change_of_extra_alone_is_saved_by_close_and_an_unchanged_one_is_not(start, tmp_path):
    with start() as params:
        params.extra = {"counts": np.zeros((2, 3))[:, ::2]}
    with start() as params:
        params.extra["counts"][1, 1] = 7
    before = files_in(tmp_path)
    with start() as params:
        pass
    assert (params.extra["counts"].tolist(), files_in(tmp_path)) == ([[0, 0], [0, 7]], before)
    assert set(before) == {checkpoint.MANIFEST, *checkpoint.read_manifest(tmp_path).files}


def test_garbage_collection_saves_a_change_of_extra(make, tmp_path):
    params = gq.Parameters(make.group(MEMBERS), SGD(1.0), checkpoint=tmp_path)
    params.extra["epoch"] = 3
    del params
    gc.collect()
    assert saved(tmp_path) == (0, {"epoch": 3})


def test_automatic_checkpoint_has_what_the_program_recorded_after_its_step(start, tmp_path):
    params, found = start(checkpoint_every=2), []
    params.extra["steps"] = 0
    params.save(tmp_path)
    for _ in range(6):
        train(params, 1)
        found.append(saved(tmp_path))  # This is what a kill would leave.
        params.extra["steps"] += 1
    save_deferred(params)
    assert [*found, saved(tmp_path)] == [(step, {"steps": step}) for step in (0, 0, 2, 2, 4, 4, 6)]


def test_first_item_of_extra_joins_the_checkpoint_of_its_step(start, tmp_path):
    params = train(start(checkpoint_every=2), 2)
    params.extra["best"] = 1
    train(params, 1)
    assert saved(tmp_path) == (2, {"best": 1})


def holding_itself():
    items = []
    items.append(items)
    return items


@pytest.mark.parametrize("value", [object(), holding_itself(), "\udc80", np.array(["text"])], ids=type)
def test_extra_that_cannot_be_stored_raises_and_changes_nothing(start, tmp_path, value):
    params = train(start(checkpoint_every=1), 1)
    before, params.extra["bad"] = files_in(tmp_path), value
    for call in lambda: params.save(tmp_path), params.close, lambda: train(params, 1):
        with pytest.raises(gq.InvalidArgumentError, match=r"^extra.*: expected"):
            call()
    assert (params.step, files_in(tmp_path)) == (1, before)
    params.extra["bad"] = "fixed"
    params.update(1, timeout=0)
    params.close()
    assert saved(tmp_path) == (2, {"bad": "fixed"})


def test_save_stays_due_until_a_nested_value_is_fixed(start, tmp_path):
    params = start(checkpoint_every=2)
    params.extra["items"] = []
    train(params, 2).extra["items"].append(object())
    with pytest.raises(gq.InvalidArgumentError, match=r"extra\['items'\]\[0\]: expected"):
        train(params, 1)
    params.extra["items"] = [1]
    params.update(1, timeout=0)
    assert saved(tmp_path) == (2, {"items": [1]})


@pytest.mark.parametrize("value", [[1], {"bad": object()}], ids=type)
def test_assigning_an_invalid_extra_raises(value):
    with elsewhere(None) as params:
        with pytest.raises(gq.InvalidArgumentError, match=r"extra.*: expected"):
            params.extra = value
        assert params.extra == {}


def test_damaged_extra_is_rejected_before_anything_is_loaded(start, tmp_path):
    params = start()
    params.extra["epoch"] = 1
    params.save(tmp_path / "copy")
    train(params, 1).extra["epoch"] = 2
    [file] = (tmp_path / "copy").glob("rest-*")
    file.write_bytes(file.read_bytes().replace(b"epoch", b"Epoch"))
    with pytest.raises(gq.InvalidArgumentError, match="damaged"):
        params.load(tmp_path / "copy")
    assert (params.step, params.export("bias").tolist(), params.extra) == (1, [-1], {"epoch": 2})


@pytest.mark.parametrize(("extra", "version"), [({}, "3"), ({"epoch": 1}, "4")])
def test_only_a_checkpoint_with_extra_needs_the_new_format(tmp_path, extra, version):
    with elsewhere(None) as params:
        params.extra = extra
        params.save(tmp_path)
    assert read_arrays(tmp_path / checkpoint.MANIFEST).metadata["version"] == version
    assert gq.load_tables(tmp_path).extra == extra


def long_list_with_itself():
    values = list(range(200_000))
    values.append(values)
    return values


@pytest.mark.parametrize(
    ("make_value", "words"),
    [
        (long_list_with_itself, "contains itself"),
        (lambda: [10**5000], r"extra\['value'\]\[0\]: expected an integer of at most 14000 bits"),
        (lambda: -(10**4299), "at most 14000 bits"),
        (lambda: {10**5000: 1}, "at most 14000 bits"),
        (lambda: range(10**5000), "at most 14000 bits"),
    ],
)
def test_value_that_could_not_be_saved_or_loaded_is_rejected(make_value, words):
    with elsewhere(None) as params, pytest.raises(gq.InvalidArgumentError, match=words):
        params.extra = {"value": make_value()}


def test_large_integer_and_a_list_that_appears_twice_are_saved(tmp_path):
    values = [1 - 2**14_000]
    with elsewhere(tmp_path) as params:
        params.extra.update(a=values, b=[values, values])
    assert saved(tmp_path) == (0, {"a": values, "b": [values, values]})


def test_extra_is_saved_at_exit_without_importing_torch(tmp_path):
    code = (
        "import sys, gradquorum as gq; sys.modules['torch'] = None\n"
        "group = gq.AccumulatorGroup({'bias': gq.DenseSpec('float64', (1,))})\n"
        "params = gq.Parameters(group, gq.optim.SGD(), checkpoint=sys.argv[1])\n"
        "params.extra.setdefault('runs', []).append(1); print(params.extra)"
    )
    outputs = [subprocess.check_output([sys.executable, "-c", code, tmp_path], text=True, timeout=60) for _ in "12"]
    assert outputs == ["{'runs': [1]}\n", "{'runs': [1, 1]}\n"]


@pytest.mark.frameworks
def test_extra_holds_what_a_models_extra_holds_but_the_folders_stay_distinct(tmp_path, monkeypatch):
    torch, values = pytest.importorskip("torch"), pytest.importorskip("tests.released.format_3")
    large = torch.arange(1 << 18, dtype=torch.int32)
    with elsewhere(tmp_path) as params:
        params.extra = {"values": values.VALUES, "arrays": [values.ARRAYS, large, large]}
    _, extra = saved(tmp_path)
    assert repr(extra["values"]) == repr(values.VALUES)
    torch.testing.assert_close(extra["arrays"], params.extra["arrays"])
    with pytest.raises(gq.InvalidArgumentError, match="a checkpoint of Parameters, not of a model"):
        gq.torch.load_checkpoint(tmp_path, torch.nn.Linear(1, 1))
    monkeypatch.setitem(sys.modules, "torch", None)
    assert gq.load_tables(tmp_path).step == 0
    with pytest.raises(gq.InvalidArgumentError, match="pip install torch"):
        saved(tmp_path)


@pytest.mark.parametrize("name", ["\udc80", -(10**5000), 2**70], ids=["surrogate", "5001 digits", "71 bits"])
def test_checkpoint_keeps_the_position_of_a_worker_with_any_name(make, tmp_path, name):
    with make.group(MEMBERS) as group, gq.Parameters(group, SGD(1.0), checkpoint=tmp_path) as params:
        for worker in name, "plain":
            group.worker(worker).apply({"bias": [1.0]})
        params.update(2, timeout=TIMEOUT)
    with make.group(MEMBERS) as group, gq.Parameters(group, SGD(1.0), checkpoint=tmp_path):
        assert [group.worker(worker).position for worker in (name, "plain", "other")] == [1, 1, 0]
