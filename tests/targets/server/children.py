"""Functions that tests run in child processes. Spawned children import this module, so it must not import pytest."""

import os
import signal
import threading
import time

import numpy as np


def add(table, amount):
    table[...] += amount


def add_received(inbox, outbox, amount):
    """Add to the table from the inbox, and put this process's handle for it in the outbox."""
    table = inbox.get()
    table[...] += amount
    outbox.put(table)
    inbox.get()  # The handle is valid only while this process holds the table.


def hold(table, connection):
    """Send the table's first element, hold the table until a message arrives, and send the element again."""
    connection.send(float(table[0]))
    connection.recv()
    connection.send(float(table[0]))


def fill_until(table, enough):
    """Fill the whole table with increasing values until `enough` is set."""
    while not enough:
        table[...] = table.version + 1


def fill_row(table, row, versions):
    for version in range(1, versions + 1):
        table[row] = version


class Killer:
    """A value that kills the process when it is assigned to a table."""

    def __array__(self, dtype=None, copy=None):
        os.kill(os.getpid(), signal.SIGKILL)


def die_writing(table):
    table[0] = 5.0
    table[1] = Killer()


class _Raising:
    def __init__(self, call):
        self._call = call

    def __float__(self):
        return float(self._call())


def half_written(call):
    """Return values for a 4 x 2 table that invoke `call` when the last element is converted."""
    values = np.full((4, 2), 9.0, object)
    values[3, 1] = _Raising(call)
    return values


def die_writing_half(table):
    table[:] = half_written(lambda: os.kill(os.getpid(), signal.SIGKILL))


def make_and_die(connection):
    """Send a table's handle, and kill this process once the parent replies."""
    import gradquorum as gq

    table = gq.shared_table(4, "float32")
    table[...] = np.arange(4)
    connection.send(table)
    connection.recv()
    os.kill(os.getpid(), signal.SIGKILL)


# Clients and servers


def core(connection, address, answer_seconds=None):
    """Run a server until a message arrives. With `answer_seconds`, send heartbeats often enough for that timeout."""
    import gradquorum as gq
    from gradquorum.targets.server.service import peer, service

    if answer_seconds is not None:
        service.HEARTBEAT_SECONDS = peer.HEARTBEAT_SECONDS = answer_seconds / 5
    with gq.Server(address):
        connection.send("ready")
        connection.recv()


def die_sending(kind):
    """Make this process kill itself just before it sends a message of this kind."""
    from gradquorum.targets.server.client.session import Session

    send = Session.send

    def sending(self, connection, message):
        if type(message).__name__ == kind:
            os.kill(os.getpid(), signal.SIGKILL)
        send(self, connection, message)

    Session.send = sending


def apply_once(acc, value):
    acc.apply_grad([3], [[value]], local_step=None)


def apply_and_die(address, name, num_rows, kind):
    import gradquorum as gq

    die_sending(kind)
    gq.attach(name, address).apply_grad(np.arange(num_rows), np.ones((num_rows, 4), np.float32), local_step=None)


def take_and_die(address, name, kind):
    import gradquorum as gq

    die_sending(kind)
    gq.attach(name, address).take_grad(1)


def take_and_die_unanswered(address, name, how, seconds):
    """Take a round, leave the reply to the acknowledgment unread for `seconds`, and then kill this process."""
    import gradquorum as gq
    from gradquorum.targets.server.client.session import Session

    send = Session.send

    def sending(self, connection, message):
        send(self, connection, message)
        if type(message).__name__ == "Acknowledge" and connection.channel.readable(60):
            time.sleep(seconds)
            os.kill(os.getpid(), signal.SIGKILL)

    Session.send = sending
    acc = gq.attach(name, address)
    acc.take_grad(1) if how == "blocking" else acc.submit_take(1).result()


def take_then_die(address, name):
    import gradquorum as gq

    gq.attach(name, address).take_grad(1)
    os.kill(os.getpid(), signal.SIGKILL)


def apply_in_a_late_thread(connection, address):
    """Apply from a thread after this process has run its finalizers. Start a server if `address` is None."""
    import gradquorum as gq

    acc = gq.SparseConditionalAccumulator("float32", (5, 1), target=address or gq.Server().address)

    def work():
        threading.main_thread().join()
        time.sleep(0.1)  # Give a disconnect message time to arrive.
        connection.send(bool(acc.apply_grad([0], [[1.0]])))

    threading.Thread(target=work).start()


def take_by_coroutine(address, name):
    import asyncio

    import gradquorum as gq

    asyncio.run(gq.attach(name, address).take_grad_async(1))


def be_worker(connection, address, name, worker):
    """Join as a worker, report that, and apply one gradient for each message until None arrives."""
    import gradquorum as gq

    acc = gq.attach(name, address)
    member = acc.worker(worker)
    connection.send("joined")
    while connection.recv() is not None:
        member.begin()
        member.apply_grad([0], [[1.0]])
        connection.send(acc.last_sequence(worker))


def descend(address, name, table):
    """Apply the gradient of half the squared distance to 1 in each step, until the accumulator is closed."""
    import gradquorum as gq

    with gq.attach(name, address).worker(0) as worker:
        for _ in worker:
            worker.apply_grad([0], table[[0]] - 1, wait=True)


def apply_numbered(address, name, worker, number):
    """Apply `number` gradients, resuming after the last sequence number, and then kill this process."""
    import gradquorum as gq

    acc = gq.attach(name, address)
    first = acc.last_sequence(worker) + 1
    for sequence in range(first, first + number):
        assert acc.apply_grad([0], [[1.0]], local_step=None, worker=worker, sequence=sequence)
    os.kill(os.getpid(), signal.SIGKILL)


def loop_over_steps(address, name, worker):
    """Apply one gradient in each step, until the accumulator is closed."""
    import gradquorum as gq

    with gq.attach(name, address).worker(worker) as member:
        for _ in member:
            member.apply_grad([0], [[1.0]], wait=True)
