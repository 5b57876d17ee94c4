"""Under autocast, an operation on a sparsified table gives PyTorch's result."""

import pytest

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
F = torch.nn.functional

OPERATIONS = {
    "einsum": lambda rows, weight: torch.einsum("bd,nd->bn", rows, weight),
    "tensordot": lambda rows, weight: torch.tensordot(rows, weight, ([1], [1])),
    "inner": torch.inner,
    "linear": F.linear,
    "kron": torch.kron,
    "vecdot": lambda rows, weight: torch.linalg.vecdot(rows[:1], weight),
    "cdist": torch.cdist,
    "cosine": lambda rows, weight: F.cosine_similarity(rows[:1], weight),
    "matmul": lambda rows, weight: weight @ rows.T,
    "pinv": lambda rows, weight: torch.pinverse(weight),
    "cat": lambda rows, weight: torch.cat([rows, weight]),
}


def outcome(operation, *arguments):
    """Return the result, or None if PyTorch rejects the mix of dtypes."""
    try:
        return operation(*arguments)
    except RuntimeError:
        return None


@pytest.mark.parametrize("operation", OPERATIONS)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("mode", [torch.inference_mode, torch.no_grad])
def test_result_has_pytorchs_dtype_and_values(operation, dtype, mode):
    table = gqt.sparsify(torch.nn.Embedding(40, 4), min_numel=1)
    optimizer = gqt.optim.Adam(table.parameters(), 0.1)
    for row in range(4):
        optimizer.zero_grad()
        table(torch.tensor([row])).sum().backward()
        optimizer.step()
    rows = torch.randn(3, 4, dtype=dtype)
    with mode(), torch.autocast("cpu", torch.bfloat16):
        result = outcome(OPERATIONS[operation], rows, table.weight)
        torch.testing.assert_close(result, outcome(OPERATIONS[operation], rows, table.weight.clone()), rtol=0, atol=0)
