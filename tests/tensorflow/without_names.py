"""Removes each private name of TensorFlow in turn, in a forked child, and then uses every feature.

TensorFlow needs its own names. So a name is missing only while gradquorum is imported, as if it had been renamed.
"""

import contextlib
import functools
import importlib
import logging
import multiprocessing
import pkgutil
import runpy
import sys
import tempfile
import warnings
from pathlib import Path

import pytest
import tensorflow as tf

import gradquorum as gq
from gradquorum.cli import doctor

v1 = tf.compat.v1


class Log(logging.Handler):
    text = ""

    def emit(self, record):
        self.text += record.getMessage() + "\n"


def remove(patch, path):
    """Delete a name. If it is an attribute that a function uses, replace the function."""
    module, _, attributes = path.partition(":")
    owner = importlib.import_module(f"tensorflow.{module}".rstrip("."))
    *parents, name = attributes.split(".")
    for parent in parents:
        if not isinstance(getattr(owner, parent), type | type(tf)):
            patch.setattr(owner, parent, lambda: None)
            return
        owner = getattr(owner, parent)
    patch.delattr(owner, name)
    patch.setattr(owner, "__getattr__", functools.partial(getattr, object()), raising=False)  # Modules load lazily.


def filled(gqtf, **options):
    acc = gqtf.SparseConditionalAccumulator(tf.float32, (1, 1), **options)
    acc.apply_grad([0], [[2.0]])
    return acc


def is_restored(gqtf, folder, make_model):
    saved, resumed = filled(gqtf), gqtf.SparseConditionalAccumulator(tf.float32, (1, 1))
    path = tf.train.Checkpoint(model=make_model(saved)).write(f"{folder}/saved")
    tf.train.Checkpoint(model=make_model(resumed)).read(path)
    return bool(resumed.num_accumulated())


def holding(model, value):
    model.held = value
    return model


def checkpoints(gqtf, folder):
    return is_restored(gqtf, folder, lambda acc: holding(tf.Module(), acc))


def keras_containers(gqtf, folder):
    return is_restored(gqtf, folder, lambda acc: holding(tf.keras.layers.Layer(), [acc]))


def wrappers(gqtf, folder):
    model = holding(tf.Module(), {})
    model.held[0] = filled(gqtf)
    with contextlib.suppress(ValueError):
        return bool(tf.train.Checkpoint(model=model).write(f"{folder}/saved"))
    return False


def functions(gqtf, folder):
    acc = filled(gqtf)
    return tf.function(acc.num_accumulated, autograph=False)() == 1


def xla_error(gqtf, folder):
    with pytest.raises(tf.errors.InvalidArgumentError) as raised:
        tf.function(filled(gqtf).num_accumulated, autograph=False, jit_compile=True)()
    return "Compile only the gradient" in raised.value.message


def export_warning(gqtf, folder):
    function = tf.function(filled(gqtf).num_accumulated, input_signature=[], autograph=False)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        tf.saved_model.save(holding(tf.Module(), function), f"{folder}/exported")
    return any("it will fail in any other process" in str(one.message) for one in caught)


def replicas(gqtf, folder):
    acc = filled(gqtf)

    def step():
        acc.apply_grad([0], [[1.0]])
        if not tf.distribute.get_replica_context()._replica_id:
            acc.take_grad(3)

    strategy = tf.distribute.MirroredStrategy(["CPU:0", "CPU:1"])
    graph = tf.function(lambda: strategy.run(step), autograph=False).get_concrete_function().graph
    return any(
        op.type == "PyFunc" and op.get_attr("Tout") == [tf.int64] and len(op.inputs) == 4
        for op in graph.get_operations()
    )


def train(gqtf, *reductions):
    """Build a replica for each reduction, of which the first is the chief, and train the last."""
    with v1.Graph().as_default():
        table, step = v1.Variable([[1.0]]), v1.train.get_or_create_global_step()
        optimizers = [
            gqtf.SyncReplicasOptimizer(v1.train.GradientDescentOptimizer(1.0), 1, sparse_reduction_type=one)
            for one in reductions
        ]
        steps = [one.minimize(tf.reduce_sum(tf.gather(table, [0])), step) for one in optimizers]
        hooks = [one.make_session_run_hook(one is optimizers[0], num_tokens=0) for one in optimizers]
        with v1.train.MonitoredSession(hooks=hooks, stop_grace_period_secs=1) as session:
            session.run(steps[-1])
            return session.run(table).item() == 0


def optimizer(gqtf, folder):
    return train(gqtf, "MEAN")


def following(gqtf, folder):
    return train(gqtf, "MEAN", "MEAN_BY_COUNT")


USES = {
    checkpoints: {"CHECKPOINTS"},
    keras_containers: {"CHECKPOINTS", "KERAS_CONTAINERS"},
    wrappers: {"WRAPPERS"},
    functions: {"FUNCTIONS"},
    xla_error: {"FUNCTIONS", "XLA_ERROR"},
    export_warning: {"FUNCTIONS", "EXPORT_WARNING"},
    replicas: {"FUNCTIONS", "REPLICAS"},
    optimizer: set(),
    following: {"FOLLOWING"},
}
"""Each function uses some features, and returns whether they work."""


def check(path):
    tf.config.set_logical_device_configuration(
        tf.config.list_physical_devices("CPU")[0], [tf.config.LogicalDeviceConfiguration()] * 2
    )
    logging.getLogger("gradquorum").addHandler(log := Log())
    with pytest.MonkeyPatch.context() as patch:
        remove(patch, path)
        import gradquorum.tensorflow as gqtf

    features = {name: one for name, one in vars(gqtf._compat).items() if isinstance(one, gqtf._compat.Feature)}
    lost = {name for name, feature in features.items() if not feature.is_available}
    assert lost
    assert filled(gqtf, trackable=False).take_grad(1).values == 2
    assert not log.text
    for use, needed in USES.items():
        with tempfile.TemporaryDirectory() as folder:
            try:
                works = use(gqtf, folder)
            except ImportError as error:
                log.text += str(error)
                works = False
        assert works or needed & lost, use.__name__
    with pytest.raises(ImportError) as report:
        doctor._check_extra("tensorflow", "gradquorum.tensorflow")
    assert path.partition(":")[2] in str(report.value)
    for name in lost - ({"KERAS_CONTAINERS", "WRAPPERS"} if "CHECKPOINTS" in lost else set()):
        assert features[name].why_unavailable() in log.text, name


def main():
    # Importing the package would patch TensorFlow, so this runs the one file.
    features = runpy.run_path(str(Path(gq.__file__).parent / "tensorflow" / "_compat.py"))["FEATURES"]
    pkgutil.resolve_name("tensorflow:keras.layers.Layer")  # Keras needs some of the names too.
    for path in sys.argv[1:] or dict.fromkeys(path for feature in features for path in feature.names):
        child = multiprocessing.get_context("fork").Process(target=check, args=(path,))
        child.start()
        child.join()
        assert child.exitcode == 0, path
        print(f"{path}: ok", flush=True)


if __name__ == "__main__":
    main()
