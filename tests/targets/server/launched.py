"""Chiefs and pool tasks for child processes. The children import this module, so it must not import pytest."""

import gradquorum as gq


def chief(connection, address, name, value):
    """Create `Parameters` for a group, and keep them open until a message arrives."""
    with gq.attach(name, address) as group, gq.Parameters(group, gq.optim.SGD(1.0), init=[[value]] * 4):
        connection.send("ready")
        connection.recv()


def apply_once(acc):
    acc.apply_grad([0], [[1.0]])


def look_up(params):
    return params.lookup({"emb": [0]})["emb"].item()


def row_of(table, index):
    return table[index]


def wait_for(connection):
    connection.send("waiting")
    connection.recv()
