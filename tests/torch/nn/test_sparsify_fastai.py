"""The manual's fastai recipe updates only the touched rows, and trains the same model as fastai's and PyTorch's Adam.

fastai patches PyTorch's classes when it is imported, so it runs in a process of its own.
"""

import importlib.util

import pytest

from tests.interpreters import run_python
from tests.manual import block, sides_of

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.skipif(not importlib.util.find_spec("fastai"), reason="needs fastai, which make installs")

PROGRAM = """
import sys
import pandas as pd, torch
from fastai.collab import CollabDataLoaders, load_learner, set_seed
from gradquorum.torch import explain

torch.manual_seed(0)
ids = (6000 ** torch.rand(2, 800)).long().numpy() - 1
users, items = (pd.Categorical(one, categories=range(6000)) for one in ids)
ratings = pd.DataFrame({"user": users, "item": items, "rating": (1 + ids.sum(0) % 5).astype("float32")})

results = []
for code in sys.argv[1:]:
    set_seed(0)
    names = {"loaders": CollabDataLoaders.from_df(ratings, seed=0, device="cpu")}
    exec(code, names)
    steps = {table.name: (table.num_steps, table.num_quick_steps) for table in explain(clear=True).tables}
    names["learner"].export()
    results.append((steps, load_learner("export.pkl").model.state_dict()))
torch.save(results, "results.pt")
"""


@pytest.mark.long
def test_recipe_gets_sparse_updates_and_matches_fastai_and_pytorch_adam(tmp_path):
    as_written, recipe = sides_of(block("optimizers-fastai"))
    with_pytorch = recipe.replace("optim.AdamW", "torch.optim.AdamW").replace("sparsify(learner.model)", "")
    program = "-c", PROGRAM, as_written, with_pytorch, recipe
    run_python(*program, variables={"OMP_NUM_THREADS": 1}, cwd=tmp_path, timeout=500)

    *others, (steps, model) = torch.load(tmp_path / "results.pt")
    assert steps == {"u_weight.weight": (20, 19), "i_weight.weight": (20, 19)}  # The first step is a full update.
    for other_steps, other_model in others:
        assert other_steps == {}
        torch.testing.assert_close(model, other_model, rtol=0, atol=1e-6)
