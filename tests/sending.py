"""Pickling as `multiprocessing` does it, for objects that share memory with the receiver."""

import pickle
from multiprocessing.reduction import ForkingPickler


def sent(value):
    """Return the bytes that `multiprocessing` sends for a value."""
    return bytes(ForkingPickler.dumps(value))


def received(value):
    """Return a value as another process receives it."""
    return pickle.loads(sent(value))
