"""A handle attaches while Ray unpickles it. Ray holds a lock then, and may use a thread that its own calls need."""

import os
import signal

import pytest

import gradquorum as gq
from tests.support import TIMEOUT, Call, look_into

pytestmark = [pytest.mark.ray, pytest.mark.slow]


@pytest.fixture
def holder(ray_cluster):
    """Return an actor that keeps the accumulator passed to it."""

    class Holder:
        def keep(self, acc):
            self.acc = acc

        def offer(self):
            return bool(self.acc.apply_grad([1], [[1.0]]))

    actor = ray_cluster.remote(num_cpus=0)(Holder).remote()
    yield actor
    ray_cluster.kill(actor)


def test_handle_can_be_passed_as_an_argument_while_the_coordinator_dies(ray_cluster, make, holder):
    class Killer:
        def __reduce__(self):
            return os.kill, (process, signal.SIGKILL)

    acc = make(1)
    process = look_into(acc._client._session.coordinator, lambda self: os.getpid())
    ray_cluster.get(holder.keep.remote(acc), timeout=TIMEOUT)
    keep = holder.__ray_call__.remote(lambda self, both: self.keep(both[1]), (Killer(), acc))
    ray_cluster.get(keep, timeout=TIMEOUT)
    assert ray_cluster.get(holder.offer.remote(), timeout=TIMEOUT)
    assert acc.num_accumulated() == 1


def test_handle_can_be_fetched_outside_the_main_thread(ray_cluster, make):
    acc = make(1)
    assert Call(ray_cluster.get, ray_cluster.put(acc)).result().apply_grad([1], [[1.0]])
    assert acc.num_accumulated() == 1


def test_handle_can_be_the_result_of_a_future(ray_cluster, make, holder):
    acc = make(1)
    returned = holder.__ray_call__.remote(lambda self, acc: acc, acc).future().result(TIMEOUT)
    assert returned.apply_grad([1], [[1.0]])
    assert acc.num_accumulated() == 1


def test_unpickled_handle_keeps_the_accumulator_open_before_its_first_use(ray_cluster, make, holder, name):
    acc = make(1)
    ray_cluster.get(holder.keep.remote(acc), timeout=TIMEOUT)
    acc.close()
    assert ray_cluster.get(holder.offer.remote(), timeout=TIMEOUT)
    assert gq.attach(name, "ray").close(for_all=True) == 1
