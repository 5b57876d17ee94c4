"""The code change that docs/optimizers.md shows works as described, also in a pool."""

import pytest

import gradquorum as gq
from tests.manual import block, sides_of

torch = pytest.importorskip("torch")
is_deferring = pytest.importorskip("tests.torch.weights.programs").is_deferring
pytestmark = pytest.mark.filterwarnings("ignore:Sparse invariant checks are implicitly disabled")

LOOP = """
for users, items, ratings in loader:
    optimizer.zero_grad()
    mse_loss(model(users, items), ratings).backward()
    optimizer.step()
"""
POOL = """
import gradquorum as gq

def loss_of(model, batch):
    users, items, ratings = batch
    return mse_loss(model(users, items), ratings)

with gq.torch.WorkerPool(model, num_workers=2, batches_per_step=2) as pool:
    for step in pool.backward(loss_of, loader):
        optimizer.step()
"""


def trained(optimizer_code, loop_code, batch_size):
    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.user, self.item = (torch.nn.Embedding(100_000, 4, dtype=torch.float64) for _ in range(2))

        def forward(self, users, items):
            return (self.user(users) * self.item(items)).sum(1)

    torch.manual_seed(0)
    users, items = torch.randint(10, (2, 64))
    data = torch.utils.data.TensorDataset(users, items, (users + items).double())
    names = {"__name__": "__main__", "model": Model(), "mse_loss": torch.nn.functional.mse_loss}
    names["loader"] = torch.utils.data.DataLoader(data, batch_size)
    exec(optimizer_code + loop_code, names)
    return names


def test_documented_change_gives_the_same_model_with_deferred_updates():
    their_optimizer, our_optimizer = sides_of(block("optimizers-import"))
    ours = trained(our_optimizer, LOOP, 16)  # Updates stay deferred only while the optimizer is alive.
    before, after = trained(their_optimizer, LOOP, 16)["model"], ours["model"]
    assert is_deferring(after.user.weight) and is_deferring(after.item.weight)
    torch.testing.assert_close(after.state_dict(), before.state_dict())


@pytest.mark.linux
def test_documented_change_gives_the_same_model_in_a_pool():
    their_optimizer, our_optimizer = sides_of(block("optimizers-import"))
    before, after = trained(their_optimizer, LOOP, 16), trained(our_optimizer, POOL, 8)
    assert (type(before["optimizer"]), type(after["optimizer"])) == (torch.optim.AdamW, gq.torch.optim.AdamW)
    assert after["pool"].step == 4
    torch.testing.assert_close(after["model"].state_dict(), before["model"].state_dict())
