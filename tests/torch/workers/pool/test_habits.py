"""Random training loops with ordinary PyTorch habits give a pool the results of one process."""

import contextlib
import copy
import functools

import pytest

import gradquorum as gq
from tests.pool import habits
from tests.pool.habits import BATCHES_PER_STEP, NUM_STEPS
from tests.support import TIMEOUT

torch = pytest.importorskip("torch")
nn = torch.nn
from tests.torch.workers.pool.plain_loop import PlainLoop  # noqa: E402

pytestmark = pytest.mark.linux
BATCHES = list(torch.randint(30, (NUM_STEPS * BATCHES_PER_STEP, 6), generator=torch.Generator().manual_seed(0)))
PLACES = [*habits.PLACES, "model"]
VALUES = habits.VALUES | {
    f"{size}_tensor{way}": (f"torch.full(({length},), 0.5)", f"{{}}[{index}]", f"{{}}{path}[{index}] = number")
    for size, length, index in [("small", 3, 1), ("large", 100_000, 54_321)]
    for way, path in [("", ""), ("_through_data", ".data"), ("_through_numpy", ".numpy()")]
}
GENERATORS = habits.GENERATORS | {
    "Generator": ("torch.Generator().manual_seed(0)", "torch.rand((), generator={}, dtype=torch.float64)")
}
AVERAGES = [
    "ours.data.mul_(0.7).add_(theirs.data, alpha=0.3)",
    "ours.data = 0.7 * ours.data + 0.3 * theirs.data",
    "ours.lerp_(theirs.detach(), 0.3)",
]
NUM_SCRIPTS = 8
"""This many scripts have every kind of setting and generator in every place."""


def write_script(seed):
    script = habits.Script(seed, "model, batch", "import copy\nimport torch")
    for place, kind in habits.deal(seed, NUM_SCRIPTS, PLACES, VALUES):
        script.add_setting(place, kind, VALUES[kind])
    for place, kind in habits.deal(seed, NUM_SCRIPTS, PLACES, GENERATORS):
        script.add_generator(place, kind, GENERATORS[kind])
    teacher = script.random.choice(["teacher", "trainer.teacher", "settings.teacher"])
    script.lines["closure"] += [
        "trainer.optimizer = torch.optim.SGD(model.parameters(), lr=0.05)",
        f"{teacher} = copy.deepcopy(model.head).eval().requires_grad_(False)",
    ]
    script.lines["loss"] += [
        "rows = model.table(batch)",
        f"result = factor * (model.head(rows) - {teacher}(rows.detach()) - 1).square().mean()",
    ]
    script.lines["body"] += [
        "trainer.optimizer.step()",
        f"for ours, theirs in zip({teacher}.parameters(), model.head.parameters()):",
        f"    {script.random.choice(AVERAGES)}",
    ]
    script.sometimes("model.table.requires_grad_(not model.table.weight.requires_grad)")
    script.sometimes("model.train(not model.training)")
    return script


def make_model():
    torch.manual_seed(0)
    head = nn.Sequential(nn.Dropout(0.3), nn.BatchNorm1d(4), nn.Linear(4, 1))
    return nn.ModuleDict({"table": nn.Embedding(30, 4), "head": head}).double()


def check_script(seed, pools, folder):
    """Compare one process with `pools`, which maps a label to a model and its pool."""
    script = write_script(seed)
    print(*script.sources(), sep="\n")
    states, runs = {}, {}
    for label, (model, pool) in pools.items():
        plain = PlainLoop(make_model(), BATCHES_PER_STEP, on_workers=label != "0 workers")
        expected = script.run(folder, plain.model, functools.partial(plain.backward, batches=BATCHES))
        reset(model)
        pool.step = 0
        runs[label] = script.run(folder, model, functools.partial(pool.backward, batches=BATCHES, timeout=TIMEOUT))
        states[label] = copy.deepcopy(model.state_dict())
        habits.check_outputs(expected, runs)
        torch.testing.assert_close(states[label], plain.model.state_dict(), rtol=1e-9, atol=1e-11)
        assert pool.stats().reason is None
    return states


def reset(model):
    """Make a pool's model a fresh one, because a new pool for each script would take seconds."""
    vars(model).clear()
    vars(model).update(vars(make_model()))


@contextlib.contextmanager
def open_pool(num_workers, **options):
    model = nn.ModuleDict()
    with gq.torch.WorkerPool(model, num_workers, batches_per_step=BATCHES_PER_STEP, seed=0, **options) as pool:
        yield model, pool


@pytest.fixture(scope="module")
def pools(preloaded_torch):
    with contextlib.ExitStack() as stack:
        yield {f"{count} workers": stack.enter_context(open_pool(count)) for count in (0, 1, 2)}


@pytest.mark.one_case
@pytest.mark.parametrize(
    "seed",
    [
        *range(NUM_SCRIPTS),
        *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(NUM_SCRIPTS, 10 * NUM_SCRIPTS)),
    ],
)
def test_random_loop_matches_one_process_for_any_number_of_workers(pools, seed, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    states = check_script(seed, pools, tmp_path)
    # Without workers, the batches run on this process's threads, which may round differently.
    torch.testing.assert_close(states["1 workers"], states["2 workers"], rtol=0, atol=0)


@pytest.mark.long
@pytest.mark.ray
def test_random_loops_match_one_process_on_ray(ray_cluster, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    with open_pool(1, target="ray", optimizer=[]) as on_ray:
        for seed in range(NUM_SCRIPTS):
            check_script(seed, {"Ray": on_ray}, tmp_path)
