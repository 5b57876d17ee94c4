"""Checkpoints of `Parameters` restore bitwise identical state, are saved atomically, and are rejected if damaged."""

import errno
import itertools
import os
import shutil
import tracemalloc
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy

import gradquorum as gq
from gradquorum.optim import SGD, Adagrad, RowWiseAdagrad, SparseAdam
from gradquorum.tables import checkpoint

GOLDEN = Path(__file__).parent / "golden" / "format-1"
"""Written once by ``trained(3).save(GOLDEN)`` with files of at most 64 bytes of rows, and never changed."""
MEMBERS = {
    "adam/ü": gq.SparseSpec("float32", (5, 2)),
    "adagrad": gq.SparseSpec("float64", (3, 2, 2)),
    "rowwise": gq.SparseSpec("float32", (4, 3)),
    "sgd": gq.DenseSpec("float32", (2,)),
}
OPTIMIZERS = {"adam/ü": SparseAdam(0.1), "adagrad": Adagrad(0.1), "rowwise": RowWiseAdagrad(0.1), "sgd": SGD(0.1)}


def train(params, num_steps):
    for _ in range(num_steps):
        ids = [params.step % 3, 2]
        rows = params.lookup({name: ids for name in MEMBERS if name != "sgd"} | {"sgd": None})
        params._group.apply(
            {name: one + 1 if name == "sgd" else (ids, one + 1) for name, one in rows.items()}, rows.step
        )
        params.update(1)
    return params


def trained(num_steps, members=MEMBERS, optimizers=OPTIMIZERS, target=None, **options):
    group = gq.AccumulatorGroup(members, target=target)
    return train(gq.Parameters(group, optimizers, init=gq.init.Uniform(-1, 1), **options), num_steps)


def future_of(params):
    """Train for two more steps, and return the step and the rows, which then also reflect the optimizer state."""
    train(params, 2)
    return params.step, {name: params.export(name).tobytes() for name in MEMBERS}


def files_in(folder):
    return {file.name: file.read_bytes() for file in folder.iterdir()}


@pytest.fixture
def small_files(monkeypatch):
    monkeypatch.setattr(checkpoint, "_PART_BYTES", 64)


@pytest.mark.linux
@pytest.mark.usefixtures("small_files")
def test_loaded_parameters_continue_bitwise_identically_on_another_target(tmp_path, server):
    trained(3).save(tmp_path / "a" / "b")
    loaded = trained(1, target=server, seed=9)
    loaded.load(tmp_path / "a" / "b")
    assert future_of(loaded) == future_of(trained(3))


def test_format_1_checkpoint_restores_rows_and_optimizer_state():
    params = trained(0, seed=9)
    params.load(GOLDEN)
    assert future_of(params) == future_of(trained(3))


def test_save_writes_safetensors_files_and_removes_the_old_ones(tmp_path, small_files):
    (tmp_path / "notes.txt").write_text("mine")
    params = trained(1)
    params.save(tmp_path)
    first = set(files_in(tmp_path))
    params.save(tmp_path)
    assert first & set(files_in(tmp_path)) == {"notes.txt", checkpoint.MANIFEST}
    parts = [safetensors.numpy.load_file(file) for file in tmp_path.glob("rows-*")]
    adam = sorted((part for part in parts if "exp_avg" in part), key=lambda part: part["ids"][0])
    assert [part["ids"].tolist() for part in adam] == [[0, 1], [2, 3], [4]]
    np.testing.assert_array_equal(np.concatenate([part["rows"] for part in adam]), params.export("adam/ü"))


@pytest.mark.slow
def test_no_file_exceeds_64_mb_and_memory_does_not_grow_with_the_table(tmp_path):
    params = gq.Parameters(gq.AccumulatorGroup({"emb": gq.SparseSpec("float32", (500_000, 64))}), Adagrad())
    tracemalloc.start()
    try:
        params.save(tmp_path)
        params.load(tmp_path)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    sizes = [file.stat().st_size for file in tmp_path.iterdir()]
    assert max(sizes) <= 64_000_000 < sum(sizes) / 4
    assert peak < 80_000_000


def flip(file):
    content = bytearray(file.read_bytes())
    content[-1] ^= 1
    file.write_bytes(content)


@pytest.mark.parametrize(
    "harm",
    [flip, Path.unlink, lambda file: file.write_bytes(file.read_bytes()[:-3]), lambda file: file.write_text("foreign")],
    ids=["flipped", "missing", "cut short", "foreign"],
)
def test_damaged_file_is_named_in_the_error_and_nothing_is_loaded(tmp_path, harm):
    params = trained(1)
    for number, name in enumerate(files_in(GOLDEN)):
        folder = shutil.copytree(GOLDEN, tmp_path / str(number))
        harm(folder / name)
        with pytest.raises(gq.InvalidArgumentError, match=name):
            params.load(folder)
    assert future_of(params) == future_of(trained(1))


def test_intact_file_from_another_save_is_rejected(tmp_path):
    for num_steps in (1, 2):
        trained(num_steps).save(tmp_path / str(num_steps))
    ours, theirs = (next((tmp_path / name).glob("rows-*-0.safetensors")) for name in "12")
    shutil.copy(theirs, ours)
    with pytest.raises(gq.InvalidArgumentError, match="checksum does not match the manifest"):
        trained(0).load(tmp_path / "1")


@pytest.mark.parametrize(
    ("members", "optimizers", "words"),
    [
        ({"sgd": gq.DenseSpec("float32", (3,))}, {}, r"sgd: expected a table \[3\] .*, got a table \[2\]"),
        ({"sgd": gq.DenseSpec("float64", (2,))}, {}, "of float64 with SGD, got .* of float32"),
        ({}, {"sgd": Adagrad()}, "with Adagrad, got .* with SGD"),
        ({"new": gq.DenseSpec("float32", (2,))}, {"new": SGD()}, "new: expected .*, got no such member"),
    ],
)
def test_checkpoint_with_mismatched_tables_is_rejected(members, optimizers, words):
    with pytest.raises(gq.InvalidArgumentError, match=words):
        trained(0, MEMBERS | members, OPTIMIZERS | optimizers).load(GOLDEN)


def test_checkpoint_loads_with_different_optimizer_hyperparameters():
    params = trained(0, optimizers=OPTIMIZERS | {"adam/ü": SparseAdam(5.0, (0.1, 0.2), weight_decay=1)})
    params.load(GOLDEN)
    assert params.step == 3


@pytest.mark.parametrize(
    "error", [OSError(errno.ENOSPC, "No space left on device"), KeyboardInterrupt()], ids=["full disk", "killed"]
)
def test_save_that_fails_at_any_file_leaves_the_old_checkpoint(tmp_path, monkeypatch, error):
    params = trained(1)
    params.save(tmp_path)
    old = files_in(tmp_path)
    train(params, 1)
    for failing in range(len(old)):
        calls = itertools.count()

        def replace(*paths, replace=os.replace, failing=failing, calls=calls):
            if next(calls) == failing:
                raise error
            replace(*paths)

        with monkeypatch.context() as patch, pytest.raises(type(error)):
            patch.setattr(os, "replace", replace)
            if not isinstance(error, OSError):  # A killed process cannot clean up its files.
                patch.setattr(os, "unlink", lambda path: None)
            params.save(tmp_path)
        assert files_in(tmp_path) == old if isinstance(error, OSError) else files_in(tmp_path).items() > old.items()
        assert trained(0, checkpoint=tmp_path).step == 1
    params.save(tmp_path)
    assert len(files_in(tmp_path)) == len(old)
    assert future_of(trained(0, checkpoint=tmp_path)) == future_of(trained(2))


def test_checkpoint_every_saves_periodically_and_a_new_run_resumes(tmp_path):
    with trained(7, checkpoint=tmp_path / "run", checkpoint_every=3):
        shutil.copytree(tmp_path / "run", tmp_path / "killed")
    assert future_of(trained(0, checkpoint=tmp_path / "killed", checkpoint_every=30)) == future_of(trained(6))
    assert future_of(trained(0, checkpoint=tmp_path / "run", checkpoint_every=30)) == future_of(trained(7))


def test_close_saves_the_checkpoint_without_checkpoint_every(tmp_path):
    with trained(2, checkpoint=tmp_path):
        assert not files_in(tmp_path)
    assert trained(0, checkpoint=tmp_path).step == 2


def test_damaged_checkpoint_is_never_replaced_by_fresh_rows(tmp_path):
    folder = shutil.copytree(GOLDEN, tmp_path / "run")
    flip(folder / checkpoint.MANIFEST)
    before = files_in(folder)
    with pytest.raises(gq.InvalidArgumentError, match="damaged"):
        trained(0, checkpoint=folder, checkpoint_every=1)
    assert files_in(folder) == before


def test_closing_unmodified_parameters_keeps_a_newer_checkpoint(tmp_path):
    trained(1).save(tmp_path)
    with trained(0, checkpoint=tmp_path) as reader:
        assert reader.step == 1
        trained(3).save(tmp_path)
    with trained(0, checkpoint=tmp_path) as writer:
        assert writer.step == 3
        writer.assign("sgd", None, np.float32([5, 6]))
    assert trained(0, checkpoint=tmp_path).export("sgd").tolist() == [5, 6]


def test_save_removes_its_own_temp_files_but_not_an_accumulators(tmp_path):
    own, other = (tmp_path / f".{'0a' * 8}.{kind}.tmp" for kind in ("gradquorum-parameters", "gradquorum"))
    own.touch()
    other.touch()
    trained(1).save(tmp_path)
    assert (own.exists(), other.exists()) == (False, True)
