"""Tables on the CPU train beside layers on another device. PyTorch's `lazy` device stands in for a GPU."""

import copy

import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
backend = pytest.importorskip("torch._lazy.ts_backend")
nn = torch.nn
pytestmark = pytest.mark.linux

NUM_STEPS = 5
MAX_NORM = 0.1
CLIPPERS = {
    "unclipped": lambda _: None,
    "value": lambda parameters: nn.utils.clip_grad_value_(parameters, 0.01),
    "norm": lambda parameters: nn.utils.clip_grad_norm_(parameters, MAX_NORM).item(),
    "our_norm": lambda parameters: gqt.clip_grad_norm_(parameters, MAX_NORM).item(),
}


@pytest.fixture(scope="session", autouse=True)
def lazy_device():
    backend.init()  # A second call would raise.


def new_table(**options):
    torch.manual_seed(0)
    return nn.Embedding(33_000, 8, **options)


def train(table, kind, clipping, *, is_table_first=True):
    """Train a table and a lazy head with one optimizer. Return the touched rows, the head's weight and the norms."""
    torch.compiler.reset()
    gqt.explain(clear=True)
    torch.manual_seed(1)
    head = nn.Linear(8, 1).to("lazy")
    # The total norm is on the device of the first parameter.
    parameters = [table.weight, *head.parameters()][:: 1 if is_table_first else -1]
    optimizer = kind(parameters, lr=0.05)
    norms = []
    for step in range(NUM_STEPS):
        optimizer.zero_grad()
        head(table(torch.arange(4) + 2 * step).to("lazy")).square().sum().backward()
        norms.append(CLIPPERS[clipping](parameters))
        optimizer.step()
        torch._lazy.mark_step()
    assert head.weight.device.type == "lazy" and all(norm is None or norm > MAX_NORM for norm in norms)
    return table(torch.arange(16)).detach(), head.weight.detach().cpu(), norms


def assert_same_and_sparse(result, expected):
    torch.testing.assert_close(result, expected, rtol=1e-5, atol=1e-6)
    explanation = gqt.explain()
    [table] = explanation.tables + explanation.keyed_tables
    assert table.num_quick_steps >= NUM_STEPS - 1, explanation


@pytest.mark.parametrize(
    ("clipping", "is_table_first"), [("unclipped", True), ("value", True), ("norm", True), ("norm", False)]
)
@pytest.mark.parametrize("name", ["SGD", "Adagrad", "Adam", "AdamW"])
def test_dense_table_gets_pytorchs_results_with_sparse_updates(name, clipping, is_table_first):
    options = {"clipping": clipping, "is_table_first": is_table_first}
    expected = train(new_table(), getattr(torch.optim, name), **options)
    assert_same_and_sparse(train(gqt.sparsify(new_table()), getattr(gqt.optim, name), **options), expected)
    with gqt.enable(quiet=True):
        assert_same_and_sparse(train(new_table(), getattr(torch.optim, name), **options), expected)


@pytest.mark.parametrize("is_table_first", [True, False])
def test_sparse_and_keyed_gradients_are_clipped_with_the_other_layers(is_table_first):
    expected = train(new_table(), torch.optim.Adagrad, "norm")
    options = {"clipping": "our_norm", "is_table_first": is_table_first}
    keyed = gqt.KeyedEmbedding.from_pretrained(torch.arange(16), new_table().weight[:16].detach(), freeze=False)
    assert_same_and_sparse(train(keyed, gqt.optim.Adagrad, **options), expected)
    with gqt.enable(quiet=True):
        assert_same_and_sparse(train(new_table(sparse=True), torch.optim.Adagrad, **options), expected)


def under_default_device():
    with torch.device("lazy"):
        return gqt.KeyedEmbedding(2)


@pytest.mark.parametrize(
    "make",
    [
        lambda: copy.deepcopy(gqt.KeyedEmbedding(2).to("lazy")),
        lambda: gqt.KeyedEmbedding(2, device="lazy"),
        under_default_device,
    ],
)
def test_keyed_module_gives_its_output_on_its_device(make):
    assert make()(torch.tensor([1])).device.type == "lazy"


def test_keyed_module_under_a_default_device_of_meta_stays_usable():
    with torch.device("meta"):
        module = gqt.KeyedEmbedding(2)
    assert module(torch.tensor([1])).is_cpu


@pytest.mark.parametrize("shape", [(100,), (100, 8), (100, 2, 4)])
def test_only_the_nonzero_rows_of_a_dense_gradient_leave_its_device(shape, monkeypatch):
    grad, copied, cpu = torch.zeros(shape), [], torch.Tensor.cpu
    grad[3], grad[7] = 1, torch.nan
    monkeypatch.setattr(torch.Tensor, "cpu", lambda tensor: copied.append(tensor.nbytes) or cpu(tensor))
    with gq.SparseConditionalAccumulator("float32", shape) as acc:
        gqt.apply_grad(acc, grad.to("lazy"))
        taken = acc.take_grad(1)
    assert taken.indices.tolist() == [3, 7]
    torch.testing.assert_close(torch.from_numpy(taken.values), grad[[3, 7]], equal_nan=True)
    assert 0 < sum(copied) <= len(grad) + 2 * grad[0].nbytes
