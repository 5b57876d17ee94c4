"""Each fast path runs. The tests count operations, rows and copies, because the results would be right without it."""

import numpy as np
import pytest

from tests.keras.support import NAMES, ROWS, WIDTH, Loop, address_of, assert_close, both, optimizers, table_of, tf

pytestmark = pytest.mark.usefixtures("only_our_updates", "needs_our_step")


def table_sized_results(function, *arguments):
    """Return the operations of a step that yield a whole table. Within table functions, no shape is known."""
    graph = function.get_concrete_function(*arguments).graph.as_graph_def(add_shapes=True)
    nodes = [*graph.node, *(node for one in graph.library.function for node in one.node_def)]
    shapes = [(node.op, tf.TensorShape(shape)) for node in nodes for shape in node.attr["_output_shapes"].list.shape]
    return [
        name
        for name, shape in shapes
        if shape == [ROWS, WIDTH] and name not in ("Placeholder", "Identity", "IdentityN")
    ]


@pytest.mark.parametrize(
    ("name", "options"),
    [
        *((name, {}) for name in NAMES[1:]),
        ("Adagrad", {"clipnorm": 1.0}),
        ("SGD", {"global_clipnorm": 1.0}),
    ],
    ids=str,
)
def test_sparse_step_builds_no_temporary_table(name, options):
    def run(module):
        loop = Loop(getattr(module, name)(**options))
        return table_sized_results(loop.sparse_step, np.arange(3), loop.rows(3))

    ours, theirs = both(run)
    assert theirs
    assert ours == []


def test_accumulation_visits_only_the_touched_rows():
    loop = Loop(optimizers.SGD(gradient_accumulation_steps=2)).train(1)
    table_of(loop).buffer.sums.scatter([5], np.nan)  # This bypasses the watch, so only a visit notices it.
    assert np.isfinite(loop.train(5).table.numpy()).all()


def test_accumulation_forgets_the_rows_of_earlier_rounds():
    loop = Loop(optimizers.SGD(gradient_accumulation_steps=2))
    for step in range(5):
        loop.sparse_step(np.array([step]), loop.rows(1))
    assert table_of(loop).buffer.touched.ids.read().numpy().tolist() == [4]


def test_dense_adam_builds_no_temporary_table(kernels):
    loop = Loop(optimizers.Adam()).train_dense()
    assert table_sized_results(loop.dense_step, loop.rows(ROWS)) == []
    assert table_of(loop).num_native_updates() == (kernels == "native")


@pytest.mark.one_case
@pytest.mark.parametrize("name", NAMES)
def test_step_and_lookup_copy_neither_the_table_nor_its_slots(name, kernels):
    loop = Loop(getattr(optimizers, name)(gradient_accumulation_steps=2, global_clipnorm=1.0))
    variables = [loop.table, *(slot.value for slot in loop.optimizer.variables[2:])]
    loop.train(2)
    addresses = [address_of(variable) for variable in variables]
    for _ in range(4):
        tf.gather(loop.table, [0])
        loop.train(1)
        assert [address_of(variable) for variable in variables] == addresses


def test_native_kernels_settle_the_slots_in_place(native):
    loop = Loop(optimizers.Adam()).train(2)
    velocity = table_of(loop).state.second.values.variable()
    address = address_of(velocity)
    loop.state()
    assert address_of(velocity) == address


@pytest.mark.one_case
@pytest.mark.parametrize("min_scratch_bytes", [0, 1 << 30])
def test_weight_decay_matches_keras_and_only_stock_keeps_a_second_table(min_scratch_bytes, kernels, monkeypatch):
    monkeypatch.setattr("gradquorum.keras.weight_decay._MIN_SCRATCH_BYTES", min_scratch_bytes)
    ours, theirs = both(lambda module: Loop(module.AdamW()).train(200))
    assert_close(ours.state(), theirs.state(), 2e-6)
    has_scratch = kernels == "stock" and not min_scratch_bytes
    assert table_of(ours).scratch().read().numpy().size == has_scratch * ROWS * WIDTH


def test_adam_does_not_visit_the_rows_at_rest(kernels):
    loop = Loop(optimizers.Adam()).train(1)
    table_of(loop).state.first.values.scatter([5], np.nan)  # This bypasses the watch, so only a visit notices it.
    assert np.isfinite(loop.train(50).table.numpy()).all()


def test_stock_adam_passes_over_the_table_if_many_rows_move(stock):
    loop = Loop(optimizers.Adam()).train(1)
    table_of(loop).state.first.values.scatter([5], np.nan)
    loop.sparse_step(np.arange(1000, 3000), loop.rows(2000))
    assert np.isnan(loop.table.numpy()[5]).all()


def test_rows_come_to_rest_after_their_last_gradient(kernels):
    loop = Loop(optimizers.Adam()).train(1, num_ids=100)
    state, counts = table_of(loop).state, []
    for _ in range(210):
        loop.sparse_step(np.zeros(1, "int64"), loop.rows(1))
        num_lines = np.unpackbits(state.lines.read().numpy().view("uint8")).sum()
        counts.append(num_lines if kernels == "native" else len(state.moving.ids.read()))
    assert counts[150] == counts[0] > 50
    assert counts[-1] == 1
