"""Tells tests and benchmarks whether they may start TensorFlow's servers, which run any graph that they are sent."""

import socket
import sys

NOT_CONFINED = "TensorFlow's servers listen on all interfaces, so run this under tests/only-loopback"

_IDLE_TUNNELS = {"erspan0", "gre0", "gretap0", "ip6_vti0", "ip6gre0", "ip6tnl0", "ip_vti0", "sit0", "tunl0"}
"""Some kernels add these to every namespace. They lead nowhere without another interface."""


def interfaces() -> set[str]:
    """Return the names of the network interfaces that could carry this process's packets."""
    return {name for _, name in socket.if_nameindex()} - _IDLE_TUNNELS


def is_confined() -> bool:
    """Return whether this process has no network but loopback."""
    return sys.platform == "linux" and interfaces() == {"lo"}
