"""The workers and the taker of the restart test. They outlive the server, and continue with its replacement.

A worker resumes after its last sequence number. The taker recognizes a redelivered round by its step.
"""

import contextlib
import os
import signal
import time
from dataclasses import dataclass

import numpy as np

import gradquorum as gq
from gradquorum.targets.server.client.session import Session
from gradquorum.targets.server.protocol import messages as m
from tests.targets.server import chaos

NUM_WORKERS = 4
TAKER = NUM_WORKERS

BEFORE, AFTER = 1, 2  # Relative to the acknowledgment of a round.


@dataclass(frozen=True)
class Board:
    """State that the processes share through shared memory. It is pickled as handles."""

    stop: np.ndarray
    pause: np.ndarray
    """Whether the taker must pause."""
    strike: np.ndarray
    """When the taker must kill the server: `BEFORE` or `AFTER` its next acknowledgment, or 0 for never."""
    server: np.ndarray
    """The server's PID."""
    progress: np.ndarray
    """For each role, the number of completed applies or takes."""
    next_step: np.ndarray
    """The step of the next new round."""
    num_again: np.ndarray
    """The number of redelivered rounds."""
    num_resent: np.ndarray
    """For each worker, the number of accepted gradients that it resent to the next server."""
    taken: np.ndarray
    """For each worker and sequence number, the number of rounds that contained it, excluding redeliveries."""

    @classmethod
    def new(cls):
        shapes = [(), (), (), (), NUM_WORKERS + 1, (), (), NUM_WORKERS, (NUM_WORKERS, chaos.MAX_SEQUENCES)]
        return cls(*[gq.shared_table(shape, "int64") for shape in shapes])


def reach(board, address):
    """Wait for a server, and return a handle to the accumulator."""
    while not board.stop:
        with contextlib.suppress(gq.UnavailableError):
            return gq.SparseConditionalAccumulator("int64", (None, 2), chaos.NAME, reduction_type="SUM", target=address)
        time.sleep(0.01)
    raise SystemExit


def work(board, address, index):
    """Apply numbered gradients in a loop."""
    name, accepted = chaos.worker_name(index), -1
    while not board.stop:
        acc = reach(board, address)
        with contextlib.suppress(gq.UnavailableError):
            sequence = acc.last_sequence(name) + 1
            while not board.stop:
                gradient = chaos.gradient(index, sequence)
                receipt = acc.apply_grad(*gradient, local_step=None, worker=name, sequence=sequence)
                assert receipt.status is gq.ApplyStatus.ACCEPTED, receipt
                board.num_resent[index] += sequence <= accepted
                board.progress[index] += 1
                accepted, sequence = sequence, sequence + 1
                with contextlib.suppress(gq.DeadlineExceededError):
                    acc.wait_published(receipt.step + 1, timeout=0.05)


def take(board, address):
    """Take rounds in a loop, and record their gradients."""
    install_striker(board)
    rng = np.random.default_rng(os.getpid())
    while not board.stop:
        acc = reach(board, address)
        with contextlib.suppress(gq.UnavailableError):
            while not board.stop:
                if board.pause:
                    time.sleep(0.001)
                    continue
                with contextlib.suppress(gq.DeadlineExceededError):
                    taken = acc.take_grad(int(rng.integers(1, NUM_WORKERS + 1)), timeout=0.05)
                    receive(board, taken)
                    board.progress[TAKER] += 1
                    acc.publish()


def receive(board, taken):
    if taken.step < board.next_step:  # The server died before it received the acknowledgment.
        workers, sequences = np.divmod(np.unique(taken.indices // chaos.MAX_ROWS), chaos.MAX_SEQUENCES)
        np.testing.assert_array_equal(board.taken[workers, sequences], 1)  # The round has no new gradients.
        assert taken.step == board.next_step - 1
        assert len(workers) == taken.num_gradients
        board.num_again[()] += 1
        return
    assert taken.step == board.next_step
    chaos.record(board, taken)
    board.next_step[()] += 1


def install_striker(board):
    """Make this process kill the server when `board.strike` requests it."""
    send = Session.send

    def striking(self, connection, message):
        strike(message, BEFORE)
        send(self, connection, message)
        strike(message, AFTER)

    def strike(message, side):
        if isinstance(message, m.Acknowledge) and board.strike == side:
            board.strike[()] = 0
            os.kill(int(board.server), signal.SIGKILL)

    Session.send = striking
