"""`worker.batches()` and `batches=`: one queue of batches for all workers."""

import json
import shutil
import threading
from collections import Counter

import numpy as np
import pytest

import gradquorum as gq
from tests.replicas import ignore
from tests.support import TIMEOUT, wait_until

NUM_ROWS = 64
STALE = gq.ApplyStatus.STALE


def make_group(make, num_workers, max_per_worker=1, **options):
    members = {"uses": gq.SparseSpec("float32", (NUM_ROWS, 1), "SUM")}
    return make.group(members, expected_workers=num_workers, max_per_worker=max_per_worker, **options)


def use(batch, value=-1.0):
    return {"uses": ([batch % NUM_ROWS], np.float32([[value]]))}


def work(sync, index, wait=True):
    with sync.worker(index) as worker:
        for batch in worker.batches():
            worker.apply(use(batch), wait=wait)


def uses(params):
    return params.export("uses").ravel().tolist()


def once_each(num_batches):
    return [1.0] * num_batches + [0.0] * (NUM_ROWS - num_batches)


class Job:
    """A chief and its workers, which a test drives from one thread."""

    def __init__(self, make, num_workers, num_required, checkpoint=None, init=None, **options):
        self.group = make_group(make, num_workers, **options)
        self.params = gq.Parameters(self.group, gq.optim.SGD(1.0), checkpoint=checkpoint, init=init)
        self.sync = gq.SyncReplicas(self.group, num_required, num_workers=num_workers, update=self.params)
        self.workers = [self.sync.worker(index) for index in range(num_workers)]
        self.loops = [worker.batches() for worker in self.workers]

    def run(self, batches):
        """Train the rounds that are complete, and return whether all `batches` have counted."""
        try:
            self.sync.run(batches=batches, timeout=0)
        except gq.DeadlineExceededError:
            return False
        return True

    def deal(self, *indices):
        return [next(self.loops[index]) for index in indices]

    def apply(self, index, batch):
        return self.workers[index].apply(use(batch))

    def train(self, *indices):
        batches = self.deal(*indices)
        assert all(self.apply(index, batch) for index, batch in zip(indices, batches, strict=True))
        return batches

    def kill(self, index):
        with pytest.raises(KeyboardInterrupt), self.workers[index]:
            raise KeyboardInterrupt


@pytest.fixture
def job(make):
    jobs = []

    def start(*arguments, **options):
        jobs.append(Job(make, *arguments, **options))
        return jobs[-1]

    yield start
    for one in jobs:
        one.sync.close()
        one.params.close()


@pytest.mark.parametrize(
    ("num_required", "staleness", "wait"),
    [
        ("all", "strict", True),
        (3, "strict", False),
        ("all-1", gq.Window(1), True),
        ("auto", gq.Window(2), False),
        ("auto", "strict", True),
    ],
)
def test_each_epoch_trains_every_batch_once(make, run_thread, num_required, staleness, wait):
    group = make_group(make, 4, staleness=staleness)
    with gq.Parameters(group, gq.optim.SGD(1.0)) as params:
        with gq.SyncReplicas(group, num_required, num_workers=4, update=params) as sync:
            calls = [run_thread(work, sync, index, wait) for index in range(4)]
            group.wait_for_workers(4, timeout=TIMEOUT)
            for end in 0, 13, 14, 30:
                sync.run(batches=end, timeout=TIMEOUT)
                assert uses(params) == once_each(end)
                assert params.num_batches == group.num_batches == end
        assert [call.result() for call in calls] == [None] * 4


def test_rounds_yields_the_updates_of_a_function(make, run_thread):
    seen, group = Counter(), make_group(make, 2, max_per_worker=2)

    def update(gradients):
        seen.update(gradients["uses"].indices.tolist())
        assert group.num_batches == seen.total()

    with gq.SyncReplicas(group, 4, num_workers=2, max_per_worker=2, update=update) as sync:
        for index in range(2):
            run_thread(work, sync, index)
        assert [update.num_gradients for update in sync.rounds(batches=9, timeout=TIMEOUT)] == [4, 4, 1]
    assert seen == Counter(range(9))


def test_lowest_free_batch_goes_first_and_sets_the_step(job):
    job = job(3, 2)
    job.run(10)
    assert job.deal(2, 0, 1) == [0, 1, 2]
    assert job.apply(0, 1) and job.apply(1, 2)
    job.run(10)
    assert job.deal(0, 1) == [0, 3]
    assert [worker.step for worker in job.workers] == [1, 1, 0]
    assert job.apply(2, 0).status is STALE


def test_body_that_applies_nothing_gets_its_batch_again(job):
    job = job(2, "all")
    job.run(10)
    assert job.deal(0, 1) == [0, 1]
    job.kill(0)
    assert job.deal(1) == [1]
    assert job.apply(1, 1)
    job.run(10)
    assert job.deal(1, 1, 1) == [0, 0, 0]


def test_loader_that_reads_ahead_raises(job):
    job = job(1, 1)
    job.run(10)
    with pytest.raises(gq.InvalidArgumentError, match="nothing may read ahead"):
        job.deal(0, 0, 0)


def test_idle_worker_repeats_a_batch_and_only_the_first_gradient_counts(job):
    job = job(2, "all")
    job.run(1)
    assert job.deal(0, 1) == [0, 0]
    assert job.apply(1, 0)
    assert job.apply(0, 0).status is STALE
    assert job.run(1)
    assert uses(job.params) == once_each(1)


def test_loop_returns_at_once_if_its_batches_have_counted(job):
    job = job(2, "all")
    job.run(10)
    job.train(0, 1)
    job.run(10)
    job.train(0)
    assert job.sync.run(batches=2, timeout=TIMEOUT) == 0
    assert job.params.num_batches == job.group.num_batches == 2


def test_dead_workers_batch_goes_to_another_and_the_quorum_shrinks(job, caplog):
    job = job(2, 2)
    job.run(2)
    assert job.deal(1) == [0]
    job.kill(1)
    for batch in range(2):
        assert job.train(0) == [batch]
        assert next(job.sync.rounds(batches=2, timeout=TIMEOUT)).workers == (0,)
    assert job.run(2)
    assert caplog.text.count("these workers have died: 1 (on batch 0). Any live worker trains their batches") == 1


def test_batch_that_kills_each_worker_ends_the_job_and_is_named(make, run_thread, caplog):
    def work_until(index, fatal):
        with sync.worker(index) as worker:
            for batch in worker.batches():
                worker.apply(use(batch + 0 // (batch - fatal)), wait=True)

    group = make_group(make, 2)
    params = gq.Parameters(group, gq.optim.SGD(1.0))
    with params, gq.SyncReplicas(group, "auto", num_workers=2, update=params) as sync:
        calls = [run_thread(work_until, index, 5) for index in range(2)]
        with pytest.raises(gq.UnavailableError, match=r"0 \(on batch 5\), 1 \(on batch 5\)") as caught:
            sync.run(batches=20, timeout=TIMEOUT)
        assert caught.value.left == (0, 1)
        assert isinstance(caught.value.__cause__, ZeroDivisionError)
        assert caplog.text.count("of SyncReplicas has failed") == 2
        for call in calls:
            with pytest.raises(ZeroDivisionError):
                call.result()
        with pytest.raises(gq.DeadlineExceededError):  # The chief now waits for new workers.
            sync.run(batches=20, timeout=0.01)
        run_thread(work, sync, 1)
        sync.run(batches=20, timeout=TIMEOUT)
        assert uses(params) == once_each(20)


def test_timeout_names_the_fatal_batch_while_a_worker_has_not_joined(make):
    with gq.SyncReplicas(make_group(make, 2), "auto", num_workers=2, update=ignore) as sync:
        with pytest.raises(gq.DeadlineExceededError):
            sync.run(batches=5, timeout=0)
        with pytest.raises(KeyboardInterrupt), sync.worker(0) as worker:
            next(worker.batches())
            raise KeyboardInterrupt
        with pytest.raises(gq.DeadlineExceededError, match=r"(?s)0 \(on batch 0\).*have not joined: 1"):
            sync.run(batches=5, timeout=0)


def test_error_of_an_update_says_that_its_batches_have_counted(make, run_thread):
    with gq.SyncReplicas(make_group(make, 1), 1, num_workers=1, update=lambda _: 1 / 0) as sync:
        run_thread(work, sync, 0)
        with pytest.raises(ZeroDivisionError, match="1 batches of step 0 have counted"):
            sync.run(batches=5, timeout=TIMEOUT)


def test_new_tables_refuse_a_queue_that_has_begun(job):
    job = job(1, 1)
    job.run(10)
    job.train(0)
    job.run(10)
    job.params.close()
    with pytest.raises(gq.InvalidArgumentError, match="has trained 1 batches, which they would never get"):
        gq.Parameters(job.group, gq.optim.SGD(1.0))


def test_group_without_a_queue_can_train_a_queues_checkpoint(job, make, tmp_path):
    job = job(1, 1)
    job.run(10)
    job.train(0)
    job.run(10)
    job.params.save(tmp_path)
    group = make.group({"uses": gq.SparseSpec("float32", (NUM_ROWS, 1), "SUM")})
    with gq.Parameters(group, gq.optim.SGD(1.0)) as params:
        params.load(tmp_path)
        assert group.apply(use(1), local_step=None)
        params.update(1, timeout=TIMEOUT)
        assert uses(params) == once_each(2)


def test_late_gradient_counts_in_a_window_and_keeps_its_batch_meanwhile(job):
    job = job(2, 1, staleness=gq.Window(1))
    job.run(10)
    assert job.deal(1) == [0]
    assert job.train(0) == [1]
    job.run(10)
    assert job.deal(0) == [2]
    assert job.apply(1, 0).lag == 1
    job.run(10)
    assert job.params.num_batches == 2


def test_batch_is_free_again_once_its_window_has_passed(job):
    job = job(2, 1, staleness=gq.Window(1))
    job.run(10)
    job.deal(1)
    for expected in 1, 2, 0:
        assert job.train(0) == [expected]
        job.run(10)
    assert job.apply(1, 0).status is STALE


def test_state_does_not_grow_while_one_batch_is_under_way(job):
    job = job(2, 1, staleness=gq.Weighted())
    job.run(50)
    job.deal(1)
    for _ in range(20):
        job.train(0)
        job.run(50)
    assert json.loads(job.group.state_dict()["header"].tobytes())["batches"] == {"stop": 21, "missing": [0]}


def test_batch_that_is_skipped_as_nonfinite_has_counted(job):
    job = job(1, 1, on_nonfinite="skip")
    job.run(3)
    for batch, value in enumerate([np.nan, -1.0, np.inf]):
        assert job.deal(0) == [batch]
        job.workers[0].apply(use(batch, value))
        assert job.run(3) == (batch == 2)
    assert uses(job.params)[:3] == [0, 1, 0]


def test_empty_gradient_skips_a_batch_without_waiting_for_the_others(job):
    job = job(2, 1)
    job.run(1)
    job.deal(0)
    job.workers[0].apply({})
    assert job.run(1)


def test_discard_frees_its_batches(job):
    job = job(3, "all")
    job.run(10)
    job.train(0, 1)
    assert job.deal(2) == [2]
    assert job.group.discard() == 2
    assert job.apply(2, 2).status is STALE
    job.run(10)
    assert job.train(2, 1, 0) == [0, 1, 2]


def test_discard_frees_the_batches_of_a_compacted_log(make):
    group = make.group({"bias": gq.DenseSpec("float32", (4,))}, expected_workers=4, max_per_worker=1)
    with gq.SyncReplicas(group, "all", num_workers=4, update=ignore) as sync:
        workers = [sync.worker(index) for index in range(3)]
        loops = [worker.batches() for worker in workers]
        for _ in range(2):
            with pytest.raises(gq.DeadlineExceededError):
                sync.run(batches=10, timeout=0)
            for index, worker in enumerate(workers):
                assert next(loops[index]) == index
                assert worker.apply({"bias": np.ones(4, np.float32)})
            state = group.state_dict()
            group.discard()
            group.load_state_dict(state)
            group.discard()


def test_assign_makes_the_workers_repeat_their_batches(make, run_thread):
    group = make_group(make, 2)
    params = gq.Parameters(group, gq.optim.SGD(1.0))
    with params, gq.SyncReplicas(group, "all", num_workers=2, update=params) as sync:
        for index in range(2):
            run_thread(work, sync, index)
        for _ in sync.rounds(batches=10, timeout=TIMEOUT):
            params.assign("uses", [NUM_ROWS - 1], [[0.0]])
        assert uses(params) == once_each(10)


def test_load_rolls_the_queue_back(job, tmp_path):
    job = job(2, 1)
    job.run(10)
    job.deal(1)
    job.train(0)
    job.run(10)
    job.params.save(tmp_path)
    job.train(0)
    job.run(10)
    assert job.deal(0) == [2]
    job.params.load(tmp_path)
    assert job.apply(0, 2).status is STALE
    assert job.params.num_batches == gq.load_tables(tmp_path).num_batches == 1
    job.run(10)
    assert job.deal(0, 1) == [0, 2]


def test_job_resumes_on_another_number_of_workers(job, tmp_path):
    first = job(3, 2, checkpoint=tmp_path)
    first.run(10)
    first.deal(0)
    first.train(1, 2)
    first.run(10)
    first.train(1)
    first.params.close()
    second = job(2, "all", checkpoint=tmp_path)
    second.run(4)
    assert second.train(0, 1) == [0, 3]
    assert second.run(4)
    assert uses(second.params) == once_each(4)


def test_queue_raises_after_a_load_of_another_job_until_it_is_resumed_or_fine_tuned(job, tmp_path):
    first = job(1, 1, checkpoint=tmp_path / "first")
    first.run(10)
    first.train(0)
    first.run(10)
    first.params.close()
    second = job(1, 1, checkpoint=tmp_path / "second")
    second.params.load(tmp_path / "first")
    for read in lambda: second.run(10), lambda: second.deal(0), lambda: second.params.num_batches:
        with pytest.raises(gq.InvalidArgumentError, match=r"batches: .* another job's, .*first, .* copy .* init="):
            read()
    resumed = job(1, 1, checkpoint=shutil.copytree(tmp_path / "first", tmp_path / "resumed"))
    tuned = job(1, 1, checkpoint=tmp_path / "tuned", init={"uses": gq.load_tables(tmp_path / "first").export("uses")})
    for one, batch in (resumed, 1), (tuned, 0):
        one.run(10)
        assert (uses(one.params), one.deal(0)) == (once_each(1), [batch])


@pytest.mark.parametrize("num_workers", [1, 2, 3])
def test_state_dict_has_the_batches_of_the_open_round_for_any_number_of_workers(job, num_workers):
    first, second = job(2, "all"), job(num_workers, "all")
    first.run(10)
    first.deal(0)
    first.train(1)
    second.group.load_state_dict(first.group.state_dict())
    second.run(2)
    assert second.train(0) == [0]
    assert second.run(2)
    assert uses(second.params) == once_each(2)


@pytest.mark.parametrize("batches", [{"stop": 2, "missing": [1]}, {"stop": 3, "missing": [0]}, {"stop": -1}])
def test_state_whose_batches_do_not_fit_its_gradients_is_rejected(job, batches):
    first, second = job(2, "all"), job(2, "all")
    first.run(10)
    first.train(0)
    state = first.group.state_dict()
    header = json.loads(state["header"].tobytes()) | {"batches": batches}
    with pytest.raises(gq.InvalidArgumentError, match="batch"):
        second.group.load_state_dict(state | {"header": np.frombuffer(json.dumps(header).encode(), np.uint8)})


def test_sum_has_the_order_of_the_batches_whoever_computed_them(job):
    values, results = [1e8, 1.0, -1e8], []
    for order in (0, 1, 2), (0, 2, 1), (2, 0, 1):
        one = job(3, "all", order="worker")
        one.run(3)
        batches = dict(zip(order, one.deal(*order), strict=True))
        for index, batch in sorted(batches.items()):
            one.workers[index].apply(use(0, values[batch]))
        assert one.run(3)
        results.append(uses(one.params)[0])
    assert results == [0.0] * 3


def test_apply_to_the_group_in_the_body_counts_for_the_batch(job):
    job = job(1, 1)
    job.run(2)
    for batch in range(2):
        assert job.deal(0) == [batch]
        assert job.group.apply(use(batch), local_step=job.workers[0].step)
        assert job.run(2) == (batch == 1)


@pytest.mark.parametrize("through_group", [False, True])
def test_second_gradient_for_a_batch_raises(job, through_group):
    job = job(1, 1)
    job.run(2)
    job.train(0)
    with pytest.raises(gq.InvalidArgumentError, match="one gradient for batch 0, got a second one"):
        job.group.apply(use(0), local_step=None) if through_group else job.apply(0, 0)


def test_replaced_worker_cannot_count_for_its_successors_batch(job):
    job = job(2, "all")
    job.run(10)
    assert job.deal(1, 0) == [0, 1]
    job.kill(1)
    successor = job.sync.worker(0)
    loop = successor.batches()
    assert next(loop) == 0
    assert job.apply(0, 1).status is STALE
    assert successor.apply(use(0))


# The quorum "auto"


@pytest.mark.parametrize("uses_queue", [False, True])
def test_auto_goes_on_without_a_hung_worker_and_stats_name_it(make, run_thread, uses_queue):
    def work_or_hang(index):
        with sync.worker(index) as worker:
            for batch in worker.batches() if uses_queue else worker:
                if index == 2:
                    is_hung.set()
                    may_go_on.wait(TIMEOUT)
                is_hung.wait(TIMEOUT)
                worker.apply(use(batch), wait=True)

    group, is_hung, may_go_on = make_group(make, 3), threading.Event(), threading.Event()
    with gq.SyncReplicas(group, "auto", num_workers=3, update=ignore) as sync:
        for index in range(3):
            run_thread(work_or_hang, index)
        group.wait_for_workers(3, timeout=TIMEOUT)
        updates = sync.rounds(batches=12, timeout=TIMEOUT) if uses_queue else sync.rounds(6, TIMEOUT)
        assert {worker for update in updates for worker in update.workers} <= {0, 1}
        may_go_on.set()
        wait_until(lambda: group.stats().workers[2].stale == 1)


@pytest.mark.no_ray
def test_auto_ends_a_round_at_its_deadline_without_another_call(job, monkeypatch):
    monkeypatch.setattr("gradquorum.training.sync_replicas._POLL_SECONDS", 10 * TIMEOUT)
    job = job(2, "auto")
    job.run(10)
    job.deal(1)
    job.train(0)
    assert next(job.sync.rounds(batches=10)).workers == (0,)


def test_auto_needs_one_gradient_for_each_worker(make):
    with pytest.raises(gq.InvalidArgumentError, match="expected a number with max_per_worker=2, got 'auto'"):
        gq.SyncReplicas(make_group(make, 2, 2), "auto", num_workers=2, max_per_worker=2, update=ignore)


# Bad input


@pytest.mark.parametrize("batches", [-1, 1.5, "3", True, [0, 1], range(3), 2**63], ids=repr)
def test_batches_that_is_no_count_raises(job, batches):
    job = job(1, 1)
    for loop in job.sync.run, job.sync.rounds:
        with pytest.raises(gq.InvalidArgumentError, match=r"^batches"):
            loop(batches=batches)
    assert job.sync.worker(0).begin(timeout=TIMEOUT) == 0


def test_batches_with_a_number_of_rounds_raises(job):
    with pytest.raises(gq.InvalidArgumentError, match="expected rounds or batches, got both"):
        job(1, 1).sync.run(3, batches=10)


@pytest.mark.parametrize("num_rounds", [None, 5])
def test_chief_without_batches_raises_for_a_worker_of_the_queue(make, run_thread, num_rounds):
    with gq.SyncReplicas(make_group(make, 1), 1, num_workers=1, update=ignore) as sync:
        run_thread(work, sync, 0)
        with pytest.raises(gq.InvalidArgumentError, match=r"expected a chief that calls sync.run\(batches="):
            sync.run(num_rounds, timeout=TIMEOUT)
        assert sync.run(batches=3, timeout=TIMEOUT) == 3


@pytest.mark.parametrize("mistake", [next, lambda _: None], ids=["loop", "apply"])
def test_worker_without_batches_raises_and_so_does_the_chief(job, mistake):
    job = job(1, 1)
    job.run(10)
    worker = job.sync.worker(0)
    with pytest.raises(gq.InvalidArgumentError, match="worker 0: expected one gradient for each batch"):
        mistake(iter(worker))
        worker.apply(use(0))
    with pytest.raises(gq.InvalidArgumentError, match="worker 0: expected one gradient for each batch"):
        job.run(10)
    assert job.train(0) == [0]


def test_job_with_positions_refuses_the_queue(job):
    job = job(2, 1)
    job.sync.worker(0).apply(use(0))
    for call in lambda: job.run(10), lambda: job.deal(1):
        with pytest.raises(gq.InvalidArgumentError, match="has gradients from `for step in worker`"):
            call()
    assert job.sync.run(1, timeout=TIMEOUT) == 1


def test_job_of_the_queue_refuses_positions(job):
    job = job(2, 1)
    job.run(10)
    job.train(0)
    job.run(10)
    first, second = job.workers[0], job.sync.worker(1)
    for call in lambda: first.position, first.begin, first.__iter__, lambda: second.position:
        with pytest.raises(gq.InvalidArgumentError, match="queue"):
            call()
    with pytest.raises(gq.InvalidArgumentError, match="read num_batches"):
        job.params.positions  # noqa: B018


def test_defer_refuses_the_queue(job):
    job = job(1, 1, staleness=gq.Defer())
    for call in lambda: job.run(10), lambda: job.deal(0):
        with pytest.raises(gq.InvalidArgumentError, match=r"got Defer.*Window\(1\)"):
            call()


def test_worker_outside_sync_replicas_has_no_queue(make):
    with pytest.raises(gq.InvalidArgumentError, match="expected a worker of SyncReplicas"):
        next(make.sparse("float32", (5, 1)).worker("a").batches())
