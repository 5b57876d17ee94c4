"""Kill workers, the chief, the coordinator, shards and nodes in training. The result must stay bitwise identical.

``python -m tests.targets.ray.chaos_training --kills 20 --seed 1``. The first five kills are one of each kind.
"""

import argparse
import tempfile
import time

import numpy as np
import ray

import gradquorum as gq
from gradquorum.targets.ray.local_cluster import confined
from tests.tables import training
from tests.targets.ray.chaos import WAIT_SECONDS, Raylets, check_path, two_shards

KINDS = ("worker", "chief", "coordinator", "shard", "node")
NUM_WORKERS = 2
STEPS_PER_KILL = 30
MEMBERS = training.members("float32")


def make_group(target):
    return gq.AccumulatorGroup(
        MEMBERS, "training", target=target, expected_workers=NUM_WORKERS, max_per_worker=1, order="worker"
    )


def make_parameters(group, is_scheduled, **options):
    optimizer = gq.optim.SparseAdam((lambda step: 0.05 / (1 + step / 100)) if is_scheduled else 0.05)
    return gq.Parameters(group, optimizer, init=gq.init.Normal(0, 0.3), **options)


def undisturbed(num_steps, is_scheduled):
    group = make_group("local")
    params = make_parameters(group, is_scheduled)
    for step in range(num_steps):
        for worker in range(NUM_WORKERS):
            group.apply(training.gradient(params, *training.batch(worker, step)), step, worker=worker)
        params.update(NUM_WORKERS)
    return [params.export(name).tobytes() for name in MEMBERS]


@ray.remote(num_cpus=0)
class Chief:
    def __init__(self, folder, is_scheduled, target):
        group = make_group(target)
        self.params = make_parameters(group, is_scheduled, checkpoint=folder, checkpoint_every=7)
        self.sync = gq.SyncReplicas(group, NUM_WORKERS, num_workers=NUM_WORKERS, update=self.params)

    def handle(self):
        return self.params

    def train(self, last_step):
        """Train up to `last_step`. Return the tables, and the steps that training rolled back to."""
        rollbacks = []
        while True:
            try:
                self.sync.run(last_step - self.params.step, timeout=WAIT_SECONDS)
                if self.params.step == last_step:
                    return [self.params.export(name).tobytes() for name in MEMBERS], rollbacks
            except gq.UnavailableError as error:
                if error.step is not None:
                    rollbacks.append(error.step)
                elif error.live is None:
                    raise
                time.sleep(0.1)  # Wait for a worker to restart.


@ray.remote(num_cpus=0)
class Worker:
    def work(self, params, index, target):
        """Run the standard worker loop, which handles no errors."""
        sync = gq.SyncReplicas(make_group(target), NUM_WORKERS, num_workers=NUM_WORKERS, update=None)
        training.work(sync, params, index)


class Chaos:
    def __init__(self, seed, folder, direct):
        self.target = two_shards(direct)
        self.rng, self.options = np.random.default_rng(seed), (folder, seed % 2 == 1, self.target)
        self.raylets = Raylets()
        self.group, self.chief = make_group(self.target), Chief.remote(*self.options)
        self.params = ray.get(self.chief.handle.remote())  # This handle outlives the first chief.
        self.workers = [self.start_worker(index) for index in range(NUM_WORKERS)]

    def start_worker(self, index):
        actor = Worker.remote()
        return actor, actor.work.remote(self.params, index, self.target)

    def kill(self, kind):
        client, which = self.group._client._session, int(self.rng.integers(2))
        if kind == "node":
            self.raylets.replace_node(which)
        elif kind in ("coordinator", "shard"):
            ray.kill((client.coordinator if kind == "coordinator" else client.shards[which]).actor, no_restart=False)
        else:
            ray.kill(self.chief if kind == "chief" else self.workers[which][0])

    def train(self, last_step, kind=None):
        """Train up to a step with one kill on the way, and restart killed actors. Raise any other failure."""
        call, until = self.chief.train.remote(last_step), time.monotonic() + 2 * WAIT_SECONDS
        if kind is not None:
            self.group.wait_published(last_step - int(self.rng.integers(15, STEPS_PER_KILL)), timeout=WAIT_SECONDS)
            time.sleep(self.rng.random() * 0.02)
            self.kill(kind)
        while True:
            calls = [call, *(work for _, work in self.workers)]
            done, _ = ray.wait(calls, timeout=max(until - time.monotonic(), 0))
            assert done, f"stuck at step {self.params.step}"
            try:
                answer = ray.get(done[0])
            except ray.exceptions.RayActorError:
                if done[0] == call:
                    self.chief = Chief.remote(*self.options)
                    call = self.chief.train.remote(last_step)
                else:
                    self.workers[calls.index(done[0]) - 1] = self.start_worker(calls.index(done[0]) - 1)
            else:
                assert done[0] == call, "the loop of a worker has ended"
                return answer

    def run(self, num_kills):
        step = 10
        tables, _ = self.train(step)
        check_path(self.group, self.target.direct)
        for number in range(num_kills):
            kind, since = KINDS[number] if number < len(KINDS) else self.rng.choice(KINDS), time.monotonic()
            step += STEPS_PER_KILL
            tables, rollbacks = self.train(step, kind)
            print(f"{number}: {kind}; back to {rollbacks}, {time.monotonic() - since:.1f} s", flush=True)
            assert not rollbacks or kind not in ("worker", "chief"), "an update was lost"
        assert tables == undisturbed(step, self.options[1])


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--through-ray", action="store_true", help="use no direct connections")
    arguments = parser.parse_args()
    with confined(), tempfile.TemporaryDirectory() as folder:
        chaos = Chaos(arguments.seed, folder, not arguments.through_ray)
        try:
            chaos.run(arguments.kills)
        finally:
            chaos.raylets.end()


if __name__ == "__main__":
    main()
