"""`model.apply(init)` treats the padding rows of a stack as it treats those of separate tables."""

import pytest

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
nn = torch.nn

pytestmark = pytest.mark.parametrize("kind", [gqt.StackedEmbedding, gqt.StackedEmbeddingBag])
TABLES = nn.Embedding, nn.EmbeddingBag


def make_stack(kind):
    return kind([5, 6, 7], 4, padding_idx=[1, None, -1])


def zero_rows(stack):
    return (stack.weight == 0).all(1).nonzero().ravel().tolist()


def draw(module):
    if isinstance(module, TABLES):
        module.weight.data.normal_(0, 0.02)


def draw_and_zero(module):
    draw(module)
    if isinstance(module, TABLES) and module.padding_idx is not None:
        module.weight.data[module.padding_idx].zero_()


def reset(module):
    if isinstance(module, TABLES):
        module.reset_parameters()


@pytest.mark.parametrize("sparsifies", [False, True])
@pytest.mark.parametrize(("init", "expected"), [(draw_and_zero, [1, 17]), (reset, [1, 17]), (draw, [])])
def test_initializer_that_zeros_the_padding_row_zeros_that_of_each_table(kind, sparsifies, init, expected):
    stack = make_stack(kind)
    padding_idx = stack.embedding.padding_idx
    if sparsifies:
        gqt.sparsify(stack, min_numel=1)
    nn.Sequential(stack).apply(init)
    assert zero_rows(stack) == expected
    assert stack.embedding.padding_idx is padding_idx


def test_other_function_sees_each_module_once_and_keeps_a_nonzero_padding_row(kind):
    stack, seen = make_stack(kind), []
    stack.weight.data[17] = 1
    assert stack.apply(seen.append) is stack
    assert seen == [stack.embedding, stack]
    assert zero_rows(stack) == [1]
