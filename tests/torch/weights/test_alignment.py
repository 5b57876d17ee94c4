"""A table from a safetensors file with an odd header gets sparse updates, unless something else shares its memory."""

import json
import struct

import pytest

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
load_file = pytest.importorskip("safetensors.torch").load_file
nn = torch.nn

ROWS, DIM = 1 << 15, 8


@pytest.fixture(autouse=True)
def fresh():
    gqt.explain(clear=True)
    yield
    gqt.disable()


@pytest.fixture
def load(tmp_path):
    """Return a function that maps a new table whose address has the given remainder."""

    def load(remainder=1):
        values = torch.randn(ROWS, DIM, generator=torch.Generator().manual_seed(0)).numpy().tobytes()
        header = json.dumps({"weight": {"dtype": "F32", "shape": [ROWS, DIM], "data_offsets": [0, len(values)]}})
        header += " " * ((remainder - len(header)) % 8)
        path = tmp_path / f"{len(list(tmp_path.iterdir()))}.safetensors"
        path.write_bytes(struct.pack("<Q", len(header)) + header.encode() + values)
        tensor = load_file(path)["weight"].data
        assert tensor.data_ptr() % 8 == remainder
        return tensor

    return load


def table_on(memory, name="Adam"):
    return nn.Embedding.from_pretrained(memory, freeze=False, sparse=name == "SparseAdam")


def train(table, optimizer):
    for step in range(4):
        optimizer.zero_grad()
        table(torch.arange(4) + 2 * step).square().sum().backward()
        optimizer.step()


@pytest.mark.parametrize("way", ["sparsify", "enable"])
@pytest.mark.parametrize("name", ["SGD", "Adagrad", "SparseAdam", "AdamW"])
def test_unaligned_table_trains_like_an_aligned_one(load, way, name):
    results = []
    for remainder in 0, 1:
        table = table_on(load(remainder), name)
        gqt.sparsify(table) if way == "sparsify" else gqt.enable(quiet=True)
        train(table, getattr(gqt.optim if way == "sparsify" else torch.optim, name)(table.parameters()))
        results.append((table.weight.tolist(), gqt.explain(clear=True).tables))
    assert results[0] == results[1] and results[1][1][0].num_quick_steps >= 3


@pytest.mark.parametrize("name", ["SGD", "Adagrad", "AdamW"])
def test_unaligned_layer_with_an_unaligned_gradient_and_state_gets_our_arithmetic(load, name):
    results = []
    for remainder in 0, 1:
        weight = nn.Parameter(load(remainder))
        weight.grad = load(remainder)
        optimizer = getattr(gqt.optim, name)([weight])
        optimizer.step()
        for key in optimizer.state[weight].keys() - {"step"}:
            optimizer.state[weight][key] = load(remainder).abs_()
        optimizer.step()
        results.append(weight.detach())
    assert torch.equal(*results)


def test_sparsified_table_that_is_given_unaligned_memory_gets_sparse_updates(load):
    table = gqt.sparsify(nn.Embedding(ROWS, DIM))
    table.weight.data = load()
    train(table, gqt.optim.SGD(table.parameters()))
    assert gqt.explain().tables[0].num_quick_steps == 3


HOLDERS = {
    "a tied parameter": lambda table: nn.Parameter(table.weight.data),
    "a view": lambda table: table.weight.detach()[:ROWS],
    "a state_dict": lambda table: table.state_dict()["weight"],
    "an array": lambda table: table.weight.detach().numpy(),
}


@pytest.mark.parametrize("way", ["sparsify", "enable"])
@pytest.mark.parametrize("name", ["SGD", "AdamW"])
@pytest.mark.parametrize("holder", HOLDERS)
def test_shared_unaligned_table_is_left_to_pytorch_until_it_is_copied(load, way, name, holder):
    plain, table = table_on(load()), table_on(load())
    train(plain, getattr(torch.optim, name)(plain.parameters()))
    other = HOLDERS[holder](table)
    gqt.sparsify(table) if way == "sparsify" else gqt.enable(quiet=True)
    kind = getattr(gqt.optim if way == "sparsify" else torch.optim, name)
    train(table, kind(table.parameters()))
    assert other.tolist() == table.weight.tolist() == plain.weight.tolist()
    (report,) = gqt.explain(clear=True).tables
    assert (report.name, report.num_fused_steps) == ("weight", 0) and "its memory is unaligned" in report.reason
    table.weight.data = table.weight.clone()
    train(table, kind(table.parameters()))
    assert gqt.explain().tables[0].num_quick_steps >= 3


def test_lookup_does_not_hide_an_error_of_our_kernels(monkeypatch):
    table = gqt.sparsify(nn.Embedding(ROWS, DIM))
    monkeypatch.setattr("gradquorum.torch.kernels.cpu.as_array", len)
    with pytest.raises(TypeError):
        table(torch.arange(4))
