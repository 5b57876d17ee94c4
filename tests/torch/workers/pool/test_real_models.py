"""Unmodified pykeen and PyTorch Geometric models train in a pool as they do in a single process."""

import contextlib
import functools
import types
import warnings

import pytest

import gradquorum as gq
from tests.support import TIMEOUT

torch = pytest.importorskip("torch")
from tests.torch.workers.pool import geometric  # noqa: E402
from tests.torch.workers.pool.plain_loop import PlainLoop  # noqa: E402

pytestmark = [
    pytest.mark.usefixtures("preloaded_torch"),
    pytest.mark.linux,
    pytest.mark.filterwarnings("ignore:Sparse invariant checks are implicitly disabled"),
    pytest.mark.filterwarnings("ignore:Failing to pass a value to the .type_params."),  # PyG causes it on Python 3.14.
]
NUM_NODES, NUM_RELATIONS, BATCHES_PER_STEP, RATE = 20, 4, 3, 0.05
_generator = torch.Generator().manual_seed(0)
TRIPLES = torch.stack([torch.randint(n, (64,), generator=_generator) for n in (NUM_NODES, NUM_RELATIONS, NUM_NODES)], 1)
FEATURES = torch.randn(NUM_NODES, 5, dtype=torch.float64, generator=_generator)
EDGES, BATCHES, HELD_OUT = TRIPLES[:56, ::2].T, TRIPLES[:56].split(8), TRIPLES[56:]
ON_WORKERS = functools.partial(PlainLoop, on_workers=True)


@pytest.fixture(scope="module", autouse=True)
def libraries(tmp_path_factory, by_value):
    """Compute in float64, and give pykeen a folder of its own."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYSTOW_HOME", home := str(tmp_path_factory.mktemp("pystow")))
        with warnings.catch_warnings(action="ignore"):
            pytest.importorskip("pykeen.models")
        torch.set_default_dtype(torch.float64)
        yield {"PYSTOW_HOME": home}
        torch.set_default_dtype(torch.float32)


class Accumulation:
    """The usual gradient accumulation loop, for deterministic and stateless models."""

    def __init__(self, model, batches_per_step):
        self.model, self.size = model, batches_per_step

    def backward(self, loss_of, batches):
        for start in range(0, len(batches), self.size):
            self.model.zero_grad()
            loss = torch.stack([loss_of(self.model, batch) for batch in batches[start : start + self.size]]).mean()
            loss.backward()
            yield types.SimpleNamespace(loss=loss.item())


def case(model, loss_of, validate, after_step=lambda model: None, plain=ON_WORKERS):
    return types.SimpleNamespace(**locals())


def of_pykeen(name, plain=ON_WORKERS, **options):
    from pykeen.models import model_resolver
    from pykeen.triples import CoreTriplesFactory

    def loss_of(model, triples):
        scores = model.loss.process_lcwa_scores(
            model.score_t(triples[:, :2]), torch.nn.functional.one_hot(triples[:, 2], NUM_NODES).double()
        )
        return scores + model.collect_regularization_term()

    def validate(model):
        scores = model.score_t(HELD_OUT[:, :2])
        model.post_parameter_update()  # Clear the cache. It has no graph, so the next step cannot train on it.
        return scores

    triples = CoreTriplesFactory.create(TRIPLES[:56], NUM_NODES, NUM_RELATIONS, create_inverse_triples=name == "ConvE")
    model = model_resolver.make(name, triples_factory=triples, embedding_dim=16, random_seed=0, **options)
    return case(model, loss_of, validate, lambda model: model.post_parameter_update(), plain)


def rgcn():
    made = of_pykeen("RGCN")
    made.model.entity_representations[0].edge_weighting = None  # pykeen has these weights only in float32.
    return made


def score_edges(nodes, triples):
    return (nodes[triples[:, 0]] * nodes[triples[:, 2]]).sum(1)


def of_encoder(model, encode=lambda model: model(FEATURES, EDGES), plain=ON_WORKERS):
    def loss_of(model, triples):
        return torch.nn.functional.softplus(score_edges(encode(model), triples)).mean()

    return case(model, loss_of, encode, plain=plain)


def gcn():
    layers = geometric.layers()
    return of_encoder(layers.GCN(5, 8, 2, cached=True, dropout=0.3, norm="batch_norm"))


def sequential():
    layers = geometric.layers()
    model = layers.Sequential("x, edges", [(layers.SAGEConv(5, 8), "x, edges -> x"), torch.nn.Tanh()])
    return of_encoder(model, plain=Accumulation)


def heterogeneous():
    layers = geometric.layers()
    nodes, edges = dict.fromkeys("ab", FEATURES), {("a", "to", "b"): EDGES, ("b", "to", "a"): EDGES.flip(0)}
    model = layers.to_hetero(layers.GraphSAGE(5, 8, 2), (list(nodes), list(edges)))
    return of_encoder(model, lambda model: model(nodes, edges)["a"], Accumulation)


def light_gcn():
    layers = geometric.layers()

    def loss_of(model, triples):
        edges = triples[:, ::2].T
        return model.recommendation_loss(model(EDGES, edges), model(EDGES, (edges * 3) % NUM_NODES), edges.unique())

    model = layers.LightGCN(NUM_NODES, 8, 2)
    return case(model, loss_of, lambda model: model(EDGES, HELD_OUT[:, ::2].T), plain=Accumulation)


def sparse_complex():
    layers = geometric.layers()
    model = layers.ComplEx(NUM_NODES, NUM_RELATIONS, 8, sparse=True)
    return case(model, lambda model, triples: model.loss(*triples.T), lambda model: model(*HELD_OUT.T))


CASES = {
    "TransE: a constraint after each step": lambda: of_pykeen("TransE", Accumulation),
    "DistMult: a regularizer in a buffer": lambda: of_pykeen("DistMult", Accumulation),
    "ConvE: BatchNorm and dropout": lambda: of_pykeen("ConvE", output_channels=2),
    "RGCN: cached representations": rgcn,
    "GCN: cached edges, BatchNorm and dropout": gcn,
    "Sequential: generated code": sequential,
    "to_hetero: a traced model": heterogeneous,
    "LightGCN: a dense table": light_gcn,
    "ComplEx: sparse tables and sampled negatives": sparse_complex,
}


def make(name):
    with torch.random.fork_rng():
        torch.manual_seed(0)
        made = CASES[name]()
    made.optimizer = torch.optim.SGD(made.model.double().parameters(), RATE)
    return made


def epochs(made, backward, gathered=contextlib.nullcontext):
    """Return the losses, the state and the validation of each of three epochs."""
    model, results = made.model, []
    for _ in range(3):
        model.train()
        losses = []
        for step in backward(made.loss_of, BATCHES):
            made.optimizer.step()
            made.after_step(model)
            losses.append(step.loss)
        with gathered(), torch.no_grad():
            state = {name: one.clone() for name, one in model.state_dict().items()}
            results.append({"losses": losses, "state": state, "validation": made.validate(model.eval())})
    return results


def epochs_in(pool, name, made):
    """Run `epochs` in a pool whose model is a `ModuleDict` that holds `made.model` under `name`."""

    def backward(loss_of, batches):
        return pool.backward(lambda models, batch: loss_of(models[name], batch), batches, timeout=TIMEOUT)

    pool.step = 0
    return epochs(made, backward, pool.gathered)


def check_like_one_process(name, results):
    made = make(name)
    expected = epochs(made, made.plain(made.model, BATCHES_PER_STEP).backward)
    assert not torch.allclose(expected[1]["validation"], expected[2]["validation"], rtol=1e-6, atol=1e-6)
    torch.testing.assert_close(results, expected, rtol=1e-9, atol=1e-11)


@pytest.fixture(scope="module")
def workers(libraries):
    """One pool for all models, because each of its workers takes seconds to import the libraries."""
    models = torch.nn.ModuleDict()
    with gq.torch.WorkerPool(models, 2, batches_per_step=BATCHES_PER_STEP, seed=0) as pool:
        yield models, pool


@pytest.mark.parametrize("name", CASES)
def test_model_learns_as_in_one_process(workers, name, caplog):
    (models, pool), made = workers, make(name)
    models.clear()
    models[name] = made.model
    check_like_one_process(name, epochs_in(pool, name, made))
    assert not [record.message for record in caplog.records if record.module == "advice"]


@pytest.mark.ray
def test_models_learn_on_ray_as_in_one_process(ray_cluster, libraries):
    cases = {name: make(name) for name in CASES if name.startswith(("TransE", "RGCN", "GCN", "ComplEx"))}
    models = torch.nn.ModuleDict({name: made.model for name, made in cases.items()})
    optimizer = torch.optim.SGD(models.parameters(), RATE)
    options = {"target": "ray", "optimizer": optimizer, "worker_options": {"runtime_env": {"env_vars": libraries}}}
    with gq.torch.WorkerPool(models, 1, batches_per_step=BATCHES_PER_STEP, seed=0, **options) as pool:
        assert pool.parameters is not None
        for name, made in cases.items():
            made.optimizer = optimizer
            check_like_one_process(name, epochs_in(pool, name, made))
