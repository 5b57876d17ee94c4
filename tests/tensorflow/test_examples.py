"""The TensorFlow examples work as documented, and the manual's learning rate table matches a measurement."""

import re
import socket
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import numpy as np
import pytest

import gradquorum as gq
from tests.examples import import_example
from tests.interpreters import TENSORFLOW, run_python
from tests.manual import block
from tests.tensorflow.learning_rate import table_row

ROOT = Path(__file__).parents[2]


def run(name, *arguments):
    variables = {"TF_CPP_MIN_LOG_LEVEL": "3", "CUDA_VISIBLE_DEVICES": "-1"}
    return run_python(ROOT / "examples" / name, *arguments, preload=TENSORFLOW, variables=variables).stdout


@pytest.mark.long
@pytest.mark.usefixtures("tf")
def test_keras_replicas_example_reduces_the_loss():
    epochs = "".join(rf"after {60 * count} batches: loss (\d\.\d+)\n" for count in (1, 2, 3, 4))
    found = re.fullmatch(rf"before: loss (\d\.\d+)\n{epochs}", run("keras_replicas.py"))
    assert found
    assert float(found[5]) < 0.6 * float(found[1])


@pytest.mark.usefixtures("tf")
def test_keras_replicas_example_exits_if_its_update_raises(tmp_path):
    code = (ROOT / "examples" / "keras_replicas.py").read_text(encoding="utf-8")
    (program := tmp_path / "program.py").write_text(code.replace("[(slices, table)]", "1 / 0"))
    assert "ZeroDivisionError" in run_python(program, preload=TENSORFLOW, timeout=60, status=1).stderr


@pytest.mark.usefixtures("tf")
def test_cluster_example_pairs_a_category_with_the_words_of_a_definition(tmp_path):
    read_pairs = import_example("tensorflow_cluster").read_pairs
    (path := tmp_path / "data.noun").write_text("00001740 03 n 01 entity 0 000 | thing\n\n")
    assert read_pairs(path).tolist() == [[0, 1]]


@pytest.mark.usefixtures("tf")
@pytest.mark.parametrize(("flags", "error"), [([], "would listen on eth0"), (["--allow-network"], "absent: expected")])
def test_cluster_example_asks_before_it_listens_on_a_network(monkeypatch, capsys, tmp_path, flags, error):
    example = import_example("tensorflow_cluster")
    monkeypatch.setattr(example, "WORDNET", tmp_path / "absent")  # This ends the run before any server starts.
    monkeypatch.setattr(socket, "if_nameindex", lambda: [(1, "lo"), (2, "eth0")])
    monkeypatch.setattr(sys, "argv", ["tensorflow_cluster.py", *flags])
    with pytest.raises(SystemExit) as raised:
        example.main()
    assert error in capsys.readouterr().err + str(raised.value)


@pytest.mark.usefixtures("tf")
def test_accumulation_example_runs_three_steps():
    assert re.fullmatch(
        r"(step \d: \d\d rows of 100000 held, taken and updated\n){3}", run("tensorflow_accumulation.py")
    )


@pytest.mark.long
@pytest.mark.usefixtures("tf")
def test_cluster_example_learns_and_saves_a_checkpoint(tmp_path):
    output = run("tensorflow_cluster.py", "--steps=60", f"--checkpoints={tmp_path}")
    assert float(re.search(r"held-out accuracy (\d\.\d+)", output)[1]) > 0.7
    assert (tmp_path / "checkpoint").exists()


@pytest.mark.usefixtures("gqtf")
def test_accumulator_example_in_the_manual_gives_the_expected_rows():
    exec(block("tf-accumulator"), names := {})
    assert np.asarray(names["take"].indices).tolist() == [1, 3]
    assert np.asarray(names["take"].values).tolist() == [[2], [1]]


@pytest.mark.usefixtures("tf")
def test_worker_example_in_the_manual_learns():
    exec(block("tf-worker"), names := {})
    sizes = {"user": 200, "item": 100}
    members = {name: gq.SparseSpec("float32", (size, 8), "MEAN_BY_COUNT") for name, size in sizes.items()}
    group = gq.AccumulatorGroup(members, expected_workers=1, max_per_worker=1)
    params = gq.Parameters(group, gq.optim.Adagrad(0.1), init=gq.init.Normal(0, 0.1))
    with ThreadPoolExecutor(1) as threads, gq.SyncReplicas(group, 1, num_workers=1, update=params) as sync:
        threads.submit(names["work"], sync, params, 0)
        sync.run(200, timeout=60)
    guess = params.export("user") @ params.export("item").T
    assert np.square(guess - np.indices(guess.shape).sum(0) % 2).mean() < 0.01  # The initial error is 0.5.


@pytest.mark.usefixtures("tf")
def test_keras_example_in_the_manual_keeps_the_table_and_variable_equal():
    exec(block("tf-keras-update"), names := {})
    table, first = names["table"], names["table"].copy()
    group = gq.AccumulatorGroup({"user": gq.SparseSpec("float32", table.shape)})
    for ids in [1, 1], [7, 4]:
        group.apply({"user": (ids, np.ones((2, 8), "float32"))}, local_step=None)
        names["update"](group.take(1))
    assert np.flatnonzero((table < first).all(1)).tolist() == [1, 4, 7]
    np.testing.assert_array_equal(table, names["variable"].numpy())


@pytest.mark.parametrize("num_partitions", [1, 3])
def test_checkpoint_import_in_the_manual_matches_tensorflows_lookup(tf, tmp_path, monkeypatch, num_partitions):
    torch = pytest.importorskip("torch")
    monkeypatch.chdir(tmp_path)
    v1, vocabulary = tf.compat.v1, list("abcdefgh")
    with v1.Graph().as_default(), v1.Session() as session:
        table = v1.get_variable("user_embedding", (8, 2), partitioner=v1.fixed_size_partitioner(num_partitions))
        session.run(v1.global_variables_initializer())
        expected = session.run(v1.nn.embedding_lookup(table, tf.range(8)))
        v1.train.Saver().save(session, "./model.ckpt")

    exec(block("tf-checkpoint"), names := {"vocabulary": vocabulary, "num_partitions": num_partitions})
    assert np.array_equal(names["params"].export("user"), expected) == (num_partitions == 1)
    exec(block("tf-checkpoint-mod") + block("tf-checkpoint-torch"), names)
    np.testing.assert_array_equal(names["fixed"](torch.arange(8)).detach(), expected)
    np.testing.assert_array_equal(names["keyed"](torch.from_numpy(gq.string_ids(vocabulary))).detach(), expected)


@pytest.mark.usefixtures("gqtf")
def test_resume_example_in_the_manual_keeps_the_saved_gradient(capsys):
    exec(block("tf-resume"), {})
    assert capsys.readouterr().out == "[[2.]]\n"


@pytest.mark.parametrize("exponent", [1.1, 1.3])
@pytest.mark.parametrize("optimizer", ["SGD", "Adagrad"])
def test_learning_rate_table_in_the_manual_matches_a_measurement(tf, gqtf, optimizer, exponent):
    assert table_row(tf.compat.v1, gqtf, optimizer, exponent) in (ROOT / "docs" / "from-tensorflow.md").read_text()
