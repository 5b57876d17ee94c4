"""An empty sparse gradient stays resizable, as autograd needs it to be."""

import pytest

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")


@pytest.mark.parametrize("is_sparsified", [False, True])
@pytest.mark.parametrize("name", ["SGD", "Adam"])
def test_gradient_accumulates_after_a_step_on_only_padding(name, is_sparsified):
    table = torch.nn.Embedding(5, 1, padding_idx=0, sparse=True)
    if is_sparsified:
        gqt.sparsify(table, min_numel=1)
    table(torch.tensor([0])).sum().backward()
    getattr(gqt.optim, name)(table.parameters()).step()
    table(torch.tensor([3, 3])).sum().backward()
    assert table.weight.grad.to_dense().ravel().tolist() == [0, 0, 0, 2, 0]
