"""A pool's default seed comes from PyTorch's global generator."""

import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")

pytestmark = [pytest.mark.usefixtures("preloaded_torch"), pytest.mark.linux]
MODEL = torch.nn.Linear(1, 1)


def draws(num_workers=0, first_step=0, **options):
    """Return each batch of a shuffled loader with a number that the batch drew, by step."""
    loader = torch.utils.data.DataLoader(range(6), batch_size=None, shuffle=True)
    with gq.torch.WorkerPool(MODEL, num_workers, batches_per_step=2, **options) as pool:
        pool.step = first_step
        steps = pool.backward(lambda model, batch: (model.bias.sum(), (batch, torch.rand(()).item())), loader)
        return [step.outputs for step in steps]


def numbers(steps):
    return [number for outputs in steps for _, number in outputs]


def after_seed(seed, /, *arguments, **options):
    torch.manual_seed(seed)
    return draws(*arguments, **options)


def test_manual_seed_decides_the_draws_for_any_number_of_workers():
    assert after_seed(1) == after_seed(1, 2)
    assert set(numbers(after_seed(1))).isdisjoint(numbers(after_seed(2)))


def test_pool_for_each_epoch_draws_new_numbers():
    assert len({*numbers(after_seed(1)), *numbers(draws()), *numbers(draws())}) == 18


def test_resumed_run_draws_the_numbers_of_an_unbroken_one():
    assert numbers(after_seed(1, first_step=1))[:4] == numbers(after_seed(1))[2:]
    assert numbers(after_seed(2, first_step=1, seed=5))[:4] == numbers(after_seed(1, seed=5))[2:]


def test_explicit_seed_or_a_rejected_argument_draws_nothing():
    before = torch.get_rng_state()
    gq.torch.WorkerPool(MODEL, 0, seed=0).close()
    with pytest.raises(gq.InvalidArgumentError, match="threads_per_worker"):
        gq.torch.WorkerPool(MODEL, 0, threads_per_worker=0)
    assert torch.equal(torch.get_rng_state(), before)
