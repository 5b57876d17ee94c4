"""The statements and features from the `sparsify` tests, run in random order with PyTorch's own optimizers."""

import functools
import random
from pathlib import Path

import numpy as np
import torch
from torch.utils._pytree import tree_map_only

from tests.torch.automatic.unedited import program
from tests.torch.weights import pairs, programs


def random_lines(seed):
    rng, run, seen = random.Random(seed), programs.Run(is_ours=False, seed=seed), []
    if seed % 2:
        run.best = run.model.state_dict()
    for _ in range(40):
        outputs = rng.choices([programs.LOOKUPS, programs.OTHER_OUTPUTS], [12, 1])[0]
        on_gradient = rng.choices([programs.QUICK_ON_GRADIENT, programs.OTHERS_ON_GRADIENT], [8, 1])[0]
        seen.append(run.step(rng.choice(outputs), rng.choice(on_gradient), rng.random() < 0.8))
        line = rng.choice(rng.choices([programs.QUICK, programs.OTHERS, ["kept", "kept.clear()"]], [2, 1, 1])[0])
        if run.best and rng.random() < 0.2:
            line = rng.choice(programs.ON_STATE_DICT)
        seen.append({line: programs.snapshot(run.evaluate(line))})
    return tree_map_only(np.ndarray, torch.from_numpy, seen), run.model.state_dict()


def several_random_lines(seeds, _):
    return [random_lines(seed) for seed in seeds]


def random_features(setup, _):
    seed = pairs.SETUPS.index(setup)
    with pairs.running(setup, seed, Path(), optim=torch.optim) as both:
        for feature in both.random.sample([*pairs.FEATURES], 12):
            both.use(feature)
            both.train()
    return both.ours.model.state_dict()


for first in range(0, 20, 5):
    program(functools.partial(several_random_lines, range(first, first + 5)), name=f"random_lines_{first}")
for setup in pairs.SETUPS:
    if setup.table in ("plain", "sparse") and setup.dtype == "float64":
        program(functools.partial(random_features, setup), name=f"random_features_{'_'.join(setup)}")
