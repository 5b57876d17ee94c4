"""What the tests run in processes of their own. Children that are spawned import this module, and nothing of pytest."""

import os
import signal
import threading
import time

import numpy as np


def add(table, amount):
    table[...] += amount


def add_received(inbox, outbox, amount):
    """Add to the table that comes through the inbox, then hand on the handle that this process makes of it."""
    table = inbox.get()
    table[...] += amount
    outbox.put(table)
    inbox.get()  # the handle is good as long as this process has the table


def hold(table, connection):
    """Say that the table is here, then keep it until told."""
    connection.send(float(table[0]))
    connection.recv()
    connection.send(float(table[0]))


def fill_until(table, enough):
    """Write numbers, each into the whole table, until told."""
    while not enough:
        table[...] = table.version + 1


def fill_row(table, row, versions):
    for version in range(1, versions + 1):
        table[row] = version


class Killer:
    """Values whose assignment kills the process in its midst."""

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
    """Return values for a table of 4 x 2 which calls that when it comes to the last of them."""
    values = np.full((4, 2), 9.0, object)
    values[3, 1] = _Raising(call)
    return values


def die_writing_half(table):
    table[:] = half_written(lambda: os.kill(os.getpid(), signal.SIGKILL))


def make_and_die(connection):
    """Hand out the handle of a table, and be killed once it has been used."""
    import gradquorum as gq

    table = gq.shared_table(4, "float32")
    table[...] = np.arange(4)
    connection.send(table)
    connection.recv()
    os.kill(os.getpid(), signal.SIGKILL)


# Clients and servers


def host(connection, address, answer_seconds=None):
    """Be a server until told; with short deadlines, say often that replies are to come."""
    import gradquorum as gq
    from gradquorum.targets.process.server import peer, service

    if answer_seconds is not None:
        service.HEARTBEAT_SECONDS = peer.HEARTBEAT_SECONDS = answer_seconds / 5
    with gq.Server(address):
        connection.send("ready")
        connection.recv()


def die_sending(kind):
    """Let this process die as it is about to send a message of this kind."""
    from gradquorum.targets.process.client.session import Client

    send = Client.send

    def sending(self, connection, message):
        if type(message).__name__ == kind:
            os.kill(os.getpid(), signal.SIGKILL)
        send(self, connection, message)

    Client.send = sending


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
    """Be killed when the answer to the acknowledgement has lain unread for so long."""
    import gradquorum as gq
    from gradquorum.targets.process.client.session import Client

    send = Client.send

    def sending(self, connection, message):
        send(self, connection, message)
        if type(message).__name__ == "Acknowledge" and connection.channel.readable(60):
            time.sleep(seconds)
            os.kill(os.getpid(), signal.SIGKILL)

    Client.send = sending
    acc = gq.attach(name, address)
    acc.take_grad(1) if how == "blocking" else acc.submit_take(1).result()


def take_then_die(address, name):
    import gradquorum as gq

    gq.attach(name, address).take_grad(1)
    os.kill(os.getpid(), signal.SIGKILL)


def apply_in_a_late_thread(connection, address):
    """Leave the work to a thread that begins it when this process has run its finalizers. Without address, serve."""
    import gradquorum as gq

    acc = gq.SparseConditionalAccumulator("float32", (5, 1), target=address or gq.Server().address)

    def work():
        threading.main_thread().join()
        time.sleep(0.1)  # for a goodbye to arrive
        connection.send(bool(acc.apply_grad([0], [[1.0]])))

    threading.Thread(target=work).start()


def take_by_coroutine(address, name):
    import asyncio

    import gradquorum as gq

    asyncio.run(gq.attach(name, address).take_grad_async(1))


def be_worker(connection, address, name, worker):
    """Join, say so, and apply once for each step that is sent."""
    import gradquorum as gq

    acc = gq.attach(name, address)
    member = acc.worker(worker)
    connection.send("joined")
    while connection.recv() is not None:
        member.begin()
        member.apply_grad([0], [[1.0]])
        connection.send(acc.last_sequence(worker))


def apply_numbered(address, name, worker, number):
    """Apply so many gradients, numbered on from the last, and be killed."""
    import gradquorum as gq

    acc = gq.attach(name, address)
    first = acc.last_sequence(worker) + 1
    for sequence in range(first, first + number):
        assert acc.apply_grad([0], [[1.0]], local_step=None, worker=worker, sequence=sequence)
    os.kill(os.getpid(), signal.SIGKILL)
