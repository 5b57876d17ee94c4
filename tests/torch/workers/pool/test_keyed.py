"""With keyed tables, a pool is bitwise identical to a single process, both on one machine and on Ray."""

import contextlib
import copy

import pytest

import gradquorum as gq
from gradquorum.ray import Target

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
optim = pytest.importorskip("gradquorum.torch.optim")
models = pytest.importorskip("tests.torch.keyed_model")
in_one_process = pytest.importorskip("tests.torch.workers.pool.plain_loop").in_one_process
pytestmark = pytest.mark.usefixtures("preloaded_torch")


def training(make_pool, make_optimizer):
    """Train before, in and after a pool, restore a checkpoint midway, and return all observable state."""
    model, seen = models.Model(admit_after=2, evict_after=3), []
    optimizer = make_optimizer(model.parameters())
    models.train(model, optimizer, models.BATCHES[:4])
    with make_pool(model, optimizer) as pool:
        for step in pool.backward(lambda model, ids: model(ids), models.BATCHES * 2):
            gqt.clip_grad_norm_(model.parameters(), 0.1, "inf")
            optimizer.step()
            seen.append([len(model.user), model.tags.export_rows(), model.eval().user(models.IDS).detach()])
            model.train(step.number != 1).tags.requires_grad_(step.number != 2)
            if step.number == 3:
                model.user.assign([-1, 77], torch.ones(2, 3))
            if step.number in (4, 10):
                model.tags.remove(models.IDS[::2])
                seen.append([model.tags.contains(models.IDS), 77 in model.user])
            if step.number == 5:
                with pool.gathered():
                    seen.append(saved := copy.deepcopy([model.state_dict(), optimizer.state_dict()]))
            if step.number == 9:
                with pool.gathered():
                    optimizer.load_state_dict(copy.deepcopy(saved[1]))
                    model.load_state_dict(saved[0] | {"user.seed": torch.tensor(5)})
    models.train(model, optimizer, models.BATCHES[:2])
    return [seen, model.state_dict(), optimizer.state_dict()]


@pytest.mark.parametrize("num_workers", [0, 2])
def test_local_pool_is_bitwise_identical_to_one_process(num_workers):
    def make_pool(model, optimizer):
        return gqt.WorkerPool(model, num_workers, batches_per_step=2)

    models.assert_same(training(make_pool, optim.SparseAdam), training(in_one_process, optim.SparseAdam))


def test_hook_on_a_table_runs_in_the_chief_on_the_whole_gradient():
    table, seen = gqt.KeyedEmbedding(1), []
    table.weight.register_hook(lambda grad: seen.append(grad.ids.tolist()) or grad * 2)
    with gqt.WorkerPool(table, 0, batches_per_step=2) as pool:
        list(pool.backward(lambda table, ids: table(ids).sum(), [[-1], [5, -1]]))
    assert seen == [[-1, 5]] and table.weight.grad.rows.tolist() == [[2], [1]]


@pytest.mark.one_case
@pytest.mark.ray
@pytest.mark.parametrize(
    ("make_optimizer", "num_shards", "num_workers"),
    [
        (lambda parameters: optim.Adagrad(parameters, initial_accumulator_value=0.5), 2, 0),
        (optim.RowWiseAdagrad, 1, 0),
        pytest.param(optim.SparseAdam, 3, 2, marks=pytest.mark.soak),
        pytest.param(optim.SGD, 2, 0, marks=pytest.mark.soak),
    ],
)
def test_ray_pool_is_bitwise_identical_to_one_process(ray_pool, make_optimizer, num_shards, num_workers):
    def make_pool(model, optimizer):
        return gqt.WorkerPool(model, num_workers, batches_per_step=2, target=Target(num_shards), optimizer=optimizer)

    with contextlib.nullcontext() if num_workers else ray_pool.used():
        models.assert_same(training(make_pool, make_optimizer), training(in_one_process, make_optimizer))


@pytest.mark.ray
def test_ray_pool_rejects_pytorchs_optimizer_and_state_access_outside_gathered(ray_pool):
    model = models.Model()
    with ray_pool.used():
        with pytest.raises(gq.InvalidArgumentError, match=r"gradquorum\.torch\.optim"):
            gqt.WorkerPool(model, 0, target="ray", optimizer=torch.optim.SGD(model.parameters()))
        with gqt.WorkerPool(model, 0, target="ray", optimizer=optim.SGD(model.parameters())):
            for call in model.state_dict, lambda: model.load_state_dict({}), lambda: copy.deepcopy(model):
                with pytest.raises(gq.InvalidArgumentError, match="gathered"):
                    call()
