"""Counts what a session's store of sparse gradients holds, in Python or in C++."""

from gradquorum.tensorflow.callbacks.run_finalizers import wait_for_finalizers


def _counts(store):
    if not hasattr(store, "_gates"):
        from gradquorum._native import count_tickets

        return count_tickets(store._key)
    wait_for_finalizers()
    with store._lock:
        gates = store._gates.values()
        return sum(len(gate.held) for gate in gates), sum(len(gate.waiting) for gate in gates)


def num_held_in(store):
    """Return the number of stored gradients that have not been taken, and are not known to be dropped."""
    return _counts(store)[0]


def num_waiting_in(store):
    """Return the number of takes that are still waiting for tickets from the gate."""
    return _counts(store)[1]
