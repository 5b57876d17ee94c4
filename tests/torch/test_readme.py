"""The three offers of the README do what it says."""

import pytest

import gradquorum as gq
from tests.manual import block, sides_of

torch = pytest.importorskip("torch")
is_waiting = pytest.importorskip("tests.torch.weights.programs").is_waiting
pytestmark = pytest.mark.filterwarnings("ignore:Sparse invariant checks are implicitly disabled")


def trained(optimizer_code, loop_code, batch_size):
    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.user, self.item = (torch.nn.Embedding(10_000, 4, dtype=torch.float64) for _ in range(2))

        def forward(self, users, items):
            return (self.user(users) * self.item(items)).sum(1)

    torch.manual_seed(0)
    users, items = torch.randint(10, (2, 64))
    data = torch.utils.data.TensorDataset(users, items, (users + items).double())
    names = {"__name__": "__main__", "model": Model(), "mse_loss": torch.nn.functional.mse_loss}
    names["loader"] = torch.utils.data.DataLoader(data, batch_size)
    exec(optimizer_code + loop_code, names)
    return names


def test_import_and_sparsify_give_the_same_model_without_stepping_every_row():
    their_optimizer, our_optimizer = sides_of(block("readme-import"))
    loop, _ = sides_of(block("readme-pool"))
    before, after = trained(their_optimizer, loop, 16)["model"], trained(our_optimizer, loop, 16)["model"]
    assert is_waiting(after.user.weight) and is_waiting(after.item.weight)
    torch.testing.assert_close(after.state_dict(), before.state_dict())


def test_import_and_pool_train_as_the_program_before_them():
    (their_optimizer, our_optimizer), (loop, pool) = sides_of(block("readme-import")), sides_of(block("readme-pool"))
    before, after = trained(their_optimizer, loop, 16), trained(our_optimizer, pool, 8)
    assert (type(before["optimizer"]), type(after["optimizer"])) == (torch.optim.AdamW, gq.torch.optim.AdamW)
    assert after["pool"].step == 4
    torch.testing.assert_close(after["model"].state_dict(), before["model"].state_dict())


def test_strings_get_rows_of_their_own_when_they_are_trained():
    exec(block("readme-keyed"), names := {"gq": gq, "torch": torch})
    assert (names["rows"].shape, len(names["users"])) == ((2, 64), 0)
    names["rows"].sum().backward()
    gq.torch.optim.SGD(names["users"].parameters()).step()
    assert len(names["users"]) == 2
