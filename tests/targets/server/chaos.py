"""The worker and taker processes of the chaos test. Any of them may be killed at any moment.

Gradients have disjoint rows, so the result of a take shows which gradients it contains, and whether each is complete.
"""

import contextlib
import os
import signal
from dataclasses import dataclass

import numpy as np

import gradquorum as gq
from gradquorum.targets.channel import ANSWER_SECONDS
from gradquorum.targets.server.client.session import Session
from gradquorum.targets.server.protocol import messages as m

NAME = "chaos"
NUM_WORKERS = 6
TAKER = NUM_WORKERS  # The taker's role. The workers have the roles 0, 1, ...
MAX_SEQUENCES = 50_000
MAX_ROWS = 6000

POINTS = {
    "waiting for memory to copy to": (m.Allocate, "sent"),
    "between copy and commit": (m.Apply, "about to be sent"),
    "between commit and receipt": (m.Apply, "sent"),
    "waiting for a round": (m.Take, "sent"),
    "between detach and acknowledge": (m.Acknowledge, "about to be sent"),
    "between acknowledge and its answer": (m.Acknowledge, "answered"),
}
"""The points at which a process can kill itself: a message type, and the stage of sending it."""


@dataclass(frozen=True)
class Board:
    """State that the processes share through shared memory. It is pickled as handles."""

    stop: np.ndarray
    armed: np.ndarray
    """For each role, 1 + the index of the point at which it must kill itself, or 0."""
    fired: np.ndarray
    """For each point, the number of kills there."""
    progress: np.ndarray
    """For each role, the number of completed applies or takes."""
    recording: np.ndarray
    """Whether the taker has received, or is about to receive, a round that it has not recorded."""
    receipts: np.ndarray
    """For each worker and sequence number, the number of receipts that the worker has seen."""
    taken: np.ndarray
    """For each worker and sequence number, the number of takes that contained the gradient."""

    @classmethod
    def new(cls):
        sequences = (NUM_WORKERS, MAX_SEQUENCES)
        shapes = [(), NUM_WORKERS + 1, len(POINTS), NUM_WORKERS + 1, (), sequences, sequences]
        return cls(*[gq.shared_table(shape, "int64") for shape in shapes])


def worker_name(index):
    return f"worker {index}"


def num_rows(sequence):
    """Return sizes that cover inline messages, several shared-memory sizes, and the zero-copy path."""
    return np.array([1, 30, 700, 90, MAX_ROWS])[sequence % 5]


def gradient(index, sequence):
    first = (index * MAX_SEQUENCES + sequence) * MAX_ROWS
    ids = np.arange(first, first + num_rows(sequence))
    return ids, np.stack([np.full(len(ids), sequence + 1), ids % 97], axis=1)


def record(board, taken):
    """Record which gradients a round contains, and check that each is complete and exact."""
    keys, rows = np.divmod(taken.indices, MAX_ROWS)
    workers, sequences = np.divmod(keys, MAX_SEQUENCES)
    np.testing.assert_array_equal(taken.values, np.stack([sequences + 1, taken.indices % 97], axis=1))
    np.testing.assert_array_equal(taken.counts, np.ones_like(taken.counts))
    found, first, counts = np.unique(keys, return_index=True, return_counts=True)
    np.testing.assert_array_equal(counts, num_rows(found % MAX_SEQUENCES))
    assert len(found) == taken.num_gradients
    assert not rows[first].any()
    board.taken[workers[first], sequences[first]] += 1


def install_injector(board, role):
    """Make this process kill itself at the point that `board.armed` selects."""
    send = Session.send

    def injected(self, connection, message):
        fire(message, "about to be sent")
        send(self, connection, message)
        fire(message, "sent")
        if isinstance(message, m.Acknowledge):
            assert connection.channel.readable(ANSWER_SECONDS)
            fire(message, "answered")
            board.recording[()] = 1

    def fire(message, side):
        point = board.armed[role] - 1
        if point >= 0:
            kind, when = list(POINTS.values())[point]
            if isinstance(message, kind) and when == side:
                board.fired[point] += 1
                os.kill(os.getpid(), signal.SIGKILL)

    Session.send = injected


def work(board, address, index):
    """Apply numbered gradients in a loop, resuming after this worker's last sequence number."""
    install_injector(board, index)
    acc, name = gq.attach(NAME, address), worker_name(index)
    sequence = acc.last_sequence(name) + 1
    while not board.stop:
        receipt = acc.apply_grad(*gradient(index, sequence), local_step=None, worker=name, sequence=sequence)
        assert receipt.status is gq.ApplyStatus.ACCEPTED, receipt
        board.receipts[index, sequence] += 1
        board.progress[index] += 1
        sequence += 1
        with contextlib.suppress(gq.DeadlineExceededError):
            acc.wait_published(receipt.step + 1, timeout=0.2)


def take(board, address):
    """Take rounds in a loop, and record their gradients."""
    install_injector(board, TAKER)
    acc, rng = gq.attach(NAME, address), np.random.default_rng(os.getpid())
    while not board.stop:
        with contextlib.suppress(gq.DeadlineExceededError):
            taken = acc.take_grad(int(rng.integers(1, NUM_WORKERS + 1)), timeout=0.2)
            record(board, taken)
            board.recording[()] = 0
            board.progress[TAKER] += 1
            acc.publish()
