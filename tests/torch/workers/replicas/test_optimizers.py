"""On dense members, `gq.optim.SGD` and `gq.optim.AdamW` equal PyTorch's optimizers, up to rounding."""

import numpy as np
import pytest

import gradquorum as gq

torch = pytest.importorskip("torch")

SHAPES = {"one": (1,), "vector": (37,), "matrix": (5, 19), "cube": (3, 2, 4)}
TOLERANCES = {"float32": 2e-5, "float64": 1e-13}


def draw_options(rng, kind):
    weight_decay = float(rng.choice([0, 0.01, 0.3]))
    if kind == "SGD":
        return {"weight_decay": weight_decay, "momentum": float(rng.choice([0, 0.5, 0.9, 0.99]))}
    betas = float(rng.choice([0, 0.5, 0.9])), float(rng.choice([0.9, 0.999]))
    return {"weight_decay": weight_decay, "betas": betas, "eps": float(rng.choice([1e-8, 1e-2]))}


@pytest.mark.parametrize("seed", range(12))
@pytest.mark.parametrize("dtype", TOLERANCES)
@pytest.mark.parametrize("kind", ["SGD", "AdamW"])
def test_random_program_matches_pytorch(engine, kind, dtype, seed):
    rng = np.random.default_rng(seed)
    options, rates = draw_options(rng, kind), rng.choice([0, 0.001, 0.02, 0.1], 40).tolist()
    init = {name: rng.standard_normal(shape, dtype) for name, shape in SHAPES.items()}
    weights = {name: torch.tensor(values, requires_grad=True) for name, values in init.items()}
    theirs = getattr(torch.optim, kind)(weights.values(), **options)
    group = gq.AccumulatorGroup({name: gq.DenseSpec(dtype, shape) for name, shape in SHAPES.items()}, engine=engine)
    params = gq.Parameters(group, getattr(gq.optim, kind)(rates.__getitem__, **options), init=init)
    for step, rate in enumerate(rates):
        # A member that is left out is like a parameter whose `grad` is None.
        gradients = {name: rng.standard_normal(shape, dtype) for name, shape in SHAPES.items() if rng.random() < 0.8}
        group.apply(gradients, step)
        params.update(1)
        theirs.zero_grad()
        for name, gradient in gradients.items():
            weights[name].grad = torch.tensor(gradient)
        theirs.param_groups[0]["lr"] = rate
        theirs.step()
    for name, weight in weights.items():
        np.testing.assert_allclose(params.export(name), weight.detach().numpy(), rtol=0, atol=TOLERANCES[dtype])
