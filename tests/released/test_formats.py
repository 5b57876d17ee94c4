"""Stored data of every format still loads completely. The files in `formats` are never changed.

They hold the accumulators of `samples.fill` in three forms: written by `save`, left by an interrupted server with
``checkpoint_every=0``, and saved on Ray. The other files of format 1 are in the record of release 0.1.0.
`save_checkpoint` writes format 3, and `format_3.py` describes the contents of that folder. `format_4.py` does so
for `Parameters` with `extra` and positions, and `batches.py` for the files with the queue's batches.
"""

import io
import json
import math
import shutil
import zipfile
from pathlib import Path

import msgspec
import numpy as np
import pytest

import gradquorum as gq
from gradquorum.core.checkpoint.files import read_checkpoint
from gradquorum.core.checkpoint.spec import to_saved
from gradquorum.core.inputs.specs import AbstractSpec, Options
from gradquorum.ray import Target
from gradquorum.targets.ray.coordinator.checkpoints import CheckpointFile
from gradquorum.targets.server.protocol.codec import to_spec
from tests.released import batches, format_4, rounds_3, samples
from tests.support import unchanged

HERE = Path(__file__).parent
FORMATS = HERE / "formats"
FIRST_RELEASE = zipfile.Path(io.BytesIO((HERE / "0.1.0.zip").read_bytes()))
EXPECTED = json.loads((FIRST_RELEASE / "rounds.json").read_text())
FILES = {1: FIRST_RELEASE / "files", 2: FORMATS / "2" / "files"}
ON_RAY = ["sparse", "deferring-group"]


def copy_of_file(version, name, folder):
    """Return the path of a copy of a stored file, which may be inside an archive."""
    path = folder / f"{name}.safetensors"
    path.write_bytes((FILES[version] / path.name).read_bytes())
    return path


@pytest.mark.parametrize("name", EXPECTED)
def test_format_2_file_gives_bitwise_identical_results(name, engine):
    with samples.make(name, engine=engine) as acc:
        acc.load(FILES[2] / f"{name}.safetensors")
        assert samples.drain(acc) == EXPECTED[name]


@pytest.mark.linux
def test_folder_with_journals_gives_bitwise_identical_results(tmp_path):
    folder = shutil.copytree(FORMATS / "2" / "server", tmp_path / "rounds")
    assert all((folder / f"{name}.journal").stat().st_size for name in EXPECTED)
    with gq.Server(checkpoint=folder) as server:
        for name, expected in EXPECTED.items():
            with gq.attach(name, server) as acc:
                assert samples.drain(acc) == expected, name


@pytest.mark.parametrize("name", EXPECTED)
def test_spec_without_keyed_members_is_encoded_as_in_the_stored_files(name):
    with samples.make(name) as acc:
        saved, sent = (msgspec.json.encode(convert(acc._spec)) for convert in (to_saved, to_spec))
    assert saved in (FILES[2] / f"{name}.safetensors").read_bytes()
    assert msgspec.json.encode(sent.decode()) in (FORMATS / "2" / "server" / f"{name}.safetensors").read_bytes()


def test_format_3_file_has_positions_weights_and_metrics(engine):
    with rounds_3.make(engine=engine) as group:
        group.load(FORMATS / "3" / "rounds" / "group.safetensors")
        rounds_3.check(group)


@pytest.mark.linux
def test_format_3_journal_has_positions_weights_and_metrics(tmp_path):
    folder = shutil.copytree(FORMATS / "3" / "rounds" / "server", tmp_path / "rounds")
    assert (folder / "group.journal").stat().st_size
    with gq.Server(checkpoint=folder) as server, gq.attach("group", server) as group:
        rounds_3.check(group)


def test_format_2_file_loads_with_positions_of_zero():
    with samples.make("sparse") as acc:
        acc.load(FILES[2] / "sparse.safetensors")
        assert acc.worker(2).position == 0
        acc.discard()
        assert acc.worker(2).position == 0


def check_keyed_group(group):
    """Check the gradients stored in `keyed`: ones for the ids -1 and -2**63, then twos for 2**63 - 1 and -1."""
    ids, values, _ = group.take(2, timeout=0)["emb"]
    assert (ids.tolist(), values.tolist()) == ([-(2**63), -1, 2**63 - 1], [[1], [3], [2]])


def test_file_of_a_keyed_group_loads(engine):
    with gq.AccumulatorGroup({"emb": gq.SparseSpec("float32", (None, 1), "SUM", keyed=True)}, engine=engine) as group:
        group.load(FORMATS / "2" / "keyed" / "round.safetensors")
        check_keyed_group(group)


@pytest.mark.linux
def test_journal_of_a_keyed_group_is_replayed(tmp_path):
    folder = shutil.copytree(FORMATS / "2" / "keyed" / "server", tmp_path / "rounds")
    assert (folder / "hashes.journal").stat().st_size
    with gq.Server(checkpoint=folder) as server, gq.attach("hashes", server) as group:
        check_keyed_group(group)
        assert group.apply({"emb": ([-5], [[1.0]])}, group.global_step)


@pytest.mark.posix
@pytest.mark.parametrize("version", FILES)
@pytest.mark.parametrize("name", ON_RAY)
def test_ray_checkpoint_has_the_state_and_the_delivered_takes(tmp_path, version, name):
    file = CheckpointFile(str(shutil.copytree(FORMATS / str(version) / "ray", tmp_path / "rounds")), name)
    state, delivered = file.load(0)
    file.remove()
    assert delivered == [(b"0123456789abcdef", 7)]
    with samples.make(name) as acc:
        acc.load_state_dict(state)
        assert samples.drain(acc) == EXPECTED[name]


@pytest.mark.ray
@pytest.mark.parametrize("version", FILES)
def test_ray_resumes_from_a_stored_checkpoint(ray_cluster, tmp_path, version):
    name = ON_RAY[version - 1]
    folder = shutil.copytree(FORMATS / str(version) / "ray", tmp_path / "rounds")
    acc = samples.make(name, shared_name=name, target=Target(1, durability="checkpoint", folder=folder))
    assert samples.drain(acc) == EXPECTED[name]
    acc.close(for_all=True)


@pytest.mark.ray
def test_ray_rejects_a_damaged_file_and_keeps_it(ray_cluster, tmp_path):
    damaged = (FORMATS / "2" / "ray" / "sparse.safetensors").read_bytes().replace(b'"step":4', b'"step":5')
    path = tmp_path / "damaged.safetensors"
    path.write_bytes(damaged)
    with pytest.raises(gq.InvalidArgumentError, match=r"damaged\.safetensors: .*damaged"):
        samples.make("sparse", shared_name="damaged", target=Target(1, durability="checkpoint", folder=tmp_path))
    assert path.read_bytes() == damaged


@pytest.mark.parametrize("stride", [23, pytest.param(1, marks=pytest.mark.slow)])
def test_any_flipped_bit_in_a_checkpoint_is_rejected_as_damage(tmp_path, stride):
    whole, path = (FILES[2] / "dense.safetensors").read_bytes(), tmp_path / "round"
    with samples.make("dense") as acc, unchanged(acc):
        for bit in range(0, 8 * len(whole), stride):
            path.write_bytes((int.from_bytes(whole) ^ 1 << bit).to_bytes(len(whole)))
            with pytest.raises(gq.InvalidArgumentError, match=r"round: .*damaged"):
                acc.load(path)
            path.unlink()


def test_file_with_a_missing_checksum_is_not_mistaken_for_format_1(tmp_path):
    whole = (FILES[2] / "dense.safetensors").read_bytes()
    start = whole.index(b'"crc32"')
    (tmp_path / "round").write_bytes(whole[:start] + b" " * 19 + whole[start + 19 :])
    with pytest.raises(gq.InvalidArgumentError, match="it has no checksum"):
        read_checkpoint(tmp_path / "round")


@pytest.mark.frameworks
def test_format_3_folder_restores_each_kind_of_value(tmp_path):
    torch, saved = pytest.importorskip("torch"), pytest.importorskip("tests.released.format_3")
    (model, optimizer), (expected, _) = saved.make(1), saved.make(2)
    extra = gq.torch.load_checkpoint(shutil.copytree(FORMATS / "3" / "folder", tmp_path / "copy"), model, optimizer)
    assert repr(extra["values"]) == repr(saved.VALUES)
    torch.testing.assert_close([extra["arrays"], extra["large"]], [saved.ARRAYS, expected.large])
    torch.testing.assert_close(model.state_dict(), expected.state_dict())
    assert (optimizer.count, optimizer.optimizer.param_groups[0]["lr"]) == (2, 2)


@pytest.mark.parametrize("sample", format_4.POSITIONS)
def test_format_4_folder_restores_extra_and_has_the_positions(tmp_path, sample):
    folder, expected = shutil.copytree(FORMATS / "4" / sample, tmp_path / "copy"), format_4.POSITIONS[sample]
    with format_4.make(checkpoint=folder) as params:
        assert (repr(params.extra), params.export("emb").tolist()) == (repr(format_4.EXTRA), [[1], [2], [3]])
        assert [(name, params._group.worker(name).position) for name, _ in expected] == expected


@pytest.mark.parametrize("sample", ["job", "folder"], ids=["saved number", "number of names"])
def test_format_4_folder_has_the_positions_of_three_workers(tmp_path, sample):
    params = format_4.make(2, checkpoint=shutil.copytree(FORMATS / "4" / sample, tmp_path / "copy"))
    with params, pytest.raises(gq.InvalidArgumentError, match="positions of 3 workers"):
        _ = params._group.worker(0).position


@pytest.mark.parametrize(("own", "other"), [("job", "job"), ("folder", "encoded_names"), ("job", "folder")])
def test_format_4_folder_tells_whether_it_is_of_the_same_job(tmp_path, own, other):
    with format_4.make(checkpoint=shutil.copytree(FORMATS / "4" / own, tmp_path / "copy")) as params:
        if (own, other) == ("job", "folder"):
            with pytest.raises(gq.InvalidArgumentError, match="another job's"):
                params.load(FORMATS / "4" / other)
        else:
            params.load(FORMATS / "4" / other)
        assert params.positions[0] == 3


def test_format_4_file_has_the_queues_batches():
    with batches.make() as group:
        group.load(FORMATS / "4" / "rounds" / "group.safetensors")
        assert batches.rest_of(group) == [0, 6, 7]


def test_format_4_file_has_the_batch_of_each_gradient():
    with batches.make() as group:
        group.load(FORMATS / "4" / "rounds" / "group.safetensors")
        assert group.discard() == 2
        assert batches.rest_of(group) == [0, 4, 5, 6, 7]


@pytest.mark.linux
def test_format_4_journal_has_the_queues_batches(tmp_path):
    folder = shutil.copytree(FORMATS / "4" / "rounds" / "server", tmp_path / "rounds")
    assert (folder / "group.journal").stat().st_size
    with gq.Server(checkpoint=folder) as server, gq.attach("group", server) as group:
        assert batches.rest_of(group) == [0, 6, 7]


def test_format_5_folder_has_the_queues_batches(tmp_path):
    group = batches.make(1)
    with gq.Parameters(group, gq.optim.SGD(1.0)) as params:
        params.load(shutil.copytree(FORMATS / "5" / "folder", tmp_path / "copy"))
        assert (params.num_batches, params.export("uses").tolist()) == (3, [0, 1, 1, 1, 0, 0, 0, 0])
    assert batches.rest_of(group) == [0, 4, 5, 6, 7]


def test_state_without_batches_keeps_the_format_that_older_releases_read():
    with rounds_3.make() as group:
        rounds_3.fill(group)
        header = group.state_dict()["header"].tobytes()
    assert json.loads(header)["version"] == 3
    assert b"batch" not in header


def add_option(monkeypatch, value):
    """Simulate a later release, which has a new option with the default 5 and prints specs differently."""
    as_dict = Options._asdict
    monkeypatch.setattr(Options, "_fields", (*Options._fields, "new"))
    monkeypatch.setattr(Options, "new", value, raising=False)
    monkeypatch.setattr(Options, "_asdict", lambda self: {**as_dict(self), "new": value})
    monkeypatch.setitem(Options._field_defaults, "new", 5)
    monkeypatch.setattr(AbstractSpec, "describe", lambda self: "reworded")
    monkeypatch.setattr(gq.Defer, "__repr__", lambda self: "reworded")


@pytest.mark.parametrize("version", FILES)
@pytest.mark.parametrize("name", EXPECTED)
def test_old_files_load_if_a_new_option_has_its_default(monkeypatch, tmp_path, version, name):
    with samples.make(name) as acc:
        add_option(monkeypatch, 5)
        acc.load(copy_of_file(version, name, tmp_path))
        assert samples.drain(acc) == EXPECTED[name]


@pytest.mark.parametrize("version", FILES)
def test_old_files_are_rejected_if_a_new_option_is_not_at_its_default(monkeypatch, tmp_path, version):
    with samples.make("dense") as acc:
        add_option(monkeypatch, 6)
        with pytest.raises(gq.InvalidArgumentError, match=r"the state of .*new=6\), got the state of .*'strict'\)"):
            acc.load(copy_of_file(version, "dense", tmp_path))


POLICIES = {
    "'strict'": gq.Window(0),
    "Window(3)": gq.Window(3),
    "Window(4)": gq.Window(4),
    "Defer()": gq.Defer(),
    "Weighted('inverse')": gq.Weighted(),
    "Weighted('inverse', max_lag=3)": gq.Weighted(max_lag=3),
    "Weighted('exponential', decay=0.5, max_lag=0)": gq.Weighted("exponential", max_lag=0),
    "Weighted('exponential', decay=1e-07, max_lag=0)": gq.Weighted("exponential", decay=1e-7, max_lag=0),
    "Weighted(math.cos, max_lag=4)": gq.Weighted(math.cos, max_lag=4),
    "Weighted(math.sin, max_lag=4)": gq.Weighted(math.sin, max_lag=4),
}
TEXT_OF_FORMAT_1 = (
    "AccumulatorGroup(a: 'b': SparseSpec(float32, shape=(None,), MEAN), c: DenseSpec(float32, shape=None, MEAN), "
    "order='arrival', compact=True, accumulate_dtype=None, on_nonfinite='skip', expected_workers=None, "
    "max_per_worker=None, max_bytes=99999, on_full='block', staleness={})"
)


@pytest.mark.parametrize("version", FILES)
@pytest.mark.parametrize("saved", POLICIES)
def test_state_loads_only_with_the_same_staleness_policy(version, saved):
    def make(policy):
        members = {"a: 'b'": gq.SparseSpec("float32", (None,)), "c": gq.DenseSpec("float32", ())}
        return gq.AccumulatorGroup(members, staleness=policy, on_full="block", max_bytes=99999, on_nonfinite="skip")

    header = json.loads(make(POLICIES[saved]).state_dict()["header"].tobytes())
    if version == 1:
        header.update(version=1, spec=TEXT_OF_FORMAT_1.format(saved))
    state = {"header": np.frombuffer(json.dumps(header).encode(), np.uint8)}
    for name, policy in POLICIES.items():
        if name == saved:
            make(policy).load_state_dict(state)
        else:
            with pytest.raises(gq.InvalidArgumentError, match="state: expected the state of"):
                make(policy).load_state_dict(state)
