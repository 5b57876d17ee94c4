"""The Lightning and Accelerate examples train, save and resume sharded tables without gathering them."""

import re
import shlex
from pathlib import Path
from typing import NamedTuple

import pytest
import torch
from torch import nn

from gradquorum.torch import load_checkpoint
from tests.interpreters import ROOT, TORCH
from tests.launcher.support import PYTHON
from tests.namespaces import ONLY_LOOPBACK, require
from tests.torch.ddp import launching
from tests.torch.ddp.test_launchers import require_installed

pytestmark = pytest.mark.linux

INSTRUMENTED_EXAMPLE = """
import os, runpy
from torch.optim.optimizer import register_optimizer_step_post_hook
from gradquorum.torch.sharding.shard import FixedShard

def forbidden(*args):
    raise SystemExit("a rank holds a whole table")

for name in "gather", "gather_state", "scatter":  # A table is scattered unless it starts on meta.
    assert hasattr(FixedShard, name)
    setattr(FixedShard, name, forbidden)

def init(shard, *args, original=FixedShard.__init__):
    original(shard, *args)
    with open(os.environ["RUN_NAME"] + ".shards", "a") as file:
        print(len(shard.local), file=file)

FixedShard.__init__ = init

@register_optimizer_step_post_hook
def spoil_third_epoch(optimizer, *args):
    [group] = optimizer.param_groups
    if optimizer.state[group["params"][0]]["step"] == 55:
        group["weight_decay"] = 2.0

runpy.run_path({example!r})["main"]()
"""

ACCELERATE_WITH_ADAGRAD = """
import pytest, torch
from accelerate import Accelerator
import gradquorum as gq

accelerator = Accelerator(cpu=True)

def new_model():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Embedding(20, 4), torch.nn.Linear(4, 1))

def new_sharded():
    model = new_model()
    ddp = gq.torch.DistributedDataParallel(model, shard_tables=[model[0]]).to(accelerator.device).to("cpu:0")
    return ddp, accelerator.prepare(gq.torch.optim.Adagrad(ddp.parameters(), 0.1, initial_accumulator_value=0.5))

def train(ddp, optimizer, steps):
    for step in steps:
        optimizer.zero_grad()
        accelerator.backward(ddp(torch.arange(5) + step + accelerator.process_index).square().mean())
        accelerator.clip_grad_norm_(ddp.parameters(), 0.5)
        optimizer.step()

ddp, optimizer = new_sharded()
train(ddp, optimizer, range(3))
with pytest.raises(gq.InvalidArgumentError) as caught:
    accelerator.save_state("state")
assert "gq.torch.save_checkpoint(folder, ddp, optimizer)" in str(caught.value), caught.value
assert "gathered" not in str(caught.value)  # Accelerate would then save the optimizer, but no model.
gq.torch.save_checkpoint("state", ddp, optimizer)

ddp, optimizer = new_sharded()
gq.torch.load_checkpoint("state", ddp, optimizer)
train(ddp, optimizer, range(3, 6))

plain = accelerator.prepare(new_model())
train(plain, torch.optim.Adagrad(plain.parameters(), 0.1, initial_accumulator_value=0.5), range(6))
with ddp.gathered():
    torch.testing.assert_close(ddp.state_dict(), plain.state_dict())
del ddp, plain
accelerator.free_memory()
accelerator.end_training()
"""


class Run(NamedTuple):
    losses: dict[int, float]
    best_loss: float
    shard_sizes: list[int]
    folder: Path


def command(trainer, num_ranks):
    if trainer == "lightning":
        return [*PYTHON, "program.py", f"--ranks={num_ranks}"]
    options = ["--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={num_ranks}"]
    # The ranks get -u. With the same option, torchrun shares their fork server.
    return [*PYTHON, "-u", "-m", "torch.distributed.run", *options, "program.py"]


def launch(folder, trainer, program, commands):
    """Run the named commands in turn. They share a network namespace, so that they can share a fork server."""
    require_installed(trainer)
    require(*ONLY_LOOPBACK, "true")
    (folder / "program.py").write_text(program)
    lines = [f"RUN_NAME={name} {shlex.join(words)} > {name}.out" for name, words in commands.items()]
    script = "\n".join(["export HF_HUB_DISABLE_TELEMETRY=1 DO_NOT_TRACK=1", *lines])
    launching.run(folder, *ONLY_LOOPBACK, "sh", "-ec", script, preload=(*TORCH, trainer, "gradquorum.torch"))


def read_run(folder, name, checkpoints):
    output = (folder / f"{name}.out").read_text()
    losses = {int(epoch): float(loss) for epoch, loss in re.findall(r"epoch (\d+): validation loss (.+)", output)}
    [best_loss] = re.findall(r"best model: validation loss (.+)", output)
    sizes = sorted(map(int, (folder / f"{name}.shards").read_text().split()))
    return Run(losses, float(best_loss), sizes, folder / checkpoints)


def saved_model(run, name):
    model = nn.Module()
    model.users, model.items, model.bias = nn.Embedding(200, 16), nn.Embedding(200, 16), nn.Parameter(torch.ones(()))
    [folder] = run.folder.glob(f"{name}*")
    load_checkpoint(folder, model)
    return model.state_dict()


@pytest.mark.long
@pytest.mark.parametrize("trainer", ["lightning", "accelerate"])
def test_example_resumes_on_more_ranks_and_keeps_the_best_model_without_gathering(tmp_path, trainer):
    program = INSTRUMENTED_EXAMPLE.format(example=str(ROOT / "examples" / f"sharded_{trainer}.py"))
    commands = {
        "whole": [*command(trainer, 2), "--epochs=3", "--folder=whole"],
        "stopped": [*command(trainer, 2), "--epochs=2", "--folder=parts"],
        "resumed": [*command(trainer, 3), "--epochs=3", "--folder=parts"],
    }
    launch(tmp_path, trainer, program, commands)
    whole, resumed = read_run(tmp_path, "whole", "whole"), read_run(tmp_path, "resumed", "parts")

    assert whole.shard_sizes == [100] * 4
    assert resumed.shard_sizes == [66] * 2 + [67] * 4
    assert whole.best_loss == min(whole.losses.values()) < 0.15  # The ratings' variance is 0.54.
    assert resumed.losses == pytest.approx({2: whole.losses[2]}, abs=2e-5)
    for name in "last", "best":
        torch.testing.assert_close(saved_model(resumed, name), saved_model(whole, name), rtol=0, atol=1e-4)
    # The last epoch is spoiled, so the resumed run must remember the best loss.
    assert resumed.best_loss == pytest.approx(whole.best_loss, abs=2e-5)
    assert resumed.best_loss < resumed.losses[2]


@pytest.mark.long
def test_accelerate_with_adagrad_matches_plain_ddp_after_following_the_advice_of_save_state(tmp_path):
    launch(tmp_path, "accelerate", ACCELERATE_WITH_ADAGRAD, {"adagrad": command("accelerate", 2)})
