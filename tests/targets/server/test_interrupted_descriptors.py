"""Ctrl-C leaks no file descriptor, even if it arrives just as the system call returns one."""

import array
import os
import signal
import socket
import threading

import numpy as np
import pytest

import gradquorum as gq
from gradquorum.targets.server.client.session import session_of
from tests.support import TIMEOUT

NUM_ROWS = 100_000  # Such a gradient and its result travel in shared memory.


class Interrupter:
    """Sends Ctrl-C once, after the main thread has got a descriptor."""

    def __init__(self):
        self.descriptor = None

    def got(self, descriptor):
        if self.descriptor is None and threading.current_thread() is threading.main_thread():
            self.descriptor, self._file = descriptor, os.fstat(descriptor)
            signal.raise_signal(signal.SIGINT)

    @property
    def has_leaked(self):
        try:
            return os.path.samestat(os.fstat(self.descriptor), self._file)
        except OSError:
            return False


def apply(acc):
    acc.apply_grad(np.arange(NUM_ROWS), np.ones((NUM_ROWS, 1)))


@pytest.fixture
def acc(server, name):
    """Return a client's handle on an accumulator that holds one gradient."""
    with server.accumulator("float64", (NUM_ROWS, 1), name) as direct, gq.attach(name, server.address) as client:
        apply(direct)
        session_of(server.address)._close_idle()  # The next call then needs a connection and a buffer.
        yield client


@pytest.mark.parametrize(
    "call", [apply, lambda acc: acc.take_grad(1), lambda acc: acc.submit_take(1)], ids=["apply", "take", "submit"]
)
def test_interrupted_connect_closes_the_key_file(acc, monkeypatch, call):
    interrupter, real = Interrupter(), os.open

    def open_and_interrupt(path, *arguments, **options):
        descriptor = real(path, *arguments, **options)
        if str(path).endswith(".key"):
            interrupter.got(descriptor)
        return descriptor

    monkeypatch.setattr(os, "open", open_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        call(acc)
    assert not interrupter.has_leaked
    assert acc.take_grad(1, timeout=TIMEOUT).num_gradients == 1


@pytest.mark.parametrize(
    "call", [apply, lambda acc: acc.take_grad(1), lambda acc: acc.state_dict()], ids=["apply", "take", "state"]
)
def test_interrupted_reply_closes_its_shared_memory(acc, monkeypatch, call):
    interrupter, real = Interrupter(), socket.socket.recvmsg

    def receive_and_interrupt(sock, *arguments):
        received = real(sock, *arguments)
        for _, _, rights in received[1]:
            interrupter.got(array.array("i", rights)[0])
        return received

    monkeypatch.setattr(socket.socket, "recvmsg", receive_and_interrupt)
    with pytest.raises(KeyboardInterrupt):
        call(acc)
    assert not interrupter.has_leaked
    assert acc.take_grad(1, timeout=TIMEOUT).num_gradients == 1
