"""A kept `state_dict` follows sharded tables, or using it raises."""

import copy

import pytest

torch = pytest.importorskip("torch")
gqt = pytest.importorskip("gradquorum.torch")
keeping = pytest.importorskip("tests.torch.keeping")
support = pytest.importorskip("tests.torch.sharding.support")
dist, rejects = torch.distributed, support.rejects
KINDS = ["dense", "keyed"]


def wrap(model):
    wrapper = support.wrap(model, shard_tables=[model[0]])
    return wrapper, keeping.stepper(wrapper, gqt.optim.SGD(model.parameters(), 0.1))


@pytest.mark.one_case
@pytest.mark.parametrize("kind", KINDS)
@support.on_ranks
def test_random_programs_get_pytorchs_result_or_an_error(kind):
    for seed in range(4):
        model, twin = keeping.make_model(kind), keeping.make_model()
        kept = [(model.state_dict(), twin.state_dict())]
        wrapper, step = wrap(model)
        twins_step = keeping.stepper(twin, torch.optim.SGD(twin.parameters(), 0.1))
        keeping.run_program(seed, model, twin, kept, step, twins_step, wrapper.gathered)


@pytest.mark.parametrize("kind", KINDS)
@support.on_ranks
def test_state_dict_from_before_the_sharding_raises_once_the_table_has_changed(kind):
    model = keeping.make_model(kind, seed=dist.get_rank())
    other = torch.nn.Module()
    other.register_buffer("adjacency", torch.eye(2).to_sparse())
    kept, _others = model.state_dict(), other.state_dict()
    _, step = wrap(model)
    if dist.get_rank() == 0:
        keeping.saved(kept)
    else:
        with rejects("outdated"):
            keeping.saved(kept)
    step(keeping.IDS)
    with rejects("outdated"):
        keeping.saved(kept)


@pytest.mark.parametrize("way", ["nothing", "itself"])
@support.on_ranks
def test_pretrained_vectors_stay_the_programs_own(way):
    weight = torch.arange(6.0 * keeping.ROWS).view(-1, 3)
    expected, variables = weight.clone(), {"weight": weight[: keeping.ROWS]}
    for _ in range(2):
        table = torch.nn.Embedding.from_pretrained(variables["weight"], freeze=False)
        model = torch.nn.Sequential(table, torch.nn.Linear(3, 1))
        kept = None if way == "nothing" else keeping.WAYS_TO_KEEP[way](model.state_dict())
        wrapper, step = wrap(model)
        with wrapper.gathered():
            pass
        weight += 1
        expected += 1
        step(keeping.IDS)
        with wrapper.gathered():
            assert weight.equal(expected) and variables["weight"].equal(expected[: keeping.ROWS])
        if kept:
            with rejects("outdated"):
                keeping.saved(kept)


@support.on_ranks
def test_tensor_from_inside_gathered_raises_without_its_dict():
    wrapper, step = wrap(model := keeping.make_model("dense"))
    with wrapper.gathered():
        kept = {"renamed": model.state_dict()["0.weight"].cpu()}
    keeping.saved(kept)
    step(keeping.IDS)
    with rejects("outdated"):
        keeping.saved(kept)


@pytest.mark.parametrize("kind", KINDS)
@support.on_ranks
def test_detached_tensors_raise_once_the_table_has_changed(kind):
    wrapper, step = wrap(model := keeping.make_model(kind))
    with wrapper.gathered():
        inside = keeping.WAYS_TO_KEEP["detached"](model.state_dict())
    with wrapper.gathered():
        state = model.state_dict()
    outside = keeping.WAYS_TO_KEEP["detached"](state)
    keeping.assert_same(keeping.saved(inside), outside)
    step(keeping.IDS)
    for kept in inside, outside:
        with rejects("outdated"):
            keeping.saved(kept)


@support.on_ranks
def test_plain_dict_from_before_the_wrapper_and_its_later_views_raise():
    model = keeping.make_model("dense")
    kept = dict(model.state_dict())
    wrapper, step = wrap(model)
    with wrapper.gathered():
        detached = kept["0.weight"].detach()
    step(keeping.IDS)
    for tensor in kept["0.weight"], detached:
        with rejects("outdated"):
            tensor.sum()


@support.on_ranks
def test_writes_to_a_sharded_table_and_to_its_copy_are_not_lost_in_silence():
    model = keeping.make_model("dense")
    kept = model.state_dict()
    wrapper, step = wrap(model)
    kept["0.weight"].zero_()
    with rejects(r"state_dict of 0\.weight was modified"):
        step(keeping.IDS)
    with wrapper.gathered():
        model.load_state_dict(kept)
    assert not model[0](keeping.IDS).any()
    torch.nn.init.ones_(model[0].weight)
    with rejects("outdated"):
        keeping.saved(kept)


@pytest.mark.parametrize("kind", KINDS)
@support.on_ranks
def test_table_that_mixes_two_steps_is_not_saved_until_a_state_is_loaded(kind):
    model = keeping.make_model(kind)
    good = copy.deepcopy(model.state_dict())
    wrapper, _ = wrap(model)
    keeping.loss_of(wrapper, keeping.IDS).backward()
    if dist.get_rank() != 1:
        gqt.optim.SGD(model.parameters(), 0.1).step()
    for _ in range(2):
        with wrapper.gathered():
            for save in model.state_dict, lambda: keeping.saved(model):
                with rejects("mix of two steps.*load_state_dict"):
                    save()
    with wrapper.gathered():
        model.load_state_dict(good)
        keeping.assert_same(model.state_dict(), good)
    with wrapper.gathered():
        keeping.assert_same(keeping.saved(model.state_dict()), good)
