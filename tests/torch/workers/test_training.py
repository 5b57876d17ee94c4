"""Training with merged gradients and PyTorch's optimizers is bitwise identical to plain training."""

import copy
import multiprocessing.reduction
import warnings

import numpy as np
import pytest

import gradquorum as gq
from tests.support import TIMEOUT

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
pytestmark = [
    pytest.mark.filterwarnings("ignore:Sparse invariant checks are implicitly disabled"),  # The optimizers trigger it.
]


def in_micro_batches(net, optimizer, backward):
    micro_batches = gqt.MicroBatchAccumulator(net.parameters(), 1)
    for _ in range(3):
        backward(net)
        assert micro_batches.step()
        optimizer.step()
        optimizer.zero_grad()


def over_an_accumulator(net, optimizer, backward):
    with group_of(net) as group:
        for _ in range(3):
            backward(net)
            group.apply(gradients_of(net), local_step=None)
            gqt.assign_grads(dict(net.named_parameters()), group.take(1))
            optimizer.step()
            optimizer.zero_grad()


def with_torch_takes(net, optimizer, backward):
    with group_of(net) as group:
        for _ in range(3):
            backward(net)
            gqt.apply_grad(group, gradients_of(net), local_step=None)
            gqt.assign_grads(dict(net.named_parameters()), gqt.take_grad(group, 1))
            optimizer.step()
            optimizer.zero_grad()


def with_sync_replicas(net, optimizer, backward):
    group = group_of(net, expected_workers=1, max_per_worker=1)
    with gq.SyncReplicas(group, 1, num_workers=1, update=optimizer) as sync, sync.worker(0) as worker:
        for _ in range(3):
            worker.begin()
            net.zero_grad()
            backward(net)
            assert worker.apply(gradients_of(net))
            sync.run(1)


def group_of(net, **options):
    spec = gq.SparseSpec if isinstance(net, torch.nn.Embedding) else gq.DenseSpec
    specs = {name: spec("float32", parameter.shape) for name, parameter in net.named_parameters()}
    return gq.AccumulatorGroup(specs, **options)


def gradients_of(net):
    return {name: parameter.grad for name, parameter in net.named_parameters() if parameter.grad is not None}


def plainly(net, optimizer, backward):
    for _ in range(3):
        optimizer.zero_grad()
        backward(net)
        optimizer.step()


def assert_same_training(net, backward, train, **options):
    trained = []
    for how in (plainly, train):
        each = copy.deepcopy(net)
        how(each, torch.optim.AdamW(each.named_parameters(), lr=0.1, weight_decay=0.5, **options), backward)
        trained.append([parameter.detach().numpy() for parameter in each.parameters()])
    for expected, got in zip(*trained, strict=True):
        np.testing.assert_array_equal(got, expected)


@pytest.mark.parametrize("train", [in_micro_batches, over_an_accumulator, with_sync_replicas])
def test_fused_optimizer_trains_parameters_of_any_strides(train):
    torch.manual_seed(0)
    net = torch.nn.Conv2d(3, 4, 3).to(memory_format=torch.channels_last)
    images = torch.randn(2, 3, 8, 8)
    assert_same_training(net, lambda net: net(images).square().sum().backward(), train, fused=True)


def test_frozen_parameters_are_not_updated():
    net = torch.nn.Linear(2, 2)
    net.bias.requires_grad_(False)
    assert_same_training(net, lambda net: net(torch.ones(1, 2)).sum().backward(), with_sync_replicas)


@pytest.mark.parametrize("train", [in_micro_batches, over_an_accumulator, with_torch_takes, with_sync_replicas])
def test_parameters_unused_by_all_workers_are_not_updated(train):
    net = torch.nn.ModuleDict({"used": torch.nn.Linear(2, 2), "unused": torch.nn.Linear(2, 2)})
    assert_same_training(net, lambda net: net["used"](torch.ones(1, 2)).sum().backward(), train)


@pytest.mark.parametrize("train", [in_micro_batches, over_an_accumulator, with_torch_takes, with_sync_replicas])
def test_table_without_ids_in_a_batch_is_updated_as_in_plain_training(train):
    trained = []
    for how in (plainly, train):
        net = torch.nn.Embedding(3, 1, sparse=True)
        net.weight.data.fill_(1.0)
        batches = iter([[1, 2], [], [2]])
        how(net, torch.optim.SparseAdam(net.named_parameters(), lr=0.1), lambda net, ids=batches: use(net, next(ids)))
        trained.append(net.weight.tolist())
    assert trained[0] == trained[1]


def use(net, ids):
    net(torch.tensor(ids, dtype=torch.int64)).square().sum().backward()


def test_assign_grads_skips_a_frozen_parameter_but_not_a_plain_tensor():
    weight = torch.nn.Parameter(torch.ones(3), requires_grad=False)
    gqt.assign_grads(weight, np.ones(3, np.float32))
    assert weight.grad is None
    table = torch.ones(3)  # This is not a Parameter, so it does not count as frozen.
    gqt.assign_grads(table, np.ones(3, np.float32))
    assert table.grad.tolist() == [1, 1, 1]


def test_optimizer_that_needs_a_closure_is_rejected_before_a_round_is_taken():
    weight = torch.nn.Parameter(torch.ones(3))
    acc = gq.ConditionalAccumulator("float32", (3,), expected_workers=1, max_per_worker=1)
    with pytest.raises(gq.InvalidArgumentError, match="needs no closure, got LBFGS"):
        gq.SyncReplicas(acc, 1, num_workers=1, update=torch.optim.LBFGS([weight]))


def test_optimizer_with_extra_step_options_is_accepted():
    class Optimizer(torch.optim.SGD):
        def step(self, closure=None, **options):
            return super().step(closure)

    weight = torch.nn.Parameter(torch.ones(3))
    acc = gq.ConditionalAccumulator("float32", (3,), expected_workers=1, max_per_worker=1)
    with gq.SyncReplicas(acc, 1, num_workers=1, update=Optimizer([weight], lr=0.5)) as sync:
        acc.apply_grad([1.0, 2.0, 3.0], worker=0)
        sync.run(1, timeout=TIMEOUT)
    assert weight.tolist() == [0.5, 0.0, -0.5]


@pytest.mark.parametrize("set_to_none", [True, False])
def test_mean_does_not_count_a_zeroed_gradient(set_to_none):
    always, second = (torch.nn.Parameter(torch.ones(1)) for _ in range(2))
    optimizer = torch.optim.SGD([always, second], lr=0.0)
    micro_batches = gqt.MicroBatchAccumulator([always, second], 2, reduction_type="MEAN")
    for _ in range(2):
        always.sum().backward()
        assert not micro_batches.step()
        (always + 6 * second).sum().backward()
        assert micro_batches.step()
        assert (always.grad.item(), second.grad.item()) == (1, 6)
        optimizer.zero_grad(set_to_none=set_to_none)


@pytest.mark.parametrize("spec", [gq.DenseSpec("float32"), gq.SparseSpec("float32")])
def test_untouched_member_without_a_declared_shape_gets_no_gradient(spec):
    params = {"a": torch.nn.Parameter(torch.ones(3)), "b": torch.nn.Parameter(torch.ones(4, 2))}
    with gq.AccumulatorGroup({"a": gq.DenseSpec("float32"), "b": spec}) as group:
        group.apply({"a": torch.ones(3)}, local_step=None)
        gqt.assign_grads(params, gqt.take_grad(group, 1))
        assert params["b"].grad is None
        group.apply({"a": torch.ones(3)}, local_step=None)
        gqt.assign_grads(params, group.take(1))
    assert params["b"].grad is None


def test_model_with_merged_gradients_pickles_for_another_process_without_a_warning():
    net = torch.nn.Linear(2, 1)
    micro_batches = gqt.MicroBatchAccumulator(net.parameters(), 1)
    net(torch.ones(1, 2)).sum().backward()
    assert micro_batches.step()
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        multiprocessing.reduction.ForkingPickler.dumps(net)


def test_group_from_module_specs_matches_plain_training():
    class Tied(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.table, self.bags = torch.nn.Embedding(5, 2, sparse=True), torch.nn.EmbeddingBag(4, 2, sparse=True)
            self.again, self.dense, self.unused = self.table, torch.nn.Linear(2, 1), torch.nn.Linear(2, 1)
            self.frozen = torch.nn.Embedding(5, 2).requires_grad_(False)

        def forward(self, ids):
            return self.dense(self.table(ids) + self.again(ids - 1) + self.bags(ids[:, None]) + self.frozen(ids - 1))

    net = Tied()
    specs = gqt.module_specs(net)
    kinds = {name: type(spec).__name__.removesuffix("Spec") for name, spec in specs.items()}
    assert kinds == {"table.weight": "Sparse", "bags.weight": "Sparse"} | {
        f"{layer}.{name}": "Dense" for layer in ("dense", "unused") for name in ("weight", "bias")
    }
    assert {(spec.shape, spec.reduction_type) for spec in specs.values()} >= {((5, 2), "MEAN_BY_COUNT")}
    trained = []
    for in_group in (False, True):
        each = copy.deepcopy(net)
        parameters = dict(each.named_parameters())
        optimizer = torch.optim.SGD(each.parameters(), lr=0.1)
        with gq.AccumulatorGroup(specs) as group:
            for _ in range(3):
                each(torch.tensor([1, 3, 1])).square().sum().backward()
                if in_group:
                    assert gqt.apply_grad(group, parameters, local_step=None)
                    gqt.assign_grads(parameters, group.take(1))
                optimizer.step()
                optimizer.zero_grad()
        trained.append([parameter.detach().numpy() for parameter in each.parameters()])
    for expected, got in zip(*trained, strict=True):
        np.testing.assert_allclose(got, expected, rtol=1e-5)  # Duplicate ids are added in a different order.


@pytest.mark.parametrize(
    ("module", "words"),
    [(torch.ones(1), "expected a torch.nn.Module, got Tensor"), (torch.nn.ReLU(), "at least one parameter, got none"),
     (torch.nn.LazyLinear(1), "run the model once first")],
    ids=["tensor", "nothing", "lazy"],
)  # fmt: skip
def test_module_without_parameters_of_known_shape_is_rejected(module, words):
    with pytest.raises(gq.InvalidArgumentError, match=words):
        gqt.module_specs(module)


def test_default_specs_give_the_gradient_of_the_mean_loss():
    net = torch.nn.Sequential(torch.nn.Embedding(8, 2, sparse=True), torch.nn.Linear(2, 1))
    batches = torch.arange(8).reshape(4, 2)
    with gq.AccumulatorGroup(gqt.module_specs(net)) as group:
        for batch in batches:
            net(batch).mean().backward()
            gqt.apply_grad(group, net)
            net.zero_grad()
        means = gqt.take_grad(group, 4)
    net(batches).mean().backward()
    for name, parameter in net.named_parameters():
        torch.testing.assert_close(means[name].to_dense(), parameter.grad.to_dense())


def test_group_accepts_gradients_of_a_table_tied_to_a_linear_layer():
    net = torch.nn.ModuleDict({"table": torch.nn.Embedding(5, 2, sparse=True), "out": torch.nn.Linear(2, 5)})
    net["out"].weight = net["table"].weight
    with gq.AccumulatorGroup(gqt.module_specs(net)) as group:
        net["out"](net["table"](torch.tensor([1]))).sum().backward()
        assert gqt.apply_grad(group, dict(net.named_parameters()))


def test_old_gradient_of_a_frozen_parameter_is_not_sent():
    net = torch.nn.Linear(2, 1)
    net(torch.ones(2)).sum().backward()
    net.bias.requires_grad_(False)
    with gq.AccumulatorGroup(gqt.module_specs(net)) as group:
        assert gqt.apply_grad(group, dict(net.named_parameters()))


def test_old_gradient_of_a_frozen_table_is_rejected():
    table = torch.nn.Embedding(5, 2, sparse=True)
    table(torch.tensor([1])).sum().backward()
    table.weight.requires_grad_(False)
    with gq.SparseConditionalAccumulator("float32", (5, 2)) as acc:
        with pytest.raises(gq.InvalidArgumentError, match="frozen"):
            gqt.apply_grad(acc, table.weight)
        assert acc.num_accumulated() == 0


def test_zeros_of_another_shape_are_rejected():
    with pytest.raises(gq.InvalidArgumentError, match=r"shape \[3, 2\], got \[5, 5\]"):
        gqt.assign_grads(torch.nn.Parameter(torch.ones(3, 2)), np.zeros((5, 5), np.float32))
