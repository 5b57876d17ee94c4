"""An option that a later PyTorch adds to an optimizer is never ignored."""

import gc
import inspect
import weakref

import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
stepper = pytest.importorskip("gradquorum.torch.steps.stepper")
pytestmark = pytest.mark.filterwarnings("ignore:Sparse invariant checks are implicitly disabled")

NAMES = ["SGD", "Adagrad", "Adam", "AdamW", "SparseAdam"]


@pytest.fixture
def later(monkeypatch):
    """Return a function that gives one of PyTorch's optimizers the argument `cautious`."""

    def add_option(name):
        constructor = getattr(torch.optim, name).__init__
        signature = inspect.signature(constructor)
        added = inspect.Parameter("cautious", inspect.Parameter.KEYWORD_ONLY, default=1.0)
        changed = signature.replace(parameters=[*signature.parameters.values(), added])
        monkeypatch.setattr(constructor, "__signature__", changed, raising=False)
        stepper._unknown_options.cache_clear()

    yield add_option
    stepper._unknown_options.cache_clear()


@pytest.mark.parametrize("name", NAMES)
def test_steppers_list_all_options_of_this_pytorch(name):
    kind = getattr(gqt.optim, name)
    bases = tuple(base for base in kind.__mro__ if base.__module__.startswith("torch.optim."))
    assert not stepper._unknown_options(bases, kind._stepper_class)


def test_subclass_of_an_optimizer_does_not_keep_its_model_alive():
    def train():
        model = torch.nn.Linear(2, 1)

        class Clipped(gqt.optim.Adam):
            def step(self):
                torch.nn.utils.clip_grad_norm_(model.parameters(), 1)
                super().step()

        model(torch.ones(2)).backward()
        Clipped(model.parameters()).step()
        return weakref.ref(model)

    train()  # PyTorch's first optimizer imports modules that keep the caller's frame.
    model = train()
    gc.collect()
    assert model() is None


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize(
    ("options", "falls_back"),
    [
        ({"name": "tables", "initial_lr": 0.1}, False),
        ({"cautious": 1}, False),
        ({"cautious": 0.0}, True),
        ({"cautious": None}, True),
        ({"cautious": torch.ones(2)}, True),
    ],
)
def test_group_that_changes_an_unknown_option_falls_back_to_pytorch(later, monkeypatch, name, options, falls_back):
    later(name)
    table = torch.nn.Embedding(10, 2, sparse=name == "SparseAdam")
    optimizer = getattr(gqt.optim, name)([{"params": table.parameters(), **options}], lr=0.1)
    left_to_pytorch = []
    monkeypatch.setattr(optimizer, "_step_unfused", left_to_pytorch.extend)
    table(torch.tensor([1])).sum().backward()
    optimizer.step()
    assert [options.keys() <= group.keys() for group in left_to_pytorch] == [True] * falls_back


@pytest.mark.linux
def test_keyed_tables_and_tables_on_ray_reject_an_unknown_option(later):
    row_optimizer = pytest.importorskip("gradquorum.torch.workers.pool.ray.optimizers").row_optimizer
    later("Adagrad")
    table = gqt.KeyedEmbedding(2)
    optimizer = gqt.optim.Adagrad([{"params": table.parameters(), "cautious": 0.5}])
    table(torch.tensor([1])).sum().backward()
    with pytest.raises(gq.InvalidArgumentError, match=r"cautious=0\.5 is not supported"):
        optimizer.step()
    with pytest.raises(gq.InvalidArgumentError, match="expected no cautious"):
        row_optimizer("table", optimizer, optimizer.param_groups[0])
