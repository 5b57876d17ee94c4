"""Whatever else a model holds, a save neither fails nor slows down because of gradquorum."""

import collections
import copy
import functools
import gc
import weakref
from types import SimpleNamespace

import numpy as np
import pytest

from tests.tensorflow.test_checkpoint import logged, restore, save  # noqa: F401 - fixtures

# ruff: noqa: F811


NUM_USERS = 300


@pytest.fixture
def visited(gqtf, monkeypatch):
    """Return a list that records the objects that searches visit. Earlier tests' accumulators do not count."""
    search, objects = gqtf.eager.keras_layers._Search._search, []

    def recording(self, path, value, is_hidden):
        objects.append(value)
        return search(self, path, value, is_hidden)

    monkeypatch.setattr(gqtf.eager.keras_layers._Search, "_search", recording)
    gqtf.eager.checkpoint.trackable_ids.clear()
    return objects


@pytest.fixture
def layer(tf):
    layer = tf.keras.layers.Layer()
    layer.histories = [list(np.arange(165)) for _ in range(NUM_USERS)]
    return layer


def test_nothing_is_searched_without_a_trackable_accumulator(visited, kind, layer, save):
    layer.accumulators = [kind.make(trackable=False)]
    save(model=layer)
    assert not visited


def test_nothing_is_searched_if_tensorflow_finds_all_accumulators(visited, kind, layer, save):
    layer.queue = kind.make()
    save(model=layer)
    assert not visited


def test_search_skips_data_once_it_has_found_all_accumulators(visited, kind, layer, save):
    layer.accumulators = [kind.make(), kind.make()]
    layer.records = [{"tags": [[]]} for _ in range(NUM_USERS)]
    save(model=layer)
    assert len(visited) < 30


def test_search_for_an_accumulator_outside_the_model_visits_no_data(visited, kind, layer, save):
    _outside = kind.make()
    layer.ratings = [[(item, 5.0) for item in history] for history in layer.histories[:20]]
    gc.collect()  # This stops tracking the tuples.
    save(model=layer)
    assert len(visited) < 30


def test_data_under_non_string_keys_is_only_sampled(visited, tf, gqtf, kind, layer, save, caplog):
    gqtf.eager.wrappers._warn_once.cache_clear()
    if not isinstance(layer, tf.Module):  # A Keras 2 layer is one, and TensorFlow refuses to save it with such data.
        layer.records = {user: {item: [[[]]] for item in range(20)} for user in range(NUM_USERS)}
    layer.slots = {**dict.fromkeys(range(20), ((),)), 20: kind.make()}
    save(model=layer)
    assert len(visited) < 400  # The records consist of 18,000 containers.
    assert "Checkpoints leave out the accumulators" in caplog.text


def test_module_is_never_searched(visited, tf, kind, layer, save, caplog):
    module = tf.Module()
    module.data = SimpleNamespace(histories=layer.histories, acc=kind.make())
    save(model=module)
    assert not visited
    assert not logged(caplog)


class AttributeDict(dict):
    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.__dict__ = self


class Unreadable(list):
    def __iter__(self):
        raise RuntimeError("the data is not loaded")

    __len__ = __iter__


class Lazy:
    def __getattribute__(self, name):
        raise RuntimeError("the object is not configured")


def cycle():
    items = []
    items.append(items)
    return items


def chain():
    items = ()
    for _ in range(5_000):
        items = (items, [])
    return items


ODD_VALUES = {
    "keys as attributes": lambda: AttributeDict(values=[[]], items=[[]], keys=[[]]),
    "unreadable list": Unreadable,
    "dead proxy": lambda: weakref.proxy(set()),
    "lazy object": Lazy,
    "cycle": cycle,
    "chain": chain,
}


@pytest.mark.parametrize("make", ODD_VALUES.values(), ids=ODD_VALUES)
@pytest.mark.parametrize("is_layer", [False, True])
def test_no_attribute_makes_a_save_fail(tf, kind, save, restore, make, is_layer):
    model, _outside = tf.keras.layers.Layer() if is_layer else tf.Module(), kind.make()
    holder = collections.defaultdict(list)  # Neither TensorFlow nor Keras looks at what is added to it later.
    vars(model).update({"holder": holder, "plain": make()})
    holder["odd"] = make()
    model.queues = [kind.make()]
    kind.apply(model.queues[0], 1)
    path = save(model=model)
    kind.drain(model.queues[0])
    restore(path, model=model)
    assert kind.drain(model.queues[0]) == (0, 1, 1)


def test_export_accepts_a_tuple_with_a_dict_whose_keys_are_attributes(tf, gqtf, tmp_path):
    model = tf.Module()
    model.pair = tf.Variable(2.0), AttributeDict(values=1)
    tf.saved_model.save(model, str(tmp_path))
    assert tf.saved_model.load(str(tmp_path)).pair[0].numpy() == 2


@pytest.mark.parametrize("is_nested", [False, True])
@pytest.mark.parametrize(
    "hold", [lambda acc: acc, lambda acc: [acc], lambda acc: {"a": acc}, lambda acc: (acc,), lambda acc: ([acc],)]
)
def test_no_dependency_keeps_an_accumulator_out(tf, kind, save, restore, hold, is_nested):
    model = owner = tf.keras.layers.Layer()
    if is_nested:
        owner = tf.keras.layers.Layer()
        model.towers = [owner]
    acc = kind.make()
    owner.held = owner._no_dependency(hold(acc))
    path = save(model=model)
    kind.apply(acc, 1)
    restore(path, model=model)
    assert kind.drain(acc) == (0, 1, 1)


@pytest.mark.parametrize("has_alias", ["saved", "resumed"])
def test_accumulator_is_restored_if_only_one_side_has_a_second_name_for_it(visited, tf, gqtf, kind, save, has_alias):
    def make(side):
        layer = tf.keras.layers.Layer()
        layer.by_table = {"users": kind.make()}
        if side == has_alias:
            layer.active = list(layer.by_table.values())
        return layer

    saved = make("saved")
    kind.apply(saved.by_table["users"], 1)
    path = save(model=saved)
    gqtf.eager.checkpoint.trackable_ids.clear()  # The resumed program has only its own accumulators.
    resumed = make("resumed")
    tf.train.Checkpoint(model=resumed).read(path).expect_partial()
    assert resumed.by_table["users"].num_accumulated() == 1


def test_accumulators_of_optimizers_and_cached_properties_are_stored(tf, kind, save, restore):
    class Caching(tf.keras.layers.Layer):
        @functools.cached_property
        def queues(self):
            return [kind.make()]

    layer, optimizer = Caching(), tf.keras.optimizers.SGD()
    optimizer.queues = (kind.make(),)
    layer.optimizers = [optimizer]
    held = [*optimizer.queues]
    if not tf.__version__.startswith("2.15."):  # Keras 2 does not see a cached property.
        held += layer.queues
    path = save(model=layer)
    for acc in held:
        kind.apply(acc, 1)
    restore(path, model=layer)
    assert not any(acc.num_accumulated() for acc in held)


def test_copy_of_an_accumulator_is_stored(tf, kind, save, restore):
    layer = tf.keras.layers.Layer()
    layer.queues = [copy.copy(kind.make())]
    path = save(model=layer)
    kind.apply(layer.queues[0], 1)
    restore(path, model=layer)
    assert layer.queues[0].num_accumulated() == 0


def test_subclass_may_use_the_private_names_that_tensorflow_leaves_free(tf, kind):
    class Counting(kind._class):
        _open = _operations = _may_await_restore = None

        def _apply(self):
            kind.apply(self, 3)

    acc = Counting("float32", (1, 1))
    acc._apply()
    assert kind.drain(acc) == (0, 1, 3)
    ours = {name for name in dir(kind.make()) if name.startswith("_") and not name.startswith(("__", "_self_"))}
    assert ours - set(dir(tf.__internal__.tracking.Trackable)) == {
        *("_accumulator_ref", "_dtype", "_name", "_shape"),  # TensorFlow's class has these.
        "_backend",
    }


def test_variable_of_a_subclass_is_exported_if_the_model_holds_it_too(tf, kind, tmp_path):
    class Scaling(kind._class, tf.Module):
        pass

    model = tf.Module()
    model.acc = Scaling("float32", (1, 1))
    model.scale = model.acc.scale = tf.Variable(2.0)
    model.read = tf.function(model.acc.scale.read_value, input_signature=[], autograph=False)
    tf.saved_model.save(model, str(tmp_path))
    loaded = tf.saved_model.load(str(tmp_path))
    assert loaded.read() == 2


def test_subclass_in_a_keras_list_stores_its_own_state_without_its_gradients(tf, gqtf, save, restore):
    class Counting(gqtf.ConditionalAccumulator, tf.train.experimental.PythonState):
        def serialize(self):
            return str(self.num_rounds)

        def deserialize(self, text):
            self.num_rounds = int(text)

    acc, layer = Counting(tf.float32, (1,), trackable=False), tf.keras.layers.Layer()
    layer.accumulators, acc.num_rounds = [acc], 7
    path = save(model=layer)
    acc.num_rounds = 0
    restore(path, model=layer)
    assert acc.num_rounds == 7


def test_subclass_without_stored_gradients_is_left_out_without_a_warning(tf, gqtf, save, caplog):
    class Own(gqtf.ConditionalAccumulator):
        pass

    gqtf.eager.wrappers._warn_once.cache_clear()
    model = tf.Module()
    model.by_number = {0: Own(tf.float32, (1,), trackable=False)}
    save(model=model)
    assert not logged(caplog)


def test_other_base_class_gets_the_arguments_of_new(tf, gqtf):
    class Remembering:
        def __new__(cls, dtype, shape):
            self = super().__new__(cls)
            self.given = dtype, shape
            return self

    class Own(gqtf.ConditionalAccumulator, Remembering):
        pass

    assert Own(tf.float32, shape=(1,)).given == (tf.float32, (1,))


@pytest.mark.parametrize("wrap", [lambda acc: acc, lambda acc: ("label", [acc])], ids=["bare", "nested"])
@pytest.mark.parametrize("also_in", [None, "model", "checkpoint"])
@pytest.mark.parametrize("is_layer", [False, True])
def test_accumulator_by_id_warns_unless_it_is_stored_elsewhere(
    tf, gqtf, kind, save, restore, caplog, is_layer, also_in, wrap
):
    gqtf.eager.wrappers._warn_once.cache_clear()
    model, acc = tf.keras.layers.Layer() if is_layer else tf.Module(), kind.make()
    held = wrap(acc)
    model.by_id = {id(model): held}
    objects = {"model": model}
    if also_in == "model":
        model.stored = (held,)
    elif also_in == "checkpoint":
        objects["acc"] = acc
    path = save(**objects)
    assert caplog.text.count("Checkpoints leave out the accumulators") == (also_in is None)
    kind.apply(acc, 1)
    restore(path, **objects)
    assert acc.num_accumulated() == (also_in is None)
    assert caplog.text.count("Checkpoints leave out the accumulators") == (also_in is None)
