"""Any operation on a sparsified table gives the same result as in plain PyTorch."""

import random

import pytest

programs = pytest.importorskip("tests.torch.weights.programs")

SOAK_SEEDS = [pytest.param(range(first, first + 60), marks=pytest.mark.soak) for first in range(40, 400, 60)]


@pytest.fixture
def both():
    both = programs.Both()
    assert both.is_deferring
    return both


@pytest.mark.parametrize("set_to_none", [True, False])
@pytest.mark.parametrize("output", programs.LOOKUPS + programs.OTHER_OUTPUTS)
def test_gradients_match_pytorch_and_only_lookups_keep_updates_deferred(both, output, set_to_none):
    both.step(output, "None", set_to_none)
    assert both.is_deferring == (output in programs.LOOKUPS)
    both.finish()


@pytest.mark.parametrize("line", programs.QUICK_ON_GRADIENT + programs.OTHERS_ON_GRADIENT)
def test_gradient_behaves_like_a_dense_one(both, line):
    both.step("table(ids)", line)
    assert both.is_deferring or line not in programs.QUICK_ON_GRADIENT
    both.do("g")
    both.finish()


@pytest.mark.parametrize("line", programs.QUICK + programs.OTHERS)
def test_no_operation_sees_an_outdated_row(both, line):
    both.do(line)
    both.step()
    assert both.is_deferring or line not in programs.QUICK
    both.finish()


@pytest.mark.parametrize("line", programs.ON_STATE_DICT)
def test_kept_state_dict_shows_no_outdated_row(both, line):
    programs.torch.compiler.reset()
    both.do("run.best = model.state_dict()")
    both.train()
    assert both.is_deferring
    both.do(line)
    both.finish()


def test_raising_beta1_close_to_one_matches_pytorch(both):
    """Random programs omit this case: it makes the weights so large that their losses would amplify rounding errors."""
    both.do('group["betas"] = (0.99999, 0.999)')
    for _ in range(20):
        both.step("table(ids) / 1000")
    assert both.is_deferring
    both.finish()


@pytest.mark.parametrize("seeds", [range(40), *SOAK_SEEDS], ids=str)
def test_random_programs_match_pytorch(seeds):
    programs.torch.compiler.reset()
    waited = []
    for seed in seeds:
        rng, both = random.Random(seed), programs.Both(seed)
        if seed % 2:
            both.do("run.best = model.state_dict()")
        for _ in range(40):
            outputs = rng.choices([programs.LOOKUPS, programs.OTHER_OUTPUTS], [12, 1])[0]
            on_gradient = rng.choices([programs.QUICK_ON_GRADIENT, programs.OTHERS_ON_GRADIENT], [8, 1])[0]
            both.step(rng.choice(outputs), rng.choice(on_gradient), rng.random() < 0.8)
            waited.append(both.is_deferring)
            if seed % 2 and rng.random() < 0.15:
                both.do(rng.choice(programs.ON_STATE_DICT))
            for _ in range(rng.randrange(3)):
                both.do(
                    rng.choice(rng.choices([programs.QUICK, programs.OTHERS, ["kept", "kept.clear()"]], [2, 1, 1])[0])
                )
        both.finish()
    assert sum(waited) > len(waited) / 3


def test_updates_are_not_deferred_in_shared_memory(both):
    both.do("model.share_memory(); None")
    both.train()
    assert not both.is_deferring
