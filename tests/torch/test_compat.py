"""A PyTorch that lacks a private name loses only the features that need it."""

import importlib
import subprocess
import sys

import pytest

from gradquorum.api.legacy_names import MOVED

torch = pytest.importorskip("torch")

WITHOUT_NAMES = """
import pytest, torch, torch._dynamo

names = ["DisableTorchFunctionSubclass", "_is_alias_of", "_are_functorch_transforms_active"]
with pytest.MonkeyPatch.context() as patch:  # PyTorch itself needs them later.
    for name in [*names, "_disabled_torch_function_impl", "_swap_tensor_impl"]:
        patch.delattr(torch._C, name)
    from gradquorum.torch import KeyedEmbedding, fuse, optim

bag, ids = torch.nn.EmbeddingBag.from_pretrained(torch.ones(2, 1), freeze=False, sparse=True), torch.tensor([[1]])
bag(ids).backward()
optim.SGD(bag.parameters(), lr=0.5).step()
assert bag.weight.tolist() == [[1.0], [0.5]]
with pytest.raises(ImportError, match="fuse.*: expected a PyTorch that has torch._C._are_functorch_transforms_active"):
    fuse(bag)(ids)
with pytest.raises(ImportError, match="keyed tables.*DisableTorchFunctionSubclass"):
    KeyedEmbedding(2)(ids)
"""


def test_optimizers_work_without_the_private_names_and_other_features_name_what_is_missing():
    done = subprocess.run([sys.executable, "-c", WITHOUT_NAMES], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize("old", [name for name in MOVED if name.startswith("torch.")])
def test_module_that_has_moved_imports_by_its_old_path(old):
    alias, successor = (importlib.import_module(f"gradquorum.{name}") for name in (old, MOVED[old][-1]))
    assert all(getattr(alias, name) is thing for name, thing in vars(successor).items() if not name.startswith("__"))


def test_users_of_a_storage_are_counted():
    from gradquorum.torch._compat import num_users

    tensor = torch.ones(3)
    others = [tensor[1:], tensor.detach(), tensor.numpy()]
    assert num_users(tensor) == 1 + len(others)
    del others
    assert num_users(tensor) == 1
