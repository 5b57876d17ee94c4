"""A sparsified table on a GPU, whose gradients go through an accumulator there."""

import pytest

import gradquorum as gq
import gradquorum.torch as gqt
from tests.gpu.tables.training import assert_like_pytorch, batch, loss_of, new_model, optimizers_for, values


def test_micro_batches_keep_the_updates_sparse(device):
    def program(way):
        model = new_model(device)
        with optimizers_for(model, way) as optim:
            optimizer = optim.SGD(model.parameters(), lr=0.1)
            micro_batches = gqt.MicroBatchAccumulator(model.parameters(), 2)
            for number in range(4):
                (loss_of(model, batch(number, model)) / (2 if way == "plain" else 1)).backward()
                if number % 2 if way == "plain" else micro_batches.step():
                    optimizer.step()
                    optimizer.zero_grad()
            return values(model)

    assert_like_pytorch(program, "sparsify", num_sparse=2)


@pytest.mark.parametrize("kind", [gq.SparseSpec, gq.DenseSpec])
def test_a_group_takes_its_gradient(device, kind):
    def program(way):
        model = new_model(device)
        specs = gqt.module_specs(model) | {"0.weight": kind("float32", model[0].weight.shape, "MEAN_BY_COUNT")}
        group = gq.AccumulatorGroup(specs, device=device)
        with optimizers_for(model, way) as optim:
            optimizer = optim.Adagrad(model.parameters(), lr=0.1)
            loss_of(model, batch(0, model)).backward()
            if way != "plain":
                gqt.apply_grad(group, model)
                gqt.assign_grads(dict(model.named_parameters()), group.take(1))
            optimizer.step()
            return values(model)

    assert_like_pytorch(program, "sparsify", num_sparse=kind is gq.SparseSpec)
