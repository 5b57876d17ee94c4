"""Kill workers, shards, the coordinator and raylets at random, and check that every gradient is accounted for.

Run ``python -m tests.targets.ray.chaos --kills 30 --seed 1``. It is a separate program, because it starts raylets.
"""

import argparse
import contextlib
import time
from collections import Counter

import numpy as np
import ray
from ray.cluster_utils import Cluster
from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

import gradquorum as gq
from gradquorum.ray import Target
from gradquorum.targets.ray.local_cluster import confined

NUM_WORKERS = 3
ROWS = 4  # Each gradient has this many rows, spread over both shards. No two gradients share a row.
SPACE = 1_000_000  # Each worker has this many ids.
FAST_HEALTH_CHECKS = {
    "health_check_initial_delay_ms": 0,
    "health_check_period_ms": 500,
    "health_check_timeout_ms": 10000,  # A busy raylet may be slow. A killed raylet is still noticed at once.
    "health_check_failure_threshold": 3,
}
LOOK_SECONDS = 5.0
WAIT_SECONDS = 90.0


@ray.remote(num_cpus=0)
class Board:
    """An actor that records the workers' receipts and errors. It is never killed."""

    def __init__(self):
        self.receipts = Counter()
        self.highest = Counter()
        self.named = Counter()
        self.events = []
        self.stop = False

    def begin(self, worker, sequence):
        self.events.append((worker, sequence, "first of this life"))

    def accepted(self, worker, sequence, receipt):
        self.receipts[worker, sequence] += 1
        self.events.append((worker, sequence, receipt))
        self.highest[worker] = max(self.highest[worker], sequence)
        # After an aborted round, a replacement worker restarts at an earlier sequence number, and must catch up.
        return self.stop and sequence >= self.highest[worker]

    def lost(self, worker, sequence, error):
        self.named.update(error.resend)
        self.events.append((worker, sequence, error))

    def end(self):
        self.stop = True

    def read(self):
        return self.receipts, self.named, self.events


@ray.remote(num_cpus=0)
class Worker:
    def make_round(self, target):
        self.acc = gq.SparseConditionalAccumulator("int64", (None, 1), "chaos", reduction_type="SUM", target=target)

    def work(self, name, board, worker):
        """Apply gradients until told to stop. A replacement worker resumes where the killed worker stopped."""
        acc = gq.attach(name, "ray")
        todo = []
        following = acc.last_sequence(worker) + 1  # This process has no gradient to lose yet.
        ray.get(board.begin.remote(worker, following))
        while True:
            sequence = todo.pop(0) if todo else following
            try:
                receipt = offer(acc, worker, sequence)
            except gq.UnavailableError as error:
                ray.get(board.lost.remote(worker, sequence, error))
                todo = sorted({*todo, sequence, *(lost for _, lost in error.resend)})  # The dedup window is 64 wide.
                continue
            following = max(following, sequence + 1)
            assert (receipt.first_status or receipt.status) is gq.ApplyStatus.ACCEPTED, receipt
            if receipt and ray.get(board.accepted.remote(worker, sequence, receipt)) and not todo:
                return sequence


def offer(acc, worker, sequence):
    ids = worker * SPACE + sequence * ROWS + np.arange(ROWS)
    return acc.apply_grad(ids, np.ones((ROWS, 1), np.int64), local_step=None, worker=worker, sequence=sequence)


def node_of(actor):
    return ray.get(actor.__ray_call__.remote(lambda self: ray.get_runtime_context().get_node_id()))


def two_shards(direct):
    return Target(2, resources={"shard": 1}, direct=direct)


def check_path(acc, direct):
    """Check that a running job has connected directly to its coordinator and shards, or that it has not."""
    client, deadline = acc._client._session, time.monotonic() + WAIT_SECONDS
    for actor in client.coordinator, *client.shards:
        while ray.get(actor.__ray_call__.remote(lambda self: self._listener.num_connections > 0)) != direct:
            assert time.monotonic() < deadline, "the calls take the wrong path"
            time.sleep(0.1)


def patiently(start):
    """Call `start` with retries, because Ray's startup times out too early when all cores are busy."""
    for left in (4, 3, 2, 1, 0):
        try:
            return start()
        except Exception as error:
            if not left:
                raise
            print(f"not started, once more: {error}", flush=True)


def make_cluster():
    head = {"num_cpus": 2, "object_store_memory": 128 << 20, "_system_config": FAST_HEALTH_CHECKS}
    return Cluster(initialize_head=True, head_node_args=head)


class Raylets:
    """A head and two nodes with room for one shard each, to which this process connects."""

    def __init__(self):
        self.cluster = patiently(make_cluster)
        self.nodes = [self.add_node() for _ in range(2)]
        ray.init(address=self.cluster.address, log_to_driver=False)

    def add_node(self):
        options = {"num_cpus": 1, "resources": {"shard": 1}, "object_store_memory": 128 << 20}
        return patiently(lambda: self.cluster.add_node(**options))

    def replace_node(self, which):
        self.cluster.remove_node(self.nodes.pop(which), allow_graceful=False)
        self.nodes.append(self.add_node())

    def end(self):
        ray.shutdown()
        self.cluster.shutdown()


class Chaos:
    def __init__(self, seed, direct):
        self.rng, self.direct = np.random.default_rng(seed), direct
        self.raylets = Raylets()
        node = self.raylets.nodes[0].node_id  # The coordinator starts on this node, which is killed later.
        maker = Worker.options(scheduling_strategy=NodeAffinitySchedulingStrategy(node, soft=False)).remote()
        ray.get(maker.make_round.remote(two_shards(direct)))
        self.acc = gq.attach("chaos", "ray")
        assert node_of(self.acc._client._session.coordinator) == node
        here = NodeAffinitySchedulingStrategy(ray.get_runtime_context().get_node_id(), soft=False)
        self.board = Board.options(scheduling_strategy=here).remote()  # The head node is never killed.
        self.workers = [None] * NUM_WORKERS
        self.replaced = Counter()
        self.taken = Counter()
        self.aborts = 0
        for worker in range(NUM_WORKERS):
            self.start(worker)

    def start(self, worker):
        actor = Worker.remote()
        self.workers[worker] = actor, actor.work.remote("chaos", self.board, worker)

    def take(self, num_required):
        """Take a round, check that each gradient in it is complete, and record those gradients."""
        deadline = time.monotonic() + WAIT_SECONDS
        while True:
            try:
                result = self.acc.take_grad(num_required, timeout=LOOK_SECONDS)
                break
            except gq.DeadlineExceededError:
                assert time.monotonic() < deadline, [ray.wait([call], timeout=0) for _, call in self.workers]
                self.revive()  # Ray may be slow to notice that a node has died with all workers on it.
            except gq.UnavailableError:
                self.aborts += 1
                return False
        assert (result.values == 1).all() and len(result.indices) == ROWS * result.num_gradients
        firsts = result.indices[::ROWS]
        np.testing.assert_array_equal(result.indices.reshape(-1, ROWS), firsts[:, None] + np.arange(ROWS))
        self.taken.update((int(first) // SPACE, int(first) % SPACE // ROWS) for first in firsts)
        return True

    def strike(self, kind):
        client = self.acc._client._session
        if kind == "worker":
            worker = int(self.rng.integers(NUM_WORKERS))
            ray.kill(self.workers[worker][0])
            self.replaced[worker] += 1
            self.start(worker)
        elif kind == "shard":
            ray.kill(client.shards[int(self.rng.integers(2))].actor, no_restart=False)
        elif kind == "coordinator":
            ray.kill(client.coordinator.actor, no_restart=False)
        else:
            self.raylets.replace_node(0)  # Node 0 is the older node.
            self.revive()

    def revive(self):
        """Restart the workers that died with their node. An exception in a worker fails the test."""
        for worker, (_, call) in enumerate(self.workers):
            done, _ = ray.wait([call], timeout=0)
            if done:
                with contextlib.suppress(ray.exceptions.RayActorError):
                    ray.get(call)
                self.replaced[worker] += 1
                self.start(worker)

    def run(self, num_kills):
        kinds = ["worker", "shard", "coordinator", "worker", "raylet"]
        assert self.take(3)
        check_path(self.acc, self.direct)
        for number in range(num_kills):
            kind = kinds[number % len(kinds)] if number < len(kinds) else kinds[int(self.rng.integers(len(kinds)))]
            since, aborts = time.monotonic(), self.aborts
            for _ in range(int(self.rng.integers(1, 4))):
                self.take(int(self.rng.integers(1, 6)))
            self.strike(kind)
            while not self.take(3):
                self.revive()
            self.revive()
            print(f"{number}: {kind}; {self.aborts - aborts} aborts, {time.monotonic() - since:.1f} s", flush=True)
        ray.get(self.board.end.remote())
        last = [ray.get(call, timeout=WAIT_SECONDS) for _, call in self.workers]
        while self.acc.num_undelivered or self.acc.num_accumulated():
            self.take(1)
        self.check(last)

    def check(self, last):
        receipts, named, events = ray.get(self.board.read.remote())
        assert set(self.taken.values()) == {1}, "a gradient was in two takes"
        for (worker, sequence), times in receipts.items():
            if not self.taken[worker, sequence]:
                near = [event for event in events if event[0] == worker and abs(event[1] - sequence) < 4]
                lines = "\n".join(f"{offered}: {what}" for _, offered, what in near)
                raise AssertionError(f"gradient {sequence} of worker {worker} is in no take:\n{lines}")
            # Each extra receipt is for a gradient that was reported lost, or whose worker died before the report.
            assert times - 1 <= named[worker, sequence] + self.replaced[worker], (worker, sequence, times)
            if not self.replaced[worker]:
                assert times - 1 == named[worker, sequence], (worker, sequence, times)
        for worker, sequence in enumerate(last):
            assert all(self.taken[worker, earlier] for earlier in range(sequence + 1))
        print(f"{len(receipts)} gradients, {sum(named.values())} named as lost, {self.aborts} takes aborted")


def main():
    parser = argparse.ArgumentParser()
    parser.add_argument("--kills", type=int, default=30)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--through-ray", action="store_true", help="use no direct connections")
    arguments = parser.parse_args()
    with confined():
        chaos = Chaos(arguments.seed, not arguments.through_ray)
        try:
            chaos.run(arguments.kills)
        finally:
            chaos.raylets.end()


if __name__ == "__main__":
    main()
