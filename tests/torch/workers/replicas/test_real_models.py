"""Gradients as real models produce them: with changing layouts, under wrappers, and with data-dependent weights."""

import numpy as np
import pytest

import gradquorum as gq
from tests.support import unchanged

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
F = torch.nn.functional
pytestmark = pytest.mark.filterwarnings("ignore:Sparse invariant checks are implicitly disabled")


def table_of(*rows):
    return torch.nn.Embedding.from_pretrained(torch.tensor(rows)[:, None], freeze=False, sparse=True)


def test_sparse_table_can_also_be_the_output_layer(make):
    table = table_of(1.0, 2.0)
    group = make.group(gqt.module_specs(table))
    for word in (0, 1):
        table.zero_grad()
        (table(torch.tensor(word)) @ table.weight.T).sum().backward()
        assert gqt.apply_grad(group, dict(table.named_parameters()))
    assert group.take(2, timeout=0)["weight"].values.ravel().tolist() == [3, 3]


def test_plain_parameter_can_have_a_sparse_gradient(make):
    model = torch.nn.ParameterDict({"p": torch.tensor([[2.0], [1.0]])})
    group = make.group(gqt.module_specs(model), expected_workers=1, max_per_worker=1)
    F.embedding(torch.tensor([1, 1]), model["p"], sparse=True).sum().backward()
    with gq.SyncReplicas(group, 1, num_workers=1, update=print) as sync, sync.worker(0) as worker:
        worker.begin()
        assert gqt.apply_grad(worker, dict(model.named_parameters()))
        assert group.take(1, timeout=0)["p"].ravel().tolist() == [0, 2]


WANT = [[0, 0], [2, -2], [0, 0], [0, 1]]
LAYOUTS = {
    "dense": lambda dtype: torch.tensor(WANT, dtype=dtype),
    "rows": lambda dtype: torch.sparse_coo_tensor([[3, 1, 1]], [[0, 1], [1, -1], [1, -1]], (4, 2), dtype=dtype),
    "numbers": lambda dtype: torch.sparse_coo_tensor([[3, 1, 1, 1], [1, 0, 1, 0]], [1, 1, -2, 1], (4, 2), dtype=dtype),
    "whole": lambda dtype: torch.sparse_coo_tensor(torch.empty(0, 1), [WANT], (4, 2), dtype=dtype),
}


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.complex64], ids=str)
def test_sparse_and_dense_accumulators_accept_every_layout(make, dtype):
    sparse, dense = make.sparse(dtype, (4, 2)), make.dense(dtype, (4, 2))
    for layout in LAYOUTS.values():
        assert gqt.apply_grad(sparse, layout(dtype))
        with dense.worker("a") as worker:
            assert gqt.apply_grad(worker, layout(dtype))
    rows = gqt.take_grad(sparse, 4, timeout=0)
    assert rows.indices().tolist() == [[1, 3]]
    assert rows.to_dense().tolist() == gqt.take_grad(dense, 4, timeout=0).tolist() == WANT


def test_nan_in_a_dense_gradient_is_skipped_by_a_sparse_accumulator(make):
    acc = make.sparse("float32", (2,), on_nonfinite="skip")
    assert gqt.apply_grad(acc, torch.tensor([float("nan"), 0])).status is gq.ApplyStatus.SKIPPED


@pytest.mark.parametrize("index", [-1, 2])
def test_out_of_range_indices_in_a_converted_gradient_are_rejected(make, index):
    grad = torch.sparse_coo_tensor([[0], [index]], [1.0], (4, 2), check_invariants=False)
    for acc in (make.sparse("float32", (4, 2)), make.dense("float32", (4, 2))):
        with unchanged(acc), pytest.raises(gq.InvalidArgumentError, match="from 0 to 1 in dim 1"):
            gqt.apply_grad(acc, grad)


@pytest.mark.parametrize(("reduction", "first", "others"), [("MEAN", 8, 1), ("MEAN_BY_COUNT", 1, 7 / 8), ("SUM", 8, 7)])
def test_micro_batches_accept_alternating_layouts(reduction, first, others):
    weight = torch.nn.Parameter(torch.zeros(4, 2))
    micro_batches = gqt.MicroBatchAccumulator([weight], 8, reduction_type=reduction)
    only_first = torch.sparse_coo_tensor([[0]], [[8.0, 8.0]], (4, 2))
    for _ in range(2):
        for layout in [*LAYOUTS, *LAYOUTS][:7]:
            weight.grad = LAYOUTS[layout](torch.float32)
            assert not micro_batches.step()
        weight.grad = only_first
        assert micro_batches.step()
        assert weight.grad.tolist() == [[first, first], *(np.array(WANT[1:]) * others).tolist()]


@pytest.mark.parametrize("set_to_none", [True, False])
def test_micro_batches_accept_sparse_gradients_from_gather(set_to_none):
    weight = torch.nn.Parameter(torch.zeros(3, 2))
    optimizer = torch.optim.SGD([weight], lr=1.0)
    micro_batches = gqt.MicroBatchAccumulator([weight], 2)
    for _ in range(4):
        torch.gather(weight, 0, torch.tensor([[2, 0]]), sparse_grad=True).sum().backward()
        if micro_batches.step():
            optimizer.step()
            optimizer.zero_grad(set_to_none)
    assert weight.tolist() == [[0, -2], [0, 0], [-2, 0]]


def test_a_forgotten_zero_grad_is_rejected_when_the_layout_changes():
    table = table_of(1.0, 2.0)
    micro_batches = gqt.MicroBatchAccumulator(table.parameters(), 1)
    table(torch.tensor([0])).sum().backward()
    assert micro_batches.step()
    table.weight.sum().backward()
    with pytest.raises(gq.InvalidArgumentError, match="still holds the merged gradient"):
        micro_batches.step()
    table.zero_grad()
    table.weight.sum().backward()
    assert micro_batches.step()
    assert table.weight.grad.ravel().tolist() == [1, 1]


def test_micro_batches_are_weighted_by_their_tokens():
    table, scale = table_of(1.0, 1.0), torch.nn.Parameter(torch.ones(()))
    micro_batches = gqt.MicroBatchAccumulator([table.weight, scale], 3, reduction_type="MEAN_BY_WEIGHT")

    def run(*batches):
        table.weight.grad = scale.grad = None
        for ids in map(torch.tensor, batches):
            mask = ids >= 0
            (
                (table(ids.clamp(min=0))[:, 0] * scale * mask).sum() / mask.sum()
            ).backward()  # The loss is NaN without tokens.
            done = micro_batches.step(weight=mask.sum())
        assert done
        return table.weight.grad.to_dense().ravel().tolist(), scale.grad.item()

    assert run([0, -1], [-1, -1], [1, 1, 1]) == ([0.25, 0.75], 1)
    assert run([-1], [-1], [-1]) == ([0, 0], 0)
    assert micro_batches.num_skipped == 0


def test_weight_can_be_any_scalar_tensor(make):
    acc = make.dense("float32", (), reduction_type="MEAN_BY_WEIGHT")
    weights = torch.tensor(1), torch.tensor(1.0, dtype=torch.bfloat16), torch.nn.Parameter(torch.tensor(2.0))
    for value, weight in zip((4.0, 8.0, 2.0), weights, strict=True):
        assert gqt.apply_grad(acc, torch.tensor(value), weight=weight)
    assert acc.take_grad(3, timeout=0) == 4


def wrapped(model, *names):
    for name in names:
        model = torch.nn.ModuleDict({name: model})
    return model


WRAPPERS = {
    "compile": lambda model: torch.compile(model, backend="eager"),
    "parallel": torch.nn.DataParallel,
    "both": lambda model: wrapped(model, "_orig_mod", "module"),
    "one layer": lambda model: torch.nn.ModuleDict({**model, "table": wrapped(model["table"], "_orig_mod")}),
}


@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize("specs_of_wrapper", [False, True])
def test_parameter_names_may_differ_by_wrapper_prefixes(wrapper, specs_of_wrapper):
    model = torch.nn.ModuleDict({"table": table_of(1.0, 2.0), "module": wrapped(table_of(3.0, 4.0), "table")})
    model["frozen"] = table_of(0.0).requires_grad_(False)
    one, other = (WRAPPERS[wrapper](model), model)[:: 1 if specs_of_wrapper else -1]
    group = gq.AccumulatorGroup(gqt.module_specs(one))
    parameters = dict(other.named_parameters())
    tables = model["table"], model["module"]["table"]
    sum(table(torch.tensor([i])).sum() for i, table in enumerate(tables)).backward()
    assert gqt.apply_grad(group, parameters)
    assert group.apply({name: each.grad for name, each in parameters.items() if each.requires_grad})
    model.zero_grad()
    gqt.assign_grads(parameters, group.take(2, timeout=0))
    assert [table.weight.grad.to_dense().ravel().tolist() for table in tables] == [[1, 0], [0, 1]]
    optimizer = torch.optim.SGD(other.named_parameters(), lr=1.0)
    group = gq.AccumulatorGroup(group.members, expected_workers=1, max_per_worker=1)
    with gq.SyncReplicas(group, 1, num_workers=1, update=optimizer) as sync:
        assert list(sync.params) == list(group.members)


def test_prefix_other_than_a_wrappers_is_rejected():
    table = table_of(1.0)
    group = gq.AccumulatorGroup(gqt.module_specs(wrapped(table, "student")))
    table(torch.tensor([0])).sum().backward()
    for other in (table, wrapped(table, "teacher"), wrapped(table, "student", "teacher")):
        with unchanged(group), pytest.raises(gq.InvalidArgumentError, match="expected members"):
            gqt.apply_grad(group, dict(other.named_parameters()))


OFFERS = {
    "adapter": lambda acc, grad: gqt.apply_grad(acc, grad, copy=False),
    "tensor": lambda acc, grad: acc.apply_indexed_slices_grad(grad, copy=False),
    "values": lambda acc, grad: acc.apply_grad([0, 1], grad._values(), copy=False),
    "numpy": lambda acc, grad: acc.apply_grad(np.arange(2), grad._values().numpy()[:], copy=False),
    "dlpack": lambda acc, grad: acc.apply_grad(np.arange(2), np.from_dlpack(grad._values()), copy=False),
}


@pytest.mark.parametrize("offer", OFFERS)
def test_a_tensor_is_never_borrowed_because_its_storage_may_move(make, offer):
    acc = make.sparse("float32", (2, 64))
    grad = torch.sparse_coo_tensor([[0, 1]], torch.full((2, 64), 2.0), (2, 64))
    assert not OFFERS[offer](acc, grad).lent
    grad._values().fill_(7).share_memory_()
    np.testing.assert_array_equal(acc.take_grad(1, timeout=0).values, 2)


def test_a_dense_tensor_is_never_borrowed(make):
    group = make.group({"bias": gq.DenseSpec("bfloat16", (2,))})
    grad = torch.ones(2, dtype=torch.bfloat16)
    assert not gqt.apply_grad(group, {"bias": grad}, copy=False).lent
    grad.fill_(7).share_memory_()
    assert group.take(1, timeout=0)["bias"].tolist() == [1, 1]
