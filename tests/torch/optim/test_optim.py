"""`gradquorum.torch.optim` matches `torch.optim` on random models and programs."""

import copy
import importlib
import io
import pickle

import numpy as np
import pytest

import gradquorum as gq
from tests.interpreters import TORCH, run_python

torch = pytest.importorskip("torch")
optim = pytest.importorskip("gradquorum.torch.optim")
abilities = pytest.importorskip("tests.torch.abilities")

pytestmark = pytest.mark.filterwarnings("ignore:Sparse invariant checks")

NAMES = ["SGD", "Adagrad", "SparseAdam", "RowWiseAdagrad"]


class PlainRowWiseAdagrad(torch.optim.Optimizer):
    """A reference implementation that applies the formula row by row."""

    def __init__(self, params, lr=1e-2, eps=1e-8, weight_decay=0, maximize=False):
        super().__init__(params, {"lr": lr, "eps": eps, "weight_decay": weight_decay, "maximize": maximize})

    @torch.no_grad()
    def step(self, closure=None):
        with torch.enable_grad():
            loss = closure and closure()
        for group in self.param_groups:
            for p in (p for p in group["params"] if p.grad is not None):
                sums = self.state[p].setdefault("sum", p.new_zeros(p.shape[:1]))
                grad = p.grad.coalesce() if p.grad.is_sparse else p.grad
                rows = zip(grad.indices()[0], grad.values(), strict=True) if grad.is_sparse else None
                for row, g in rows or (enumerate(grad) if p.ndim else [(..., grad)]):
                    sums[row] += g.square().mean()
                    p[row] *= 1 - group["lr"] * group["weight_decay"]
                    p[row] -= group["lr"] * (-g if group["maximize"] else g) / (sums[row].sqrt() + group["eps"])
        return loss


def theirs(name):
    return PlainRowWiseAdagrad if name == "RowWiseAdagrad" else getattr(torch.optim, name)


def sparse(ids, values, shape):
    return torch.sparse_coo_tensor(torch.as_tensor(ids, dtype=torch.int64)[None], values, shape, check_invariants=False)


def random_parameter(rng, dense):
    shape = [(7,), (30, 1), (12, 5), (9, 2, 3), (40, 16), ()][rng.integers(5 + dense)]
    values = torch.tensor(rng.standard_normal(shape))
    return torch.nn.Parameter(values.mT.contiguous().mT if dense and len(shape) > 1 and rng.random() < 0.3 else values)


def random_gradient(rng, parameter, dense):
    shape, form = parameter.shape, rng.integers(5)
    if form == 0:
        return None
    if dense:
        return torch.tensor(rng.standard_normal(shape))
    ids = rng.integers(0, shape[0], 0 if form == 1 else rng.integers(1, 50))
    values = torch.tensor(rng.standard_normal((len(ids), *shape[1:])))
    grad = sparse(ids, values[:1].expand_as(values) if form == 2 else values, shape)
    return grad.coalesce() if form == 3 else grad


def random_options(rng, name, dense):
    choices = {"lr": [0.5, 0.01, torch.tensor(0.25, dtype=torch.float64)], "maximize": [False, False, True]}
    choices |= {
        "SGD": {"momentum": [0, 0, 0.9], "weight_decay": [0, 0, 0.1 * dense]},
        "Adagrad": {"lr_decay": [0, 0.1], "eps": [1e-10, 0.1], "weight_decay": [0, 0, 0.1 * dense]},
        "SparseAdam": {"betas": [(0.9, 0.999), (0.0, 0.5)], "eps": [1e-8, 0.1]},
        "RowWiseAdagrad": {"eps": [1e-8, 0.1], "weight_decay": [0, 0.1]},
    }[name]
    return {option: values[rng.integers(len(values))] for option, values in choices.items()}


def run_program(seed, name, kinds):
    """Train a random model, and load its state into the second optimizer class halfway. Return the results."""
    rng, events = np.random.default_rng(seed), []
    is_dense = [False, name != "SparseAdam", False]
    lists = [[random_parameter(rng, dense) for _ in range(rng.integers(1, 4))] for dense in is_dense]
    options = [random_options(rng, name, dense) for dense in is_dense]

    def make(kind, num_groups):
        groups = [{"params": params, **copy.deepcopy(more)} for params, more in zip(lists, options, strict=True)]
        optimizer = kind(groups[:num_groups], **({"initial_accumulator_value": 0.5} if name == "Adagrad" else {}))
        optimizer.register_step_pre_hook(lambda *_: events.append("before"))
        optimizer.register_step_post_hook(lambda *_: events.append("after"))
        return optimizer, groups[num_groups:]

    def closure():
        for params, dense in zip(lists, is_dense, strict=True):
            for parameter in params:
                parameter.grad = random_gradient(rng, parameter, dense)
        events.append(torch.is_grad_enabled())
        return len(events)

    optimizer, later = make(kinds[0], 2)
    for step in range(12):
        if step == 2:
            optimizer.add_param_group(*later)
            if name == "Adagrad" and not abilities.adagrad_steps_added_groups():
                optimizer.state.update(theirs(name)(lists[2], initial_accumulator_value=0.5).state)
        if step == 6:
            file = io.BytesIO()
            torch.save(optimizer.state_dict(), file)
            optimizer, _ = make(kinds[1], 3)
            optimizer.load_state_dict(torch.load(io.BytesIO(file.getvalue())))
            scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
        with torch.no_grad():
            events.append(optimizer.step(closure))
        if step >= 6:
            scheduler.step()
        optimizer.zero_grad()
    return events, lists, optimizer.state_dict()["state"]


@pytest.mark.parametrize("order", ["ours", "theirs then ours", "ours then theirs"])
@pytest.mark.parametrize("name", NAMES)
@pytest.mark.filterwarnings("ignore:Validating sparse tensor")  # `torch.load` warns about SGD's sparse momentum.
def test_random_programs_match_pytorch(name, order):
    kinds = {"ours": getattr(optim, name), "theirs": theirs(name)}
    for seed in range(12):
        events, *ours = run_program(seed, name, [kinds[order.split()[0]], kinds[order.split()[-1]]])
        expected_events, *expected = run_program(seed, name, [kinds["theirs"]] * 2)
        assert events == expected_events
        torch.testing.assert_close(ours, expected, rtol=1e-11, atol=1e-11, msg=lambda text, n=seed: f"seed {n}: {text}")


def table_with_gradient(dtype=torch.float32, ids=(3, 1, 3), strided=False):
    generator = torch.Generator().manual_seed(0)
    values = torch.randn(6, 20, generator=generator).to(dtype)
    parameter = torch.nn.Parameter(values.T.contiguous().T if strided else values)
    parameter.grad = sparse(ids, torch.randn(len(ids), 20, generator=generator).to(dtype), (6, 20))
    return parameter


@pytest.mark.parametrize("name", NAMES)
def test_step_in_float32_is_fused_and_differs_by_rounding_only(name, monkeypatch):
    ours, expected = table_with_gradient(), table_with_gradient()
    monkeypatch.setattr(getattr(optim, name), "_step_unfused", lambda *_: pytest.fail("left to PyTorch"))
    getattr(optim, name)([ours], lr=0.1).step()
    theirs(name)([expected], lr=0.1).step()
    torch.testing.assert_close(ours, expected, rtol=0, atol=3e-7)
    assert torch.equal(ours[[0, 2, 4, 5]], table_with_gradient()[[0, 2, 4, 5]])
    assert not ours.grad.is_coalesced()  # The step does not modify the gradient.


@pytest.mark.parametrize("name", NAMES[:3])
@pytest.mark.parametrize("odd", [{"dtype": torch.bfloat16}, {"strided": True}], ids=["bfloat16", "strided"])
def test_bfloat16_and_strided_parameters_are_bitwise_identical_to_pytorch(name, odd):
    ours, expected = table_with_gradient(**odd), table_with_gradient(**odd)
    getattr(optim, name)([ours], lr=0.1).step()
    theirs(name)([expected], lr=0.1).step()
    assert torch.equal(ours, expected)


@pytest.mark.parametrize("name", ["SparseAdam", "RowWiseAdagrad"])
@pytest.mark.parametrize("is_dense", [False, True])
def test_weight_decay_shrinks_touched_rows_only_with_and_without_the_kernels(name, is_dense):
    results = []
    for strided, weight_decay in [(False, 0), (False, 2.0), (True, 2.0)]:
        results.append(table_with_gradient(torch.float64, strided=strided))
        if is_dense:
            results[-1].grad = results[-1].grad.to_dense()
        getattr(optim, name)(results[-1:], lr=0.1, weight_decay=weight_decay).step()
    touched = torch.tensor([1.0] * 6 if is_dense else [0.0, 1, 0, 1, 0, 0])[:, None]
    expected = results[0] - 0.2 * table_with_gradient(torch.float64) * touched
    torch.testing.assert_close(results[1:], [expected, expected], rtol=1e-13, atol=1e-13)


@pytest.mark.parametrize("strided", [False, True])
def test_sparse_adam_matches_adamw_on_dense_gradients(strided):
    ours, expected = (table_with_gradient(torch.float64, strided=strided) for _ in range(2))
    options = {"lr": 0.1, "eps": 0.01, "weight_decay": 0.3}
    optimizers = optim.SparseAdam([ours], **options), torch.optim.AdamW([expected], **options)
    for _ in range(5):
        for parameter, optimizer in zip((ours, expected), optimizers, strict=True):
            parameter.grad = parameter.detach().sin()
            optimizer.step()
    torch.testing.assert_close(ours, expected, rtol=1e-13, atol=1e-13)


def test_sparse_adam_keeps_its_weight_decay_when_it_loads_a_state_without_one():
    optimizer = optim.SparseAdam([table_with_gradient()], weight_decay=0.5)
    optimizer.load_state_dict(torch.optim.SparseAdam([table_with_gradient()]).state_dict())
    assert optimizer.param_groups[0]["weight_decay"] == 0.5


@pytest.mark.parametrize("strided", [False, True])
def test_sparse_adam_ignores_a_groups_weight_decay_as_pytorch_does(strided, caplog):
    ours, expected = (table_with_gradient(torch.float64, strided=strided) for _ in range(2))
    for module, table in (optim, ours), (torch.optim, expected):
        optimizer = module.SparseAdam([{"params": [table], "weight_decay": 0.5}])
        optimizer.step()
        optimizer.load_state_dict(optimizer.state_dict())
        optimizer.step()
    torch.testing.assert_close(ours, expected, rtol=1e-13, atol=1e-13)
    assert not caplog.messages


@pytest.mark.parametrize(("given", "in_group"), [(0, 0.5), (0.1, 0.5), (0, None), (0.1, None)])
def test_sparse_adam_that_was_given_a_weight_decay_applies_the_groups(given, in_group):
    ours, expected = table_with_gradient(), table_with_gradient()
    optimizer = optim.SparseAdam([{"params": [ours], "weight_decay": in_group}], weight_decay=given)
    for one in 2 * [optimizer, optim.SparseAdam([expected], weight_decay=in_group or 0)]:
        one.step()
    assert torch.equal(ours, expected)


def test_sparse_adam_takes_the_weight_decay_of_a_loaded_state_or_raises():
    ours, expected = table_with_gradient(), table_with_gradient()
    saved, without = optim.SparseAdam([expected], weight_decay=0.5), optim.SparseAdam([ours])
    state = saved.state_dict()
    # `torch.distributed.checkpoint` needs the same keys in every state, and these are those of all releases.
    for one in state, without.state_dict():
        assert one["param_groups"][0].keys() == {"params", "lr", "betas", "eps", "maximize", "weight_decay"}
    with pytest.raises(gq.InvalidArgumentError, match="pass weight_decay=0 to the constructor"):
        without.load_state_dict(state)
    assert without.param_groups[0]["weight_decay"] == 0
    loaded = optim.SparseAdam([ours], weight_decay=0)
    loaded.load_state_dict(state)
    loaded.step(), saved.step()
    assert torch.equal(ours, expected)


def test_sparse_adam_gives_an_added_group_a_weight_decay_for_loggers():
    optimizer = optim.SparseAdam([table_with_gradient()])
    optimizer.add_param_group({"params": [table_with_gradient()]})
    assert [group["weight_decay"] for group in optimizer.param_groups] == [0, 0]


@pytest.mark.parametrize(
    ("module", "options", "in_group", "expected"),
    [
        (torch.optim, {}, 0.5, 0),
        (optim, {}, 0.5, 0),
        (optim, {"weight_decay": 0}, 0.5, 0.5),
        (optim, {"weight_decay": 0}, None, 0),
    ],
)
def test_sparse_adam_decays_a_table_on_ray_as_in_one_process(module, options, in_group, expected):
    row_optimizer = pytest.importorskip("gradquorum.torch.workers.pool.ray.optimizers").row_optimizer
    optimizer = module.SparseAdam([{"params": [table_with_gradient()], "weight_decay": in_group}], **options)
    assert row_optimizer("table", optimizer, optimizer.param_groups[0]).weight_decay == expected


@pytest.mark.parametrize("name", [*NAMES, "Adam"])
@pytest.mark.parametrize("value", [3, None, torch.ones(2)], ids=["number", "None", "tensor"])
def test_programs_own_entry_in_the_state_is_copied_and_saved(name, value, tmp_path):
    model = torch.nn.ParameterList([table_with_gradient()])
    optimizer = getattr(optim, name)(model.parameters())
    optimizer.step()
    optimizer.state["num_tokens"] = value
    gq.torch.save_checkpoint(tmp_path, model, optimizer)
    loaded = getattr(optim, name)(model.parameters())
    gq.torch.load_checkpoint(tmp_path, model, loaded)
    for other in copy.deepcopy(optimizer), pickle.loads(pickle.dumps(optimizer)), loaded:
        torch.testing.assert_close(other.state["num_tokens"], value)


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("outside", [-1, 6])
def test_out_of_range_id_raises_and_changes_no_table_or_state(name, outside):
    good, bad = table_with_gradient(), table_with_gradient(ids=(0, outside))
    optimizer = getattr(optim, name)([good, bad])
    before = copy.deepcopy(optimizer.state_dict())
    with pytest.raises(gq.InvalidArgumentError, match=r"from 0 to 5 .* shape \[6, 20\], got"):
        optimizer.step()
    torch.testing.assert_close([good, bad], [table_with_gradient()] * 2, rtol=0, atol=0)
    torch.testing.assert_close(optimizer.state_dict()["state"], before["state"], rtol=0, atol=0)


@pytest.mark.parametrize("name", NAMES[1:])
def test_state_from_a_smaller_table_raises_and_changes_no_table(name):
    old = getattr(optim, name)([table_with_gradient(), table_with_gradient()])
    old.step()
    same, grown = (
        table_with_gradient(),
        torch.nn.Parameter(torch.zeros(8, 20, dtype=old.param_groups[0]["params"][0].dtype)),
    )
    grown.grad = torch.ones_like(grown)
    optimizer = getattr(optim, name)([same, grown])
    optimizer.load_state_dict(old.state_dict())
    with pytest.raises(gq.InvalidArgumentError, match=r"expected a state of shape \[8.*got \[6"):
        optimizer.step()
    assert torch.equal(same, table_with_gradient())
    assert not grown.any()


def test_names_we_do_not_replace_are_reexported_from_pytorch():
    assert (optim.RMSprop, optim.lr_scheduler) == (torch.optim.RMSprop, torch.optim.lr_scheduler)
    assert not hasattr(optim, "Adamm")
    assert optim.__path__ != torch.optim.__path__
    starred = {}
    exec("from gradquorum.torch.optim import *", starred)
    ours = [*NAMES, "Adam", "AdamW"]
    expected = {name: getattr(optim if name in ours else torch.optim, name) for name in torch.optim.__all__ + ours}
    assert all(expected[name].__module__ == optim.__name__ for name in ours)
    assert starred.keys() - {"__builtins__"} == expected.keys() <= set(dir(optim))
    assert all(starred[name] is vars(optim)[name] is value for name, value in expected.items())


@pytest.mark.parametrize("name", ["lr_scheduler", "swa_utils", "optimizer", "rmsprop"])
def test_submodules_are_reexported_from_pytorch(name):
    found = {}
    exec(f"import gradquorum.torch.optim.{name} as one; from gradquorum.torch.optim import {name} as other", found)
    assert found["one"] is found["other"] is importlib.import_module(f"torch.optim.{name}")
    assert found["one"].__spec__.name == f"torch.optim.{name}"


def test_submodules_export_our_classes_without_modifying_pytorch():
    from gradquorum.torch.optim.adagrad import Adagrad, adagrad
    from gradquorum.torch.optim.sgd import SGD
    from gradquorum.torch.optim.sparse_adam import SparseAdam

    assert (SGD, Adagrad, SparseAdam) == (optim.SGD, optim.Adagrad, optim.SparseAdam)
    original = importlib.import_module("torch.optim.adagrad")
    assert (original.adagrad, original.Adagrad) == (adagrad, torch.optim.Adagrad)
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("gradquorum.torch.optim.adamm")


@pytest.mark.parametrize("name", NAMES)
def test_qualname_differs_from_pytorchs_but_the_name_is_the_same(name):
    kind = getattr(optim, name)
    assert not hasattr(torch.optim, kind.__qualname__)  # Otherwise, LightningCLI finds `--optimizer SGD` ambiguous.
    assert getattr(optim, kind.__qualname__) is pickle.loads(f"c{optim.__name__}\n{name}\n.".encode()) is kind
    assert kind.__name__ == name


WITH_PYKEEN = """
from gradquorum.torch.optim.lr_scheduler import StepLR
from gradquorum.torch import optim
import torch
from pykeen.optimizers import optimizer_resolver
from pykeen.pipeline import pipeline

assert StepLR is torch.optim.lr_scheduler.StepLR
assert optimizer_resolver.lookup("adagrad") is torch.optim.Adagrad

def train(kind):  # Nations comes with pykeen
    result = pipeline(
        dataset="Nations", model="TransE", optimizer=kind, optimizer_kwargs={"lr": 0.1}, clear_optimizer=False,
        training_kwargs={"num_epochs": 2, "batch_size": 1024}, random_seed=0, device="cpu", use_tqdm=False,
    )
    assert type(result.training_loop.optimizer) is kind
    return result.losses

torch.testing.assert_close(train(optim.Adagrad), train(torch.optim.Adagrad), rtol=1e-3, atol=0)
for kind in (optim.SGD, optim.SparseAdam, optim.RowWiseAdagrad):
    train(kind)
"""


@pytest.mark.long
@pytest.mark.extra_libraries
def test_pykeen_imported_after_gradquorum_trains_with_our_optimizers(tmp_path):
    if importlib.util.find_spec("pykeen") is None:
        pytest.skip("needs pykeen")
    run_python("-c", WITH_PYKEEN, preload=TORCH, variables={"PYSTOW_HOME": tmp_path, "HOME": tmp_path})


def test_pytorch_errors_are_still_raised_and_precede_any_fused_update():
    plain, decayed = table_with_gradient(), table_with_gradient()
    optimizer = optim.Adagrad([{"params": [plain]}, {"params": [decayed], "weight_decay": 0.1}])
    with pytest.raises(RuntimeError, match="weight_decay option is not compatible with sparse gradients"):
        optimizer.step()
    assert torch.equal(plain, table_with_gradient())
    for name in NAMES:
        with pytest.raises(ValueError, match=r"learning rate|lr"):
            getattr(optim, name)([plain], lr=-1)


@pytest.mark.parametrize("name", NAMES)
def test_autograd_detects_an_update_of_a_saved_parameter(name):
    parameter = table_with_gradient()
    loss = parameter.square().sum()
    getattr(optim, name)([parameter]).step()
    with pytest.raises(RuntimeError, match="modified by an inplace operation"):
        loss.backward()


@pytest.mark.parametrize("name", NAMES)
def test_grad_scaler_unscales_and_skips_overflows(name):
    results = []
    for kind in (getattr(optim, name), theirs(name)):
        table = torch.nn.Embedding.from_pretrained(table_with_gradient().detach(), freeze=False, sparse=True)
        optimizer, scaler = kind(table.parameters(), lr=0.1), torch.amp.GradScaler("cpu")
        for factor in (1.0, float("inf"), 2.0):
            scaler.scale(table(torch.tensor([4, 0, 4])).sum() * factor).backward()
            scaler.step(optimizer)
            scaler.update()
            optimizer.zero_grad()
        results.append(table.weight)
    torch.testing.assert_close(*results)
    assert results[0].isfinite().all()


def train_with_scaler(optimizer):
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    scaler = torch.amp.GradScaler("cpu")
    for factor in (1.0, float("inf"), 2.0):
        scaler.scale(sum(parameter.square().sum() for parameter in parameters) * factor).backward()
        scaler.step(optimizer)
        scaler.update()
        optimizer.zero_grad()
    return parameters


def two_groups(**second):
    return [{"params": [torch.nn.Parameter(torch.ones(2, 3))], **options} for options in ({}, second)]


@pytest.mark.parametrize("name", NAMES[:2])
@pytest.mark.parametrize("made", [False, True])
@pytest.mark.parametrize("loaded", [False, True])
@pytest.mark.parametrize("second", [False, True])
def test_grad_scaler_works_with_any_mix_of_fused_and_unfused_groups(name, made, loaded, second):
    optimizer = getattr(optim, name)(two_groups(), fused=made)
    optimizer.load_state_dict(theirs(name)(two_groups(fused=second), lr=0.1, fused=loaded).state_dict())
    torch.testing.assert_close(train_with_scaler(optimizer), train_with_scaler(theirs(name)(two_groups(), lr=0.1)))
    # In old versions of PyTorch, Adagrad lacks this attribute.
    is_supported = hasattr(theirs(name)(two_groups(), fused=True), "_step_supports_amp_scaling")
    assert optimizer._step_supports_amp_scaling == (is_supported and made and loaded and second)


@pytest.mark.parametrize("name", NAMES[2:])
def test_grad_scaler_works_after_loading_fused_groups_into_a_class_without_fused(name):
    optimizer, plain = (getattr(optim, name)(two_groups(), lr=0.1) for _ in range(2))
    state = optimizer.state_dict()
    optimizer.load_state_dict({**state, "param_groups": [{**one, "fused": True} for one in state["param_groups"]]})
    torch.testing.assert_close(train_with_scaler(optimizer), train_with_scaler(plain))


def row_wise_steps(optimizer, num_steps, value=2.0**-13, ids=(1,)):
    """Update row 1 with a constant gradient. Return the size of the last update, and the row's state."""
    [parameter] = optimizer.param_groups[0]["params"]
    parameter.grad = sparse(ids, torch.full((len(ids), 4), value, dtype=parameter.dtype), (2, 4))
    for _ in range(num_steps):
        parameter.detach().zero_()
        optimizer.step()
    return -parameter[1, 0].item(), optimizer.state[parameter]["sum"][1].item()


def row_wise(dtype):
    return optim.RowWiseAdagrad([torch.nn.Parameter(torch.zeros(2, 4, dtype=dtype))], lr=1.0, eps=0.0)


@pytest.mark.parametrize("dtype", [torch.float16, torch.bfloat16], ids=str)
class TestRowWiseAdagradInHalfPrecision:
    def test_state_keeps_small_squares_across_save_and_load(self, dtype):
        first, second = row_wise(dtype), row_wise(dtype)
        row_wise_steps(first, 301)
        second.load_state_dict(first.state_dict())
        assert row_wise_steps(second, 99) == (torch.tensor(1 / 20, dtype=dtype).item(), 400 * 2.0**-26)

    def test_duplicate_ids_and_squares_do_not_overflow(self, dtype):
        assert row_wise_steps(row_wise(dtype), 4, 2.0**15, ids=(1, 1)) == (0.5, 2.0**34)

    @pytest.mark.parametrize("how", ["state_dict", "pickle"])
    def test_half_precision_state_is_upcast_on_load(self, dtype, how):
        old, new = row_wise(dtype), row_wise(dtype)
        old.state[old.param_groups[0]["params"][0]]["sum"] = torch.full((2,), 4096, dtype=dtype)
        if how == "pickle":
            new = pickle.loads(pickle.dumps(old))
        else:
            new.load_state_dict(old.state_dict())
        assert row_wise_steps(new, 3, 1.0)[1] == 4099

    def test_load_hooks_can_replace_the_state_and_see_it_unrounded(self, dtype):
        optimizer, seen = row_wise(dtype), []
        state = {0: {"sum": torch.full((2,), 4097.0)}}
        optimizer.register_load_state_dict_pre_hook(lambda _, loaded: {**loaded, "state": state})
        optimizer.register_load_state_dict_post_hook(lambda one: seen.append(one.state_dict()["state"][0]["sum"][0]))
        optimizer.load_state_dict(optimizer.state_dict())
        assert [one.item() for one in seen] == [4097]


@pytest.mark.parametrize("name", NAMES)
def test_optimizer_is_copied_and_pickled_with_its_state(name):
    optimizer = getattr(optim, name)([table_with_gradient()], lr=0.1)
    optimizer.step()
    twins = [optimizer, copy.deepcopy(optimizer), pickle.loads(pickle.dumps(optimizer))]
    parameters = [twin.param_groups[0]["params"][0] for twin in twins]
    for twin, parameter in zip(twins, parameters, strict=True):
        parameter.grad = table_with_gradient().grad
        twin.step()
    assert all(torch.equal(parameter, parameters[0]) for parameter in parameters)


def test_gradient_aliasing_the_parameter_is_read_before_the_update():
    parameter = torch.nn.Parameter(torch.arange(4.0).reshape(2, 2))
    parameter.grad = sparse([1], parameter.detach()[:1], (2, 2))
    optim.SGD([parameter], lr=1.0).step()
    assert parameter.tolist() == [[0.0, 1.0], [2.0, 2.0]]


@pytest.mark.slow
def test_step_works_inside_a_compiled_function():
    ours, expected = table_with_gradient(), table_with_gradient()
    optimizer = optim.Adagrad([ours])
    torch.compile(lambda: optimizer.step(), backend="eager")()
    optim.Adagrad([expected]).step()
    assert torch.equal(ours, expected)


def test_optim_is_an_attribute_of_gradquorum_torch_and_subclasses_pytorch():
    assert gq.torch.optim is optim
    assert issubclass(optim.Adagrad, torch.optim.Adagrad)
