"""`fuse` keeps PyTorch's outputs, gradients and errors, but produces a `.grad` without duplicate ids."""

import copy
import pickle

import numpy as np
import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
nn, tensor = torch.nn, torch.tensor

pytestmark = pytest.mark.filterwarnings("ignore:Sparse invariant checks")

IDS = tensor([[7, 3, 7], [3, 1, 7]])


def twins(kind=nn.EmbeddingBag, **options):
    torch.manual_seed(0)
    plain = kind(10, 5, **{"sparse": True, **options})
    return plain, gqt.fuse(copy.deepcopy(plain))


def ids_of(module):
    return module.weight.grad._indices()[0].tolist()


def assert_same(plain, ours, loss_of):
    losses = [loss_of(one) for one in (plain, ours)]
    torch.testing.assert_close(*losses)
    for loss in losses:
        loss.backward()
    for expected, got in zip(plain.parameters(), ours.parameters(), strict=True):
        torch.testing.assert_close(got.grad.to_dense(), expected.grad.to_dense())


def random_call(rng, mode, dtype, include_last_offset):
    """Return random arguments for an `EmbeddingBag` call, in any supported form. Some bags are empty."""
    count, kind = int(rng.integers(40)), (torch.int64, torch.int32)[rng.integers(2)]
    ids, offsets = tensor(rng.integers(10, size=count), dtype=kind), None
    if rng.random() < 0.3:
        ids = tensor(rng.integers(10, size=(3, count + 1)), dtype=kind).T
    else:
        starts = np.sort([0, *rng.integers(count + 1, size=rng.integers(8)), *[count] * include_last_offset])
        offsets = tensor(starts, dtype=kind)
    weights = tensor(rng.normal(size=ids.shape), dtype=dtype) if mode == "sum" and rng.random() < 0.5 else None
    return ids, offsets, weights


def keyed_like(plain):
    options = {name: getattr(plain, name) for name in ("mode", "include_last_offset", "padding_idx")}
    keyed = gqt.KeyedEmbeddingBag(5, dtype=plain.weight.dtype, **options)
    keyed.assign(torch.arange(10), plain.weight)
    return keyed


@pytest.mark.linux
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize("include_last_offset", [False, True])
@pytest.mark.parametrize("padding_idx", [None, 3])
@pytest.mark.parametrize("mode", ["sum", "mean", "max"])
def test_random_bags_give_pytorchs_outputs_and_gradients(mode, padding_idx, include_last_offset, dtype):
    options = {"mode": mode, "padding_idx": padding_idx, "include_last_offset": include_last_offset, "dtype": dtype}
    plain, fused = twins(**options, sparse=mode != "max")
    keyed, rng = keyed_like(plain), np.random.default_rng(0)
    for _ in range(25):
        ids, offsets, weights = random_call(rng, mode, dtype, include_last_offset)
        outputs = [one(ids, offsets, per_sample_weights=weights) for one in (plain, fused, keyed)]
        assert torch.equal(outputs[1], outputs[0])
        torch.testing.assert_close(outputs[2], outputs[0])
        slope = torch.randn(outputs[0].shape[::-1], dtype=dtype).T
        for module, output in zip((plain, fused, keyed), outputs, strict=True):
            module.zero_grad()
            output.backward(slope)
        expected, touched = plain.weight.grad.to_dense(), sorted({*ids.ravel().tolist()} - {padding_idx})
        torch.testing.assert_close(fused.weight.grad.to_dense(), expected)
        torch.testing.assert_close(keyed.weight.grad.rows, expected[touched])
        assert keyed.weight.grad.ids.tolist() == touched
        assert mode == "max" or ids_of(fused) == touched


def test_gradient_stays_merged_across_repeated_calls_and_backward_passes():
    plain, fused = twins(mode="sum")
    assert_same(plain, fused, lambda bag: (bag(IDS) * bag(IDS + 2)).sum())
    assert ids_of(fused) == [1, 3, 5, 7, 9]
    assert_same(plain, fused, lambda bag: bag(IDS - 1).mul_(3).sum() + bag(IDS).sum())
    assert ids_of(fused) == [0, 1, 2, 3, 5, 6, 7, 9]


def test_clipping_gives_the_same_merged_gradient():
    plain, fused = twins(mode="sum")
    for bag in plain, fused:
        bag(IDS).sum().backward()
        torch.testing.assert_close(gqt.clip_grad_norm_(bag.parameters(), 1.0), tensor(5.0 * (1 + 4 + 9)).sqrt())
        assert (bag.weight.grad.is_coalesced(), ids_of(bag)) == (True, [1, 3, 7])
    assert torch.equal(fused.weight.grad.values(), plain.weight.grad.values())


def test_negative_padding_idx_can_be_set_after_fusing():
    plain, fused = twins()
    plain.padding_idx = fused.padding_idx = -3
    assert_same(plain, fused, lambda bag: bag(IDS).sum())
    assert ids_of(fused) == [1, 3]


def test_ids_and_weights_may_be_overwritten_before_the_backward_pass():
    ids, weights, (_, fused) = IDS.clone(), torch.ones(2, 3), twins(mode="sum")
    loss = fused(ids, per_sample_weights=weights).sum()
    ids.zero_(), weights.zero_()
    loss.backward()
    assert (ids_of(fused), fused.weight.grad._values()[:, 0].tolist()) == ([1, 3, 7], [1, 2, 3])


def test_model_keeps_its_class_and_state_and_its_copies_are_fused():
    model = nn.Sequential(nn.EmbeddingBag(10, 5, sparse=True), nn.Linear(5, 1))
    before = repr(model), list(model.state_dict()), list(map(id, model.parameters()))
    assert gqt.fuse(gqt.fuse(model)) is model
    assert (repr(model), list(model.state_dict()), list(map(id, model.parameters()))) == before
    for one in copy.deepcopy(model), pickle.loads(pickle.dumps(model)):
        one(IDS).sum().backward()
        assert (type(one[0]), ids_of(one[0]), model[0].weight.grad) == (nn.EmbeddingBag, [1, 3, 7], None)


@pytest.mark.parametrize("is_global", [False, True])
def test_user_forward_hooks_affect_the_output_and_the_gradient(is_global):
    plain, _ = twins(mode="sum")
    ours = copy.deepcopy(plain)
    registers = [plain.register_forward_hook, ours.register_forward_hook]
    handles = [
        register(lambda module, args, output: output.sin())
        for register in ([nn.modules.module.register_module_forward_hook] if is_global else registers)
    ]
    try:
        assert_same(plain, gqt.fuse(ours), lambda bag: bag(IDS).sum())
    finally:
        handles[0].remove()
    assert is_global or ids_of(ours) == [1, 3, 7]


class Shifted(nn.EmbeddingBag):
    def forward(self, ids, shift):
        return super().forward(ids + shift.sum())


def with_weights_to_learn(bag):
    weights = torch.ones(2, 3, requires_grad=True)
    loss = bag(IDS, per_sample_weights=weights).sum()
    return loss + torch.autograd.grad(loss, weights, retain_graph=True)[0].sum()


def nested(bag):
    return bag(torch.nested.nested_tensor([IDS[0], IDS[1, :2]], layout=torch.jagged)).sum()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "loss_of"),
    [
        ({"dtype": torch.bfloat16}, lambda bag: bag(IDS).sum()),
        ({"max_norm": 0.5}, lambda bag: bag(IDS).sum()),
        ({"sparse": False}, lambda bag: bag(IDS).sum()),
        ({"kind": Shifted}, lambda bag: bag(IDS, tensor([2, -1])).sum()),
        ({"mode": "sum"}, with_weights_to_learn),
        ({}, nested),
        ({}, lambda bag: torch.compile(bag, backend="aot_eager", fullgraph=True)(IDS).sum()),
        ({}, lambda bag: torch.compile(lambda: bag(IDS.ravel(), tensor([0, 2])).sin(), backend="aot_eager")().sum()),
    ],
    ids=["bfloat16", "max_norm", "dense", "subclass", "learned weights", "nested", "compiled", "compiled caller"],
)
def test_unsupported_cases_fall_back_to_pytorch(options, loss_of):
    plain, fused = twins(**options)
    assert_same(plain, fused, loss_of)
    assert fused.weight.grad.layout is plain.weight.grad.layout


def test_warns_if_no_bag_is_sparse(caplog):
    gqt.fuse(nn.ModuleList([nn.EmbeddingBag(1, 1), nn.EmbeddingBag(1, 1, sparse=True)])), gqt.fuse(nn.Linear(1, 1))
    assert not caplog.text
    gqt.fuse(nn.EmbeddingBag(1, 1))
    assert "no EmbeddingBag of the model has sparse=True" in caplog.text


def test_frozen_bags_and_calls_without_gradients_work():
    plain, fused = twins()
    for block in torch.no_grad, torch.inference_mode:
        with block():
            assert torch.equal(fused(IDS), plain(IDS))
    assert not fused.requires_grad_(False)(IDS).requires_grad


@pytest.mark.parametrize("use_reentrant", [False, True])
def test_activation_checkpoints_work(use_reentrant):
    from torch.utils.checkpoint import checkpoint

    plain, fused = twins()
    one = torch.ones((), requires_grad=True)
    assert_same(plain, fused, lambda bag: checkpoint(lambda x: (bag(IDS) * x).sum(), one, use_reentrant=use_reentrant))
    assert ids_of(fused) == [1, 3, 7]


def test_gradient_penalty_matches_a_dense_embedding():
    _, fused = twins(dtype=torch.float64)
    dense = nn.Embedding.from_pretrained(fused.weight.detach(), freeze=False)
    for module, output in (fused, fused(IDS)), (dense, dense(IDS).mean(1)):
        (slope,) = torch.autograd.grad(output.pow(3).sum(), module.weight, create_graph=True)
        slope.to_dense().square().sum().backward()
    torch.testing.assert_close(fused.weight.grad.to_dense(), dense.weight.grad)


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
@pytest.mark.parametrize(("ids", "offsets"), [([1, 10], [0]), ([1, -1], [0]), ([1, 2], [1]), ([1, 2], [0, 3])])
def test_out_of_range_ids_and_invalid_offsets_raise_as_in_pytorch(ids, offsets, dtype):
    errors = []
    for bag in twins(dtype=dtype):
        with pytest.raises(RuntimeError) as caught:
            bag(tensor(ids), tensor(offsets))
        errors.append((caught.type, str(caught.value)))
    assert errors[0] == errors[1]


def test_decreasing_offsets_and_non_module_arguments_are_rejected():
    with pytest.raises(RuntimeError, match="offsets: must not decrease, got 1 after 2 at index 2"):
        twins(dtype=torch.float64)[1](tensor([1, 2, 3]), offsets=tensor([0, 2, 1]))
    with pytest.raises(gq.InvalidArgumentError, match=r"expected a torch\.nn\.Module, got list"):
        gqt.fuse([])


def test_replica_of_a_fused_model_gives_the_same_loss_and_gradients():
    model = nn.Sequential(twins()[1])
    _, params = gqt.make_parameters(model, gq.optim.SGD(0.1))
    assert_same(model, gqt.make_replica(model, params), lambda one: one(IDS).square().sum())


def ids_of_its_gradient(model, ids):
    (grad,) = torch.autograd.grad(model(ids).sum(), model.weight)
    return model(ids).sum(), grad._indices()[0].tolist()


@pytest.mark.linux
def test_pool_without_workers_uses_the_model_as_it_is():
    for model in twins():
        expected = ids_of_its_gradient(model, IDS)[1]
        with gqt.WorkerPool(model, 0) as pool:
            assert [step.outputs for step in pool.backward(ids_of_its_gradient, [IDS])] == [[expected]]
        assert ids_of_its_gradient(model, IDS)[1] == expected


@pytest.mark.linux
def test_pool_workers_are_fused_even_if_the_model_is_not():
    for model in twins():
        hooks = dict(model._forward_hooks)
        with gqt.WorkerPool(model, 1, batches_per_step=1) as pool:
            assert [step.outputs for step in pool.backward(ids_of_its_gradient, [IDS])] == [[[1, 3, 7]]]
        assert model._forward_hooks == hooks
