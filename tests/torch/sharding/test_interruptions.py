"""Signals, errors, threads and forks neither hang the ranks nor damage a checkpoint."""

import contextlib
import functools
import gc
import os
import random
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
import torch.distributed as dist
from torch import nn

import gradquorum as gq
import gradquorum.torch as gqt
from tests.manual import block
from tests.torch.ddp.forked_ranks import RaisedError
from tests.torch.sharding.support import (
    Model,
    assert_same_model,
    backward,
    batch,
    call_on_ranks,
    on_ranks,
    train,
    wrap,
    wrap_with_twin,
)

pytestmark = pytest.mark.linux


def start():
    wrapper = wrap()
    return wrapper, gqt.optim.Adam(wrapper.parameters(), 0.05)


@contextlib.contextmanager
def interrupted_at(number):
    """Send Ctrl-C at the given call of a Python function in the block. Yield a list that has an item for each call."""
    calls = []

    def count(frame, event, argument):
        if event == "call":
            calls.append(None)
            if len(calls) == number:
                signal.raise_signal(signal.SIGINT)

    signal.signal(signal.SIGINT, signal.default_int_handler)
    sys.setprofile(count)
    try:
        yield calls
    finally:
        sys.setprofile(None)


def save_after_an_interrupt(folder, seed):
    wrapper, optimizer = start()
    train(wrapper, optimizer, [1, 2])
    gqt.save_checkpoint(folder, wrapper, optimizer)
    with interrupted_at(None) as calls:
        train(wrapper, optimizer, [1])
    draws = random.Random(seed)
    fractions = [draws.random()] * 2 if seed % 2 else [draws.random(), draws.random()]
    with contextlib.suppress(KeyboardInterrupt), interrupted_at(int(fractions[dist.get_rank()] * len(calls))):
        train(wrapper, optimizer, [2])
    gqt.save_checkpoint(folder, wrapper, optimizer)
    raise RuntimeError("saved")  # DDP's own collectives may be unfinished, so these ranks cannot be used again.


@pytest.mark.long
@pytest.mark.parametrize("seeds", [range(24), pytest.param(range(24, 300), marks=pytest.mark.soak)], ids=str)
def test_save_after_ctrl_c_leaves_one_whole_step_in_the_folder(tmp_path, seeds):
    num_saved = 0
    for seed in seeds:
        with pytest.raises(RaisedError) as caught:
            call_on_ranks(2, save_after_an_interrupt, folder=tmp_path, seed=seed)
        torch.manual_seed(0)
        models = twin, loaded = Model(), Model()
        optimizer, its_optimizer = (gqt.optim.Adam(model.parameters(), 0.05) for model in models)
        gqt.load_checkpoint(tmp_path, loaded, its_optimizer)
        num_steps = int(its_optimizer.state[loaded.head.bias]["step"])
        assert (num_steps > 2) == ("RuntimeError: saved" in str(caught.value)), seed
        num_saved += num_steps > 2
        for step in [1, 2, 1, 2][:num_steps]:
            optimizer.zero_grad()
            ((twin(batch(step, 0)) + twin(batch(step, 1))) / 2).backward()
            optimizer.step()
        torch.testing.assert_close(loaded.state_dict(), twin.state_dict(), msg=f"seed {seed}: {{}}".format)
        torch.testing.assert_close(its_optimizer.state_dict()["state"], optimizer.state_dict()["state"])
    assert 0 < num_saved < len(seeds)


@on_ranks
def test_save_is_rejected_if_only_some_ranks_have_stepped(tmp_path):
    wrapper, optimizer = start()
    gqt.save_checkpoint(tmp_path, wrapper, optimizer, extra="good")
    backward(wrapper, 1)
    if dist.get_rank() == 1:
        optimizer.step()
    with wrapper.gathered():
        pass
    with pytest.raises(gq.InvalidArgumentError, match="rank 1 has taken an optimizer step that rank 0 has not"):
        gqt.save_checkpoint(tmp_path, wrapper, optimizer, extra="mixed")
    assert gqt.load_checkpoint(tmp_path, wrapper, optimizer) == "good"
    gqt.save_checkpoint(tmp_path, wrapper, optimizer)


@on_ranks
def test_interrupted_lookup_closes_the_channel_on_all_ranks():
    def interrupt(*_):
        raise KeyboardInterrupt

    table = wrap().module.table
    if dist.get_rank() == 1:
        table.weight.shard.read = interrupt
    with pytest.raises(KeyboardInterrupt if dist.get_rank() == 1 else RuntimeError):
        table(torch.arange(30))
    with pytest.raises(gq.UnavailableError, match=r"a lookup in table\.weight was interrupted"):
        table(torch.arange(30))
    dist.barrier()


@on_ranks
def test_documented_handler_stops_all_ranks_after_the_same_step(tmp_path):
    def train_step(step):
        if (step, dist.get_rank()) == (2, 1):
            signal.raise_signal(signal.SIGTERM)
        train(wrapper, optimizer, [step])

    wrapper, optimizer = start()
    names = {"ddp": wrapper, "optimizer": optimizer, "batches": range(9), "train_step": train_step}
    with contextlib.chdir(tmp_path), contextlib.ExitStack() as undo:
        for number in signal.SIGINT, signal.SIGTERM:
            undo.callback(signal.signal, number, signal.getsignal(number))
        exec(block("ddp-stop"), names | {"torch": torch, "signal": signal, "save_checkpoint": gqt.save_checkpoint})
        assert gqt.load_checkpoint("checkpoint", wrapper, optimizer) == {"step": 2}


@on_ranks
def test_training_raises_while_another_thread_saves(tmp_path):
    wrapper, optimizer = start()
    backward(wrapper, 1)
    gate = threading.Barrier(2, timeout=60)
    wait_once = functools.cache(lambda: (gate.wait(), gate.wait()))
    wrapper.module.register_state_dict_pre_hook(lambda *_: wait_once())
    with ThreadPoolExecutor(1) as pool:
        saving = pool.submit(gqt.save_checkpoint, tmp_path, wrapper, optimizer)
        gate.wait()
        for use in optimizer.step, lambda: wrapper.module(batch(1)):
            with pytest.raises(gq.InvalidArgumentError, match="another thread"):
                use()
        gate.wait()
        saving.result()
    train(wrapper, optimizer)


@on_ranks
def test_forked_child_can_collect_an_earlier_model_but_use_none():
    table = wrap().module.table
    gc.disable()
    fold = [*start()]
    fold.append(fold)
    del fold
    if not (child := os.fork()):
        status = 1
        try:
            gc.collect()
            table(batch(1))
        except gq.UnavailableError:
            status = 0
        finally:
            os._exit(status)
    gc.enable()
    assert os.waitpid(child, 0)[1] == 0
    assert table(batch(1)).isfinite().all()


@on_ranks
def test_rank_that_leaves_uneven_lookups_by_an_error_still_serves():
    wrapper, twin = wrap_with_twin(Model())
    with contextlib.suppress(KeyError), wrapper.uneven_lookups():
        if dist.get_rank() == 1:
            raise KeyError
        torch.testing.assert_close(wrapper.module(batch(1)), twin(batch(1)))
    assert_same_model(wrapper, twin)


@pytest.mark.parametrize("num_blocks", [1, 2])
@on_ranks
def test_uneven_lookups_cover_all_wrappers(num_blocks):
    towers = [wrap_with_twin(Model()), wrap_with_twin(nn.Embedding(1001, 2))]
    with contextlib.ExitStack() as stack:
        for wrapper, _ in towers[:num_blocks]:
            stack.enter_context(wrapper.uneven_lookups())
        for step in range(dist.get_rank(), 3 * dist.get_rank()):
            wrapper, twin = towers[step % 2]
            torch.testing.assert_close(wrapper.module(batch(step)), twin(batch(step)))


@pytest.mark.parametrize("holder", ["autocast", "profiler"])
@on_ranks
def test_model_stays_usable_if_something_holds_a_gathered_table(holder, tmp_path):
    models = wrapper, twin = wrap_with_twin(Model().float())
    context = torch.autocast("cpu") if holder == "autocast" else torch.profiler.profile(record_shapes=True)
    with contextlib.ExitStack() as stack, wrapper.gathered():
        if dist.get_rank() == 0:
            stack.enter_context(context)
        nn.functional.linear(torch.ones(4), wrapper.module.table.weight)
    if holder == "profiler":
        with pytest.raises(gq.InvalidArgumentError, match=r"on rank 0: .* profiler"), wrapper.gathered():
            pass
    for model in models:
        train(model, gqt.optim.SGD(model.parameters(), 0.05))
    gqt.save_checkpoint(tmp_path, wrapper)
    del context
    assert_same_model(wrapper, twin)


@on_ranks
def test_model_can_be_saved_after_a_pass_that_left_a_layer_unused(tmp_path):
    model = Model()
    model.unused = nn.Linear(1, 1)
    wrapper, twin = wrap_with_twin(model)
    backward(wrapper, 1)
    gqt.save_checkpoint(tmp_path, wrapper)
    assert_same_model(wrapper, twin)
